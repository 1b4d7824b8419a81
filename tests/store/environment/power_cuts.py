"""Simulated power cuts under real processes: ``python -m tests.store.environment.power_cuts [--cuts N] [--seed N]``.

Three processes write to one store. Each stops after every commit and around every sync, until the simulator lets it continue,
leaves it frozen or kills it. At each stop the simulator notes which sectors have changed. A cut is a copy of the folder in which
every sector has its last synced content or any later one. The copy is opened as after a reboot, sometimes cut again during that
recovery, and compared with the history of commits.

Calls are also interrupted at a random line, and processes end with ``os._exit``. Every third store is on a small
volume that other programs fill now and then; a limit on the size of files stands in for it.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import os
import random
import resource
import shutil
import signal
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

from django_keyspace.exceptions import LockTimeout, NoSpace, StorageError, UncleanStore
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store
from django_keyspace.store.concurrency.reader_table import ReaderTable
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.files import checkpoint_file
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, STATE_FILE
from django_keyspace.store.files.page_check import LmdbFile
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.store.repair import startup
from django_keyspace.store.stores import exit_guard
from django_keyspace.store.stores.maintenance import Maintenance
from django_keyspace.store.tables import pieces
from tests.store.helpers import MIB, put, small_options, val

SECTOR, PAGE = 512, 4096
FILES = (DATA_FILE, CHECKPOINT_FILE, STATE_FILE)
SEQUENCES = [b"sshop.order\0", b"sshop.item\0"]
CUTS_PER_RUN = 50
SMALL_VOLUME_BYTES = MIB
listeners: list[Callable[..., None]] = []
boots = itertools.count()


def instrument() -> None:
    """Report commits and syncs to the innermost listener. No sync reaches the real disk."""

    def sync(name: str) -> None:
        listeners[-1]("sync", name)
        listeners[-1]("synced", name)

    def fsync(descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        sync(STATE_FILE if path.is_dir() else path.name)  # the state file changes by a rename

    def commit(store: Store, context: Any, txn_id: int, *rest: Any, original: Any = Store._commit) -> None:
        log = context.txn.get(b"log", b"", context.databases[0])[HEADER_BYTES:]
        try:
            original(store, context, txn_id, *rest)
        finally:  # an interrupt may follow the commit
            if context.environment.lmdb.info()["last_txnid"] == txn_id:
                listeners[-1]("committed", (log.split(), context.revision))

    def write_meta(*arguments: Any, original: Any = startup._write_meta) -> None:
        original(*arguments)
        listeners[-1]("synced commit", DATA_FILE)

    startup._write_meta = write_meta
    os.fsync = checkpoint_file.sync_data = fsync
    Environment.sync = lambda self: sync(DATA_FILE)
    Store._commit = commit
    Maintenance.start = lambda self: None
    exit_guard._EXIT_WAIT_S = 3600  # the simulator may leave a process frozen


class Disk:
    """What a power cut may leave of a folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.time = 0
        # By file and page: (time, content), beginning with the last content that is synced.
        self.versions: dict[str, dict[int, list[tuple[int, bytes]]]] = {name: {} for name in FILES}
        self.syncs: dict[object, int] = {}
        for name in FILES:
            self.note(None, "sync", name)
            self.note(None, "synced", name)

    def note(self, who: object, event: str, name: Any) -> None:
        self.time += 1
        for file, pages in self.versions.items():
            content = (self.path / file).read_bytes() if (self.path / file).exists() else b""
            for at in range(0, len(content), PAGE):
                versions = pages.setdefault(at, [(0, b"")])
                if versions[-1][1] != content[at : at + PAGE]:
                    versions.append((self.time, content[at : at + PAGE]))
        if event in ("sync", "synced commit"):
            self.syncs[who] = self.time
        if event in ("synced", "synced commit"):  # it covers what was written before it began
            for versions in self.versions.get(name, {}).values():
                while len(versions) > 1 and versions[1][0] <= self.syncs[who]:
                    del versions[0]

    def cut(self, choose: random.Random) -> dict[str, bytes]:
        files = {}
        for name, pages in self.versions.items():
            pick = choose.choice([choose.choice] * 4 + [min, max])
            content = bytearray()
            for at, versions in pages.items():
                step = PAGE if len(versions) == 1 else SECTOR
                for start in range(0, PAGE, step):
                    if sector := pick(versions)[1][start : start + step]:
                        content += bytes(at + start - len(content)) + sector
            if content:
                files[name] = bytes(content)
        return files


