"""A process of an earlier release that has a test's folder open, and evaluates expressions on it."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.earlier_releases import RELEASES, release_source

PROGRAM = """
import sys
from django_keyspace.store import Store, StoreOptions
store = Store(sys.argv[1], StoreOptions(databases=2))
store._maintenance.start = lambda: None
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except Exception as error:
        print(type(error).__name__, flush=True)
"""


@pytest.fixture(scope="module", params=RELEASES)
def source(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return release_source(request.param, tmp_path_factory.mktemp("release"))


@pytest.fixture
def old(source: Path, tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    environment = os.environ | {"PYTHONPATH": str(source)}
    with subprocess.Popen([sys.executable, "-c", PROGRAM, tmp_path], cwd=source, env=environment, **pipes) as process:
        yield process


def ask(process: subprocess.Popen[str], expression: str) -> str:
    print(expression, file=process.stdin, flush=True)
    return process.stdout.readline().strip()
