"""Cached pages, fragments and values follow random writes of every kind: see ``random_writes.py``."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from django_keyspace.testing import running_node
from tests.support.doc_pages import ROOT
from tests.support.postgresql import running_postgresql

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("way", ["track", "register"]),
]


def run(way: str, *options: str) -> None:
    command = [sys.executable, "-m", "tests.backend.tagging.random_writes", way, *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    assert "nothing stale" in done.stdout


@pytest.fixture
def postgresql_port() -> Iterator[int]:
    with running_postgresql() as port:
        yield port


def test_on_sqlite(way: str) -> None:
    run(way, "--rounds=1", "--quick")


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.node
def test_with_a_node(way: str) -> None:
    with running_node() as node:
        run(way, "--seed=2", "--rounds=2", f"--location={node.location}")


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_on_postgresql(way: str, postgresql_port: int) -> None:
    run(way, "--seed=3", "--rounds=5", f"--postgresql={postgresql_port}")