def make_store(path: Path, boot: str, durability: str = "interval") -> Store:
    store = Store(str(path), small_options(durability=durability, lock_wait_ms=0, max_bytes=16 * MIB, map_bytes=MIB))
    store.folder._boot = boot
    return store


def limit_files(size_bytes: int, pid: int = 0) -> None:
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY))


def interrupt_at(line: int) -> None:
    """Raise KeyboardInterrupt at the n-th line of the store. Lines that depend on time or process ids do not count."""
    lines = itertools.count(1)

    def trace(frame: Any, event: str, argument: Any) -> Any:
        module = frame.f_globals["__name__"]
        if not module.startswith("django_keyspace.store") or module.endswith(("_thread", "exit_guard")):
            return None
        if frame.f_code.co_name in ("_locked_bytes", "_is_locked", "note_in_folder"):
            return None
        if event == "line" and next(lines) == line:
            raise KeyboardInterrupt
        return trace

    sys.settrace(trace if line else None)


class Worker:
    """A process that calls methods of a store, and stops at each event."""

    def __init__(self, path: Path, durability: str) -> None:
        self.durability = durability
        self.task: tuple[Any, ...] | None = None
        self.commits_before = self.own_commits = self.frozen_steps = 0
        self.pipe, other = Pipe()
        self.pid = os.fork()
        if not self.pid:
            try:
                self.pipe.close()
                self._serve(other, make_store(path, "first boot", durability))
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(1)
        other.close()

    def _serve(self, pipe: Any, store: Store) -> None:
        listeners.append(lambda *event: (pipe.send(event), pipe.recv()))
        while True:
            line, name, *arguments = pipe.recv()
            if name == "exit":
                os._exit(0)
            try:
                store._opened()
                interrupt_at(line)
                answer = "returned", getattr(store, name)(*arguments)
            except LockTimeout:
                answer = "refused", None
            except StorageError as error:
                if not isinstance(error, NoSpace) and "file size limit" not in str(error):
                    raise
                answer = "full disks", None
            except KeyboardInterrupt:
                answer = "interrupts", None
            sys.settrace(None)
            pipe.send(answer)

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self.pipe.close()


