"""Steps of a rolling upgrade under writes."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.testing import RunningCluster

from .conftest import SECRET
from .helpers import await_true

END_S = 90


class Writer:
    """A client process that counts all the time."""

    def __init__(self, location: str, key: str, release: Path) -> None:
        file = str(Path(__file__).with_name("writer.py"))
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(release), os.environ.get("PYTHONPATH", "")])}
        self.process = subprocess.Popen(
            [sys.executable, "-P", file, location, SECRET, key],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, text=True,
        )  # fmt: skip

    def expect_ready(self) -> None:
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "ready\n"

    def end(self) -> dict[str, Any]:
        """Have it end. Returns: what it says."""
        found: dict[str, Any] = json.loads(self.process.communicate("", timeout=END_S)[0])
        return found


@contextlib.contextmanager
def writing(location: str, **releases: Path) -> Iterator[dict[str, Writer]]:
    """A client process of each release, each with the counter of its name."""
    writers = {key: Writer(location, key, release) for key, release in releases.items()}
    try:
        for writer in writers.values():
            writer.expect_ready()
        yield writers
    finally:
        for writer in writers.values():
            writer.process.kill()
            writer.process.communicate()


def restart(cluster: RunningCluster, name: str, release: Path) -> None:
    """Restart a node, as an operator does in an upgrade."""
    node = cluster.nodes[name]
    assert node.stop() == 0, node.errors()[-2000:]
    node.root = release
    node.start()
    await_caught_up(cluster, name)


def await_caught_up(cluster: RunningCluster, name: str) -> None:
    commit = cluster.ask(cluster.leader().node_id, "node_status")["commit"]

    def has_it() -> bool:
        with contextlib.suppress(KeyspaceError):
            return bool(cluster.ask(name, "node_status")["applied"] >= commit)
        return False

    await_true(has_it, f"{name} does not catch up")


def hand_over(cluster: RunningCluster, name: str) -> None:
    """Have a node lead that may have to catch up first."""

    def leads() -> bool:
        with contextlib.suppress(KeyspaceError):
            leader = cluster.leader().node_id
            if leader == name:
                return True
            cluster.ask(leader, "transfer_leadership", name)
        return False

    await_true(leads, f"{name} does not take over")


def digests(cluster: RunningCluster) -> set[Any]:
    return {cluster.ask(name, "node_digest", timeout_s=END_S) for name in cluster.nodes}
