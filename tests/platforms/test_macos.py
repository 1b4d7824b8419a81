"""The platform layer of macOS. Tests that need no Mac run on Linux, too; ``.ci/macos`` runs the others under an imitation."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from django_keyspace import checks
from django_keyspace.store import open_store
from django_keyspace.store.files import page_check
from tests.store.helpers import MIB, counted, got, put, small_options

fcntl = pytest.importorskip("fcntl")
on_macos = pytest.mark.skipif(sys.platform != "darwin", reason="needs macOS or .ci/macos")

F_FULLFSYNC = 51
MOUNTS = """\
/dev/disk3s1s1 on / (apfs, sealed, local, read-only, journaled)
map auto_home on /System/Volumes/Data/home (autofs, automounted, nobrowse)
//ada@nas._smb._tcp.local/Team%20Files on /Volumes/Team Files (old) (smbfs, nodev, nosuid, mounted by ada)
nas:/export on /Volumes/export (nfs)
//ada@nas/backup on /Volumes/backup (afpfs, nodev, nosuid, mounted by ada)
"""
SLEEPER = """
import sys, time

slept_ns = 0
wall_ns, clock_ns = time.time_ns, time.clock_gettime_ns
time.time_ns = lambda: wall_ns() + slept_ns  # time.monotonic stands still
time.clock_gettime_ns = lambda clock: clock_ns(clock) + slept_ns

from django.conf import settings

alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": sys.argv[1]}
settings.configure(SECRET_KEY="k", CACHES={"default": alias})
from django.core.cache import cache

cache.set("minute", 1, 60)
cache.set("day", 2, 24 * 3600)
slept_ns = 8 * 3600 * 10**9
print(cache.get("minute"), cache.get("day"), round(cache.ttl("day") / 3600))
"""


@pytest.fixture
def macos() -> ModuleType:
    from django_keyspace._platform import macos

    return macos


def record_syncs(monkeypatch: pytest.MonkeyPatch, full_sync_error: int = 0) -> list[str]:
    syncs: list[str] = []
    control = fcntl.fcntl

    def full_sync(descriptor: int, command: int, *arguments: int) -> int:
        if command != F_FULLFSYNC:
            return control(descriptor, command, *arguments)
        if full_sync_error:
            raise OSError(full_sync_error, os.strerror(full_sync_error))
        syncs.append("full")
        return 0

    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda descriptor: syncs.append("plain"))
    return syncs


@pytest.mark.parametrize(("error", "wanted"), [(0, "full"), (errno.ENOTSUP, "plain"), (errno.ENOTTY, "plain")])
def test_syncs_flush_the_drive_where_the_filesystem_can(
    macos: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: int, wanted: str
) -> None:
    syncs = record_syncs(monkeypatch, error)
    with (tmp_path / "file").open("w") as file:
        macos.sync_file(file.fileno())
        macos.sync_data(file.fileno())
    macos.sync_folder(str(tmp_path))
    assert syncs == [wanted] * 3


def test_a_failed_sync_is_not_hidden_by_a_second_one(
    macos: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    syncs = record_syncs(monkeypatch, errno.EIO)
    with pytest.raises(OSError) as raised:
        macos.sync_folder(str(tmp_path))
    assert raised.value.errno == errno.EIO and syncs == []


@on_macos
def test_a_store_uses_only_full_syncs(monkeypatch: pytest.MonkeyPatch, store_folder: Path) -> None:
    syncs = record_syncs(monkeypatch)
    store = open_store(store_folder, small_options(durability="interval"))
    put(store, b"key", kept=True)
    store.sync()
    store.shutdown()
    assert set(syncs) == {"full"}


@pytest.mark.parametrize(
    ("path", "wanted"),
    [
        ("/opt", "apfs"),
        ("/Volumes/Team Files (old)/x", "smbfs"),
        ("/Volumes/export", "nfs"),
        ("/Volumes/backup/x", "afpfs"),
    ],
)
def test_network_filesystems_are_found(
    macos: ModuleType, monkeypatch: pytest.MonkeyPatch, path: str, wanted: str
) -> None:
    monkeypatch.setattr(macos, "_output_of", {"/sbin/mount": MOUNTS}.get)
    assert checks.filesystem_of(Path(path), macos.mount_table()) == wanted
    assert (wanted in checks.NETWORK_FILESYSTEMS) == path.startswith("/Volumes")


@on_macos
def test_the_check_asks_the_system_for_its_mounts() -> None:
    assert checks.filesystem_of(Path("/")) == "apfs"


@on_macos
def test_timeouts_run_while_the_machine_sleeps(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", SLEEPER, tmp_path / "store"], text=True)
    assert output.split() == ["None", "2", "16"]


@on_macos
def test_a_full_cache_holds_as_many_values_as_on_linux(store_folder: Path) -> None:
    store = open_store(store_folder, small_options(max_bytes=4 * MIB))
    for number in range(1000):
        put(store, b"%d" % number, bytes(6000))
    assert counted(store) > 4 * MIB // 8192 * 0.9


def test_a_store_keeps_its_page_size(monkeypatch: pytest.MonkeyPatch, store_folder: Path) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(page_check, "LMDB_PAGE_BYTES", 8192)
        store = open_store(store_folder, small_options())
        put(store, b"key", b"value" * 9000)
        store.shutdown()
    assert got(store, b"key") == b"value" * 9000 and store.handle.environment.page_bytes == 8192
