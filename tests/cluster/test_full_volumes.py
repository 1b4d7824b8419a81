"""Real members on real file systems that other files fill. Skipped where mounting is not allowed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from django_keyspace.testing import running_cluster
from tests.cluster.helpers import await_copy, put
from tests.cluster.nemesis.disks import Volume

pytestmark = [pytest.mark.node, pytest.mark.slow]

MIB = 2**20
LEAST_BYTES = {"ext4": 48 * MIB, "xfs": 300 * MIB, "btrfs": 160 * MIB}

Mount = Callable[[str, str], Volume]


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Mount]:
    with contextlib.ExitStack() as stack:

        def mounted(name: str, kind: str) -> Volume:
            try:
                volume = Volume(tmp_path / name, kind, LEAST_BYTES[kind])
            except RuntimeError as error:
                pytest.skip(f"needs root, a loop device and {kind}: {error}")
            stack.callback(volume.close)
            return volume

        yield mounted


def test_a_member_stops_and_restarts_on_full_btrfs(mount: Mount) -> None:
    volume = mount("disk", "btrfs")
    with running_cluster(data=volume.folder, max_bytes=4 * MIB) as cluster:
        member = cluster.followers()[0]
        put(cluster, "session", "1")
        await_copy(cluster, member.node_id, "session")
        volume.fill()
        assert member.stop() == 0, member.errors()
        volume.fill()
        member.start()
        await_copy(cluster, member.node_id, "session")
