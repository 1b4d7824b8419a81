"""Real members on real file systems that other files fill. Skipped where mounting is not allowed."""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.testing import running_cluster
from tests.cluster.helpers import await_copy, await_log, await_true, do, put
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


@pytest.mark.parametrize("kind", ["ext4", pytest.param("xfs", marks=pytest.mark.exhaustive)])
def test_reads_continue_when_other_files_fill_all_volumes(mount: Mount, tmp_path: Path, kind: str) -> None:
    volumes = [mount(name, kind) for name in ("n1", "n2", "n3")]
    with running_cluster(data=tmp_path, max_bytes=4 * MIB) as cluster:
        put(cluster, "session", "1")
        followers = cluster.followers()
        numbers = itertools.count()

        def is_refused() -> bool:
            try:
                put(cluster, f"page:{next(numbers)}", "x" * 100_000)  # the store has to grow for each
            except NoSpace:
                return True
            return False

        def fill_and_write() -> bool:
            for volume in volumes:
                volume.fill()  # each time, because a member frees what it can
            for follower in followers:
                await_log(cluster, follower.node_id, "refuses writes")
            return is_refused()

        await_true(fill_and_write, "no write was refused")
        assert do(cluster, "exists", 0, b"session") is True
        for volume in volumes:
            volume.make_room()
        await_true(lambda: not is_refused(), "writes did not resume")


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
