"""A node of an older release on the folder of a newer one, and the cluster of one voter that leads back."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import TransportError
from django_keyspace.node.process import NodeDidNotStart, RunningNode, free_ports
from django_keyspace.testing.cluster import ask_node, await_found
from tests.node.replicas import incr

from .releases import NEXT, OURS, files_of, make_release

pytestmark = [pytest.mark.node, pytest.mark.slow]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    (port,) = free_ports(1)
    node = RunningNode(tmp_path / "n1", [], "n1", f"127.0.0.1:{port}", None)
    yield node
    node.kill()
    node.close()


def manage(release: Path, *arguments: Any) -> None:
    subprocess.run([sys.executable, "-m", "django_keyspace.management", *arguments], cwd=release, check=True)


def await_leader(node: RunningNode) -> None:
    def leads() -> bool | None:
        try:
            return ask_node(node, "node_status")["role"] == "leader" or None
        except TransportError:
            return None

    assert await_found(leads)


def start_as_only_voter(node: RunningNode) -> None:
    node.start()
    manage(OURS, "keyspace_members", "create", "--location", f"keyspace://{node.address}")
    await_leader(node)


def test_the_only_voter_seeks_no_successor(node: RunningNode) -> None:
    start_as_only_voter(node)
    assert node.stop() == 0
    assert "successor" not in node.errors()


def test_a_newer_log_is_refused_unchanged_and_recovery_leads_back(node: RunningNode, tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    node.root = newer = make_release(tmp_path / "next", NEXT)
    start_as_only_voter(node)
    ask_node(node, *incr())
    assert ask_node(node, "double", 0, b"n") == 2
    assert ask_node(node, "node_status")["oldest_release"] == "99.1"
    assert node.stop() == 0

    before = files_of(folder)
    node.root = OURS
    with pytest.raises(NodeDidNotStart, match="Start it with the newer release"):
        node.start()
    assert node.wait(30) == 2
    assert files_of(folder) == before

    old_folder = folder.rename(tmp_path / "n1.old")
    manage(newer, "keyspace_recover", "--data", old_folder, "--to", folder, "--yes", "--force")
    node.start()
    await_leader(node)
    assert ask_node(node, *incr()) == 3
