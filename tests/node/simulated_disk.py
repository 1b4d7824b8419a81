"""A single node on a disk that can stall, fail and lose power.

As a program, this runs the node's command with its syncs replaced. A sync copies what the file held when the sync began to a
folder, which stands for the disk. A power cut leaves only those copies. Tests control the disk through files in that folder.
"""

import errno
import json
import os
import runpy
import shutil
import sys
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb

from django_keyspace.node.process import RunningNode
from django_keyspace.node.state.data_folder import STORE_FOLDER
from django_keyspace.store.environment import environment
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, STATE_FILE
from tests.support.waiting import await_condition

FILES = (DATA_FILE, CHECKPOINT_FILE, STATE_FILE)
PAGE_BYTES = 4096


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep other threads and processes from changing the disk in a folder."""
    import fcntl  # tests that import this module are collected on Windows too

    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class Disk:
    """The test's side of the disk, and the node that uses it."""

    def __init__(self, folder: Path, flags: Sequence[str] = ()) -> None:
        self.folder = folder / "disk"
        self.folder.mkdir()
        (self.folder / "syncs").touch()
        self.node = RunningNode(folder / "node", ["--max-bytes=32M", *flags], "n1", "127.0.0.1:0")
        self.node.within = [sys.executable, "-m", __name__, str(self.folder)]

    def syncs(self) -> list[str]:
        """Return the file's name for each sync that has begun."""
        return (self.folder / "syncs").read_text().split()

    @contextmanager
    def suffering(self, trouble: str) -> Iterator[None]:
        """Let syncs ``"stall"`` or ``"fail"`` during the block."""
        (self.folder / trouble).touch()
        try:
            yield
        finally:
            (self.folder / trouble).unlink()

    def copy_after_a_power_cut(self, target: Path) -> None:
        """Fill a folder with the store that a power cut would leave now, as the next boot finds it."""
        target.mkdir()
        # The files must be of one moment. Once a later checkpoint is synced, the store reuses the pages of this one.
        with locked(self.folder):
            for name in FILES:
                if (self.folder / name).exists():
                    shutil.copyfile(self.folder / name, target / name)
        state = json.loads((target / STATE_FILE).read_text())
        state["boot_id"] = uuid.uuid4().hex
        (target / STATE_FILE).write_text(json.dumps(state))

    def cut_power(self, also_kept: Sequence[str] = ()) -> None:
        """Kill the node, and start it again with what its disk has. The files in ``also_kept`` survive without a sync."""
        self.node.kill()
        store = self.node.data / STORE_FOLDER
        kept = {name: (store / name).read_bytes() for name in also_kept}
        shutil.rmtree(store)
        self.copy_after_a_power_cut(store)
        for name, content in kept.items():
            (store / name).write_bytes(content)
        self.node.start()


@contextmanager
def running_on_a_disk(folder: Path, *flags: str) -> Iterator[Disk]:
    disk = Disk(folder, flags)
    try:
        disk.node.start()
        yield disk
    finally:
        disk.node.kill()
        disk.node.close()


class Syncs:
    """The node's side of the disk."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.turn = threading.Lock()
        # After a failed sync, Linux takes the pages for written. They reach the disk only if they are written again.
        self.skipped: dict[int, bytes] = {}

    def fsync(self, descriptor: int) -> None:
        # Only the repair syncs the data this way, once it has written all pages.
        if os.readlink(f"/proc/self/fd/{descriptor}").endswith(DATA_FILE):
            self.skipped.clear()
        self.fdatasync(descriptor)

    def fdatasync(self, descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        self.sync(path / STATE_FILE if path.is_dir() else path)  # the state file changes by a rename

    def sync(self, path: Path) -> None:
        is_kept = path.name in FILES and path.parent.name == STORE_FOLDER and path.exists()
        with self.turn:
            content = path.read_bytes() if is_kept else b""
            with open(self.folder / "syncs", "a") as log:
                log.write(f"{path.name}\n")
            await_condition(lambda: not (self.folder / "stall").exists())
            if is_kept and path.name == DATA_FILE and (self.folder / "fail").exists():
                self.skipped = {at: content[at : at + PAGE_BYTES] for at in range(0, len(content), PAGE_BYTES)}
                raise OSError(errno.EIO, "Input/output error")
            if is_kept:
                self._keep(path.name, content)

    def _keep(self, name: str, content: bytes) -> None:
        kept = bytearray(content)
        if name == DATA_FILE and self.skipped:
            before = (self.folder / name).read_bytes().ljust(len(content), b"\0")
            for at, page in self.skipped.items():
                if content[at : at + PAGE_BYTES] == page:
                    kept[at : at + PAGE_BYTES] = before[at : at + PAGE_BYTES]
        (self.folder / "new").write_bytes(kept)
        with locked(self.folder):
            (self.folder / "new").rename(self.folder / name)


class Lmdb:
    """An environment of LMDB that syncs to the simulated disk."""

    def __init__(self, real: Any, syncs: Syncs) -> None:
        self._real = real
        self._syncs = syncs

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def sync(self, force: bool) -> None:
        try:
            self._syncs.sync(Path(self._real.path()) / DATA_FILE)
        except OSError as error:
            raise lmdb.Error("mdb_env_sync: Input/output error") from error


def replace_syncs(folder: Path, patch: Callable[[Any, str, Any], None] = setattr) -> None:
    """Send this process's syncs to the disk in a folder. A test passes ``monkeypatch.setattr`` as ``patch``."""
    syncs = Syncs(folder)
    patch(os, "fsync", syncs.fsync)
    patch(os, "fdatasync", syncs.fdatasync)
    open_lmdb = environment.lmdb.open
    patch(environment.lmdb, "open", lambda *args, **kwargs: Lmdb(open_lmdb(*args, **kwargs), syncs))


def main() -> None:
    _, folder, *command = sys.argv
    replace_syncs(Path(folder))
    sys.argv = command[command.index("django_keyspace.node") :]
    runpy.run_module("django_keyspace.node", run_name="__main__")


if __name__ == "__main__":
    main()