class Run:
    """One store from its first write on, with many cuts."""

    def __init__(self, path: Path, seed: int, counts: Counter[str]) -> None:
        self.path, self.counts, self.choose = path, counts, random.Random(seed)
        self.durabilities = ["interval", "interval", ["interval", "commit", "interval", "none"][seed % 4]]
        self.volume_bytes = SMALL_VOLUME_BYTES if seed % 3 == 2 else resource.RLIM_INFINITY
        self.is_full = False
        self.changes: dict[bytes, dict[bytes, bytes | None]] = {}
        self.log: list[bytes] = []
        self.durable = self.revision = 0
        self.ids = dict.fromkeys(SEQUENCES, 0)
        cache = make_store(path / "live", "first boot")
        cache._opened()
        self.disk = Disk(path / "live")
        listeners.append(lambda *event: self.disk.note(None, *event))
        put(cache, b"cached", bytes(50))  # it begins as a cache with unsynced writes
        listeners.pop()
        cache._close()

    def run(self) -> None:
        workers = [Worker(self.disk.path, durability) for durability in self.durabilities]
        choose, goal = self.choose, self.counts["cuts"] + CUTS_PER_RUN
        try:
            while self.counts["cuts"] < goal:
                number = choose.choices(range(3), [20 if w.task or w.durability == "interval" else 1 for w in workers])[
                    0
                ]
                worker, fate = workers[number], choose.random()
                if worker.frozen_steps:
                    worker.frozen_steps -= 1
                elif fate < 0.008:
                    worker.kill()
                    workers[number] = Worker(self.disk.path, worker.durability)
                    self.counts["kills"] += 1
                elif fate < 0.03:
                    worker.frozen_steps = choose.randrange(60)
                    self.counts["freezes"] += 1
                elif fate < 0.05 and self.volume_bytes == SMALL_VOLUME_BYTES:
                    self.is_full = not self.is_full
                elif event := self.step(worker):
                    if event == "ended":
                        worker.kill()
                        workers[number] = Worker(self.disk.path, worker.durability)
                    if choose.random() < (0.5 if event == "ended" else 0.1):
                        self.counts["cuts"] += 1
                        self.reboot(self.disk.cut(choose))
        finally:
            for worker in workers:
                worker.kill()

    def some_task(self) -> tuple[Any, ...]:
        choose = self.choose
        if choose.random() < 0.025:
            return 0, "exit"
        line = choose.randrange(1, 400) if choose.random() < 0.3 else 0
        if choose.random() < 0.05:
            return line // 4, choose.choice(["sync"] * 4 + ["repair_checkpoint"] * 2 + ["mark_clean", "shutdown"])
        name = b"%d" % len(self.changes)
        changes = self.changes[name] = {
            b"k%d" % choose.randrange(80): choose.randbytes(choose.choice([0, 20, 300, 900, 9000])) or None
            for _ in range(choose.choice([1, 1, 2, 12]))
        }
        calls = [
            ("incr", MODELS_BASE, choose.choice(SEQUENCES), choose.choice([1, 1, 60]), 0, None, 0),
            ("append", 0, b"log", val(name + b" ", kept=True), None),
            (
                "set",
                choose.randrange(2),
                b"cached%d" % choose.randrange(20),
                val(name * (50, 5000)[len(self.changes) % 2]),
                600_000,
                "always",
            ),
        ]
        for key, value in changes.items():
            calls.append(("set", 0, key, val(value, kept=True), None, "always") if value else ("delete", 0, key))
        if self.volume_bytes == SMALL_VOLUME_BYTES:
            calls = [("atomic", [], calls)]  # a full store would refuse only some of them
        return line, "write_many", calls

    def step(self, worker: Worker) -> str | None:
        """Let a worker run to its next stop, and return the event. Return None if it only found the store locked."""
        if worker.task is None:
            worker.task, worker.commits_before = self.some_task(), len(self.log)
        _, name, *arguments = worker.task
        limit_files((self.disk.path / DATA_FILE).stat().st_size if self.is_full else self.volume_bytes, worker.pid)
        worker.pipe.send(worker.task)
        try:
            event, detail = worker.pipe.recv()
        except EOFError:
            assert name == "exit", "a worker has died"
            event, detail = "ended", None
        if event in ("returned", "refused", "interrupts", "full disks"):
            worker.task = None
        if event == "refused":
            return None
        self.disk.note(worker, event, detail)
        if event == "committed":
            self.log, self.revision = detail
            if worker.durability == "commit":  # LMDB has synced
                self.disk.note(worker, "synced commit", DATA_FILE)
        elif event in ("interrupts", "full disks"):
            self.counts[event] += 1
        elif event == "ended":
            self.counts["endings"] += 1
            if worker.durability == "interval" and "none" not in self.durabilities:
                self.durable = max(self.durable, worker.own_commits)
        elif event == "returned" and name == "sync":
            self.durable = max(self.durable, worker.commits_before)
        elif event == "returned" and name == "write_many":
            self.note_write(worker, arguments[0], detail)
        return str(event)

    def note_write(self, worker: Worker, calls: list[Any], results: list[Any]) -> None:
        if isinstance(results[0], NoSpace):
            self.counts["full disks"] += 1
            return
        if calls[0][0] == "atomic":
            calls, results = calls[0][2], results[0][1]
        self.ids[calls[0][2]], worker.own_commits = results[0], len(self.log)
        if worker.durability == "commit":
            self.durable = len(self.log)

    def reboot(self, files: dict[str, bytes]) -> None:
        path = self.path / "cut"
        path.mkdir()
        for name, content in files.items():
            (path / name).write_bytes(content)
        disk = Disk(path) if self.choose.random() < 0.2 else None
        cuts = []

        def cut_again(event: str, name: str) -> None:
            if disk is not None:
                disk.note(None, event, name)
                if event == "sync" and self.choose.random() < 0.25:
                    cuts.append(disk.cut(self.choose))

        store = make_store(path, f"boot {next(boots)}")
        state = json.loads(files[STATE_FILE])
        listeners.append(cut_again)
        startup._FIRST_SLICE_RECORDS = self.choose.choice([0, 3, 5000])
        try:
            store._opened()
            for _ in range(self.choose.randrange(3)):
                self.counts["slices of recovery"] += bool(store.recovery_progress() and store.recover_slice(2))
        except UncleanStore:
            assert "none" in self.durabilities and state["clean"] is False, "refused"
            self.counts["refused after writes with durability none"] += 1
        listeners.pop()
        if store.is_open:
            self.check(store, was_clean=state["clean"] is True)
            store._close()
        shutil.rmtree(path)
        for cut in cuts:
            self.counts["cuts during recovery"] += 1
            self.reboot(cut)

    def check(self, store: Store, was_clean: bool) -> None:
        found = {}
        for database in range(2):
            rows, _ = store.read("list", database, b"", b"", False, True, 1000, True)
            found |= {key: record[HEADER_BYTES:] for key, record in rows}
        while store.recovery_progress():
            store.recover_slice()
        assert records(store) == found, "the slices have deleted other records than the hidden ones"
        assert all(found[key] == found[key][: len(found[key]) // 50] * 50 for key in found if key.startswith(b"cached"))
        log = found.get(b"log", b"").split()
        assert log == self.log[: len(log)], "a history that never was"
        assert len(log) >= self.durable, "synced writes are lost"
        expected = {key: value for name in log for key, value in self.changes[name].items()}
        kept = {key: value for key, value in found.items() if key.startswith(b"k")}
        assert kept == {key: value for key, value in expected.items() if value}, "a state that never was"
        if not was_clean or log != self.log:
            assert not any(key.startswith(b"cached") for key in found), "an evictable record is back"
        assert store.read("status")["revision"] >= self.revision, "a revision is used again"
        for key, last in self.ids.items():
            assert store.write("incr", MODELS_BASE, key, 1, 0, None, 0) > last, "an id is used again"
        for number in range(4):  # a wrong list of free pages shows only now
            put(store, b"new%d" % number, bytes(9000))
        assert records(store).items() >= found.items(), "later writes have damaged records"
        with LmdbFile(store.folder.file(DATA_FILE)) as file:
            file.check_all()
        self.counts["exact"] += 1
        self.counts["rolled back"] += log != self.log


def records(store: Store) -> dict[bytes, bytes]:
    with store.snapshot() as snapshot:
        txn, environment = snapshot.txn, snapshot.environment
        return {
            key: pieces.whole(txn, environment, number, record)[HEADER_BYTES:]
            for number in range(2)
            for key, record in txn.cursor(environment.databases[number])
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cuts", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--without-pins", action="store_true", help="show that the simulation notices")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    instrument()
    listeners.append(lambda *event: None)
    if arguments.without_pins:
        ReaderTable.pin = lambda *_: True
    counts: Counter[str] = Counter()
    for seed in range(arguments.seed, arguments.seed + -(-arguments.cuts // CUTS_PER_RUN)):
        with tempfile.TemporaryDirectory() as path:
            try:
                Run(Path(path), seed, counts).run()
            except Exception as error:
                error.add_note(f"Repeat it with --seed {seed}")
                raise
    print(json.dumps(counts))


if __name__ == "__main__":
    main()
