"""Large files reach the disk in small steps."""

import errno
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from django_keyspace._platform import write_back_range
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.store import Store
from django_keyspace.store.files import pacing
from django_keyspace.store.repair import compaction
from django_keyspace.tools.transfer.backup import FolderSource, make_backup
from tests.store.files.helpers import make
from tests.store.helpers import MIB, got, put


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of the file at each sync."""
    sizes: list[int] = []
    monkeypatch.setattr(pacing, "sync_data", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    return sizes


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make(tmp_path / "store", max_bytes=32 * MIB)
    for number in range(10):
        put(store, b"%d" % number, bytes(MIB))
    yield store
    store.shutdown()


def steps_in_mib(sizes: list[int]) -> list[int]:
    return [(after - before) // MIB for before, after in pairwise([0, *sizes])]


def test_a_file_of_a_node(tmp_path: Path, synced: list[int]) -> None:
    with closing(HostDisk(str(tmp_path)).create("large")) as file:
        for number in range(10):
            file.write_at(number * MIB, bytes(MIB))
            if number == 0:
                file.sync()
    assert steps_in_mib(synced) == [1, 4, 4]


def test_a_backup(store: Store, tmp_path: Path, synced: list[int]) -> None:
    make_backup(FolderSource(store), str(tmp_path / "backup"), lambda total: lambda size_bytes: None)
    # A step ends with whatever one read from a socket returned, so the size of the remainder varies.
    *steps, last = synced
    assert steps_in_mib(steps) == [4, 4]
    assert last == (tmp_path / "backup").stat().st_size


def test_compaction_also_with_a_default_timeout_for_sockets(store: Store, tmp_path: Path, synced: list[int]) -> None:
    socket.setdefaulttimeout(60)
    try:
        assert compaction.copy_data(store._opened(), str(tmp_path / "copy"))
    finally:
        socket.setdefaulttimeout(None)
    assert steps_in_mib(synced) == [4, 4]


@pytest.mark.parametrize("patched", ["threads", "sockets"])
def test_compaction_needs_no_thread_under_gevent(store: Store, patched: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if patched == "threads":
        monkeypatch.setattr(compaction, "threads_are_greenlets", lambda: True)
    else:
        monkeypatch.setattr(socket, "socket", type("socket", (socket.socket,), {}))
    monkeypatch.delattr(compaction, "DaemonThread")
    path = Path(store.path, "copy")
    assert compaction.copy_data(store._opened(), str(path)) and path.stat().st_size > 10 * MIB


def test_compaction_that_fills_the_disk_changes_nothing(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(pacing, "sync_data", fail)
    assert not compaction.compact(store._opened())
    assert not list(Path(store.path).glob("*.new")) and got(store, b"9") == bytes(MIB)


def test_write_back_syncs_once_where_the_system_has_no_ranges(
    tmp_path: Path, synced: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pacing, "write_back_range", lambda *_: False)
    (tmp_path / "file").write_bytes(bytes(9 * MIB))
    pacing.write_back(str(tmp_path / "file"))
    assert steps_in_mib(synced) == [9]


@pytest.mark.skipif(not write_back_range.__module__.endswith("linux") or sys.platform != "linux", reason="needs Linux")
def test_linux_writes_back_ranges_and_reports_errors(tmp_path: Path) -> None:
    with open(tmp_path / "file", "wb") as file:
        assert write_back_range(file.fileno(), 2**33, MIB)
    with pytest.raises(OSError, match="Bad file descriptor"):
        write_back_range(-1, 0, MIB)
