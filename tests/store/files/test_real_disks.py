"""What only a real file system shows: reads from a cold file, and files on a full btrfs volume."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from django_keyspace.node.io.standby import others_work_ms
from django_keyspace.node.log.stalls import WORK_MS_MIN
from django_keyspace.store import Store
from django_keyspace.store.files.folder import DATA_FILE, Folder
from tests.store.files.helpers import make
from tests.store.helpers import MIB, got, put, val

resource = pytest.importorskip("resource")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="needs Linux")]

READER = """
import sys
from django_keyspace.store import Store, StoreOptions
store = Store(sys.argv[1], StoreOptions(databases=2, max_bytes=2**20))
for number in range(100):
    store.write("set", 0, b"%d" % number, (1, 4, bytes(3000)), None, "always")
print(store.is_filling(), flush=True)
input()
print(all(store.read("get", 0, b"%d" % number) for number in range(100)))
"""


@pytest.fixture
def on_disk() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        yield Path(folder)


def full_store(folder: Path, size_bytes: int) -> Store:
    """Return a store of 8,192 pages whose records were all read, which makes eviction search longest."""
    store, draw = make(folder, max_bytes=32 * MIB), Random(1)
    while not store.counters.evicted:
        keys = [draw.randbytes(8) for _ in range(200_000 // size_bytes)]
        store.write("set_many", 0, [(key, val(bytes(size_bytes))) for key in keys], None)
        store.read("get_many", 0, keys)
    return store


def cool_down(store: Store) -> None:
    store.shutdown()
    with open(store.folder.file(DATA_FILE), "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def disk_reads(call: Callable[..., object], *arguments: object) -> int:
    before = resource.getrusage(resource.RUSAGE_SELF).ru_majflt
    call(*arguments)
    return resource.getrusage(resource.RUSAGE_SELF).ru_majflt - before


@pytest.mark.parametrize("size_bytes", [8_000, 200_000])
def test_eviction_reads_little_of_a_cold_file(on_disk: Path, size_bytes: int) -> None:
    store = full_store(on_disk, size_bytes)
    cool_down(store)
    assert max(disk_reads(put, store, b"new%d" % number, bytes(8_000)) for number in range(200)) < 2_000
    store.shutdown()


def test_passes_over_a_cold_file_read_ahead(on_disk: Path) -> None:
    def copy() -> None:
        with store.copy() as chunks:
            assert sum(map(len, chunks)) > 16 * MIB

    store = full_store(on_disk, 50_000)
    put(store, b"order", kept=True)
    for call in (copy, lambda: store.write("clear", 0, False)):
        cool_down(store)
        assert disk_reads(call) < 1_000
    store.shutdown()


def test_a_member_that_reads_a_cold_file_counts_as_busy(on_disk: Path) -> None:
    store = make(on_disk)
    put(store, b"k", bytes(200_000))
    cool_down(store)
    store._opened()
    before_ms = others_work_ms()
    reads = disk_reads(got, store, b"k")
    assert others_work_ms() - before_ms >= reads * WORK_MS_MIN > 0
    store.shutdown()


def bytes_read(call: Callable[..., object], *arguments: object) -> int:
    before = resource.getrusage(resource.RUSAGE_SELF).ru_inblock
    call(*arguments)
    return 512 * (resource.getrusage(resource.RUSAGE_SELF).ru_inblock - before)


@pytest.mark.parametrize("cleared", [0, 1])
def test_clear_does_not_read_the_larger_of_two_databases(on_disk: Path, cleared: int) -> None:
    store = full_store(on_disk, 50_000)
    store.write("set_many", 1, [(b"%d" % size, val(bytes(size))) for size in range(0, 20_000, 1_000)], 10**6)
    cool_down(store)
    assert bytes_read(store.write, "clear", cleared, False) < 4 * MIB
    store.shutdown()


def test_clear_reads_ahead_the_tree_that_it_drops(on_disk: Path) -> None:
    store = full_store(on_disk, 1_000)
    put(store, b"with pages of its own", bytes(5_000))
    cool_down(store)
    assert disk_reads(store.write, "clear", 0, False) < 50
    store.shutdown()


def test_prune_reads_few_of_the_pieces_that_it_deletes(on_disk: Path) -> None:
    store = make(on_disk, max_bytes=64 * MIB)
    for number in range(600):
        put(store, b"%d:%d" % (number % 2, number), bytes(50_000))
    cool_down(store)
    assert bytes_read(store.write, "prune", 0, b"0") < MIB
    assert got(store, b"1:1") == bytes(50_000)
    store.shutdown()


def test_a_copy_of_a_cold_file_begins_before_all_of_it_is_read(on_disk: Path) -> None:
    def begin() -> None:
        with store.copy() as chunks:
            next(iter(chunks))

    store = full_store(on_disk, 50_000)
    cool_down(store)
    assert bytes_read(begin) < 24 * MIB
    store.shutdown()


def test_compaction_of_a_cold_file_reads_ahead(on_disk: Path) -> None:
    store = full_store(on_disk, 50_000)
    for first in range(128):
        store.write("prune", 0, bytes([first]))
    cool_down(store)
    store = make(on_disk, max_bytes=20 * MIB)
    assert disk_reads(got, store, b"k") < 1_000 and store.read("status")["file_bytes"] < 20 * MIB
    store.shutdown()


@pytest.fixture
def btrfs(tmp_path: Path) -> Iterator[Path]:
    command = "mkdir disk && truncate -s 128M image && mkfs.btrfs -q image && mount -o loop image disk"
    if subprocess.run(command, shell=True, cwd=tmp_path, capture_output=True, check=False).returncode:
        pytest.skip("needs root, a loop device and mkfs.btrfs")
    yield tmp_path / "disk"
    subprocess.run(["umount", "-l", tmp_path / "disk"], check=True)
    (tmp_path / "image").unlink()


@pytest.mark.parametrize("is_copied", [False, True], ids=["new store", "existing files"])
def test_reads_continue_on_a_full_btrfs_volume(btrfs: Path, tmp_path: Path, is_copied: bool) -> None:
    if is_copied:
        subprocess.run([sys.executable, "-c", READER, tmp_path / "old"], input=b"\n", capture_output=True, check=True)
        shutil.copytree(tmp_path / "old", btrfs / "store")
    command = [sys.executable, "-c", READER, btrfs / "store"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        assert reader.stdout.readline() == b"True\n"
        for size_bytes in (MIB, 4096, 4096):
            subprocess.run(["sync", "-f", btrfs], check=False)
            with contextlib.suppress(OSError), (btrfs / "access.log").open("ab", 0) as log:
                while True:
                    log.write(bytes(size_bytes))
        assert reader.communicate(b"\n")[0] == b"True\n"
    assert reader.returncode == 0


def test_the_state_file_is_written_on_a_full_btrfs_volume(btrfs: Path) -> None:
    folder = Folder(str(btrfs))
    folder.save()
    with (btrfs / "access.log").open("ab", 0) as log:
        for size_bytes in (MIB, 4096, 512) * 2:
            with contextlib.suppress(OSError):
                while True:
                    log.write(bytes(size_bytes))
            os.fsync(log.fileno())
    folder.mark_dirty()
    assert Folder(str(btrfs)).refresh().clean is False
