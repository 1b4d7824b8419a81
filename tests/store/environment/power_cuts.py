"""Simulated power cuts under real processes: ``python -m tests.store.environment.power_cuts [--cuts N] [--seed N]``.

Three processes write to one store. Each stops after every commit and around every sync, until the simulator lets it continue,
leaves it frozen or kills it. At each stop the simulator notes which sectors have changed. A cut is a copy of the folder in which
every sector has its last synced content or any later one. The copy is opened as after a reboot, sometimes cut again during that
recovery, and compared with the history of commits.

Calls are also interrupted at a random line, and processes end with ``os._exit``. Every third store is on a small
volume that other programs fill now and then; a limit on the size of files stands in for it.

With ``--failing-syncs``, the disk fails now and then as on Linux: it drops the unsynced pages, and reports that once to each
process. With ``--beside``, one of the processes runs another release.
"""

import argparse
import errno
import itertools
import json
import logging
import math
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import lmdb

from django_keyspace.exceptions import LockTimeout, NoSpace, StorageError, UncleanStore, UnknownOutcome
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store, clock
from django_keyspace.store.concurrency.reader_table import ReaderTable
from django_keyspace.store.environment import checkpoints, environment
from django_keyspace.store.files import checkpoint_file
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, STATE_FILE
from django_keyspace.store.files.page_check import LmdbFile
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.store.repair import startup
from django_keyspace.store.stores import exit_guard, standalone, writable
from django_keyspace.store.stores.maintenance import Maintenance
from django_keyspace.store.tables import pieces
from tests.store.helpers import MIB, put, small_options, val

SECTOR, PAGE = 512, 4096
FILES = (DATA_FILE, CHECKPOINT_FILE, STATE_FILE)
SEQUENCES = [b"sshop.order\0", b"sshop.item\0"]
CUTS_PER_RUN = 50
SMALL_VOLUME_BYTES = MIB
START_MS = 1_800_000_000_000
listeners: list[Callable[..., object]] = []
boots = itertools.count()


def sync_data(descriptor: int | None = None) -> None:
    """Report a sync of the data. The listener's answer says whether it fails."""
    if listeners[-1]("sync", DATA_FILE) == "fail":
        raise OSError(errno.EIO, "Input/output error")
    listeners[-1]("synced", DATA_FILE)


class Lmdb:
    """An environment of LMDB that reports its syncs."""

    def __init__(self, real: Any) -> None:
        self._real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def sync(self, force: bool) -> None:
        try:
            sync_data()
        except OSError as error:
            raise lmdb.Error("mdb_env_sync: Input/output error") from error


def instrument() -> None:
    """Report commits and syncs to the innermost listener. No sync reaches the real disk."""

    def fsync(descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        name = STATE_FILE if path.is_dir() else path.name  # the state file changes by a rename
        # The data is synced this way only after it was rewritten.
        listeners[-1]("rewritten" if name == DATA_FILE else "sync", name)
        listeners[-1]("synced", name)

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
    environment.sync_data = sync_data
    open_lmdb = lmdb.open
    lmdb.open = lambda *arguments, **options: Lmdb(open_lmdb(*arguments, **options))
    Store._commit = commit
    Maintenance.start = lambda self: None
    exit_guard._EXIT_WAIT_S = 3600  # the simulator may leave a process frozen
    # What a store does must not depend on how long a step takes, or a seed would not repeat its run.
    checkpoints._READER_CHECK_S = 0
    checkpoints._OVERDUE_S = standalone.SLOW_S = standalone.UPKEEP_STEP_S = writable._SHORT_SYNC_S = math.inf
    use_clock(itertools.repeat(START_MS))


def use_clock(readings_ms: Iterator[int]) -> None:
    """Replace the clocks of this process. They stand still until a cut, so that all workers agree on the time."""
    clock.wall_ms = clock.boot_ms = readings_ms.__next__


class Disk:
    """What a power cut may leave of a folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.time = 0
        # By file and page: (time, content), beginning with the last content that is synced.
        self.versions: dict[str, dict[int, list[tuple[int, bytes]]]] = {name: {} for name in FILES}
        self.syncs: dict[object, int] = {}
        self.dropped: set[tuple[int, int]] = set()  # page and time of the data's versions that no sync writes any more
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
        if event == "rewritten":
            self.dropped.clear()
        if event in ("sync", "rewritten", "synced commit"):
            self.syncs[who] = self.time
        if event in ("synced", "synced commit"):  # it covers what was written before it began
            for at, versions in self.versions.get(name, {}).items():
                written = [
                    index
                    for index, (time, _) in enumerate(versions)
                    if time <= self.syncs[who] and (name != DATA_FILE or (at, time) not in self.dropped)
                ]
                del versions[: max(written, default=0)]

    def fail(self) -> None:
        """Drop the pages of the data that are not synced."""
        for at, versions in self.versions[DATA_FILE].items():
            self.dropped.update((at, time) for time, _ in versions[1:])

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
    """A process that calls methods of a store, and stops at each event. ``source`` has another release for it."""

    def __init__(self, path: Path, durability: str, source: str | None = None) -> None:
        self.durability = durability
        self.source = source
        self.task: tuple[Any, ...] | None = None
        self.is_syncing = self.has_unreported_failure = False
        self.commits_before = self.own_commits = self.frozen_steps = 0
        self.pipe, other = Pipe()
        if source is not None:
            command = [sys.executable, "-m", __spec__.name, "--serve", str(other.fileno()), str(path), durability]
            # A program finds the packages of its working directory first.
            variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
            self._process = subprocess.Popen(command, cwd=source, env=variables, pass_fds=[other.fileno()])
            self.pid = self._process.pid
        elif pid := os.fork():
            self.pid = pid
        else:
            try:
                self.pipe.close()
                self.serve(other, make_store(path, "first boot", durability))
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(1)
        other.close()

    @staticmethod
    def serve(pipe: Any, store: Store) -> None:
        listeners.append(lambda *event: pipe.send(event) or pipe.recv())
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
                if isinstance(error, NoSpace) or "file size limit" in str(error):
                    answer = "full disks", None
                elif any(words in str(error) for words in ("Input/output error", "sync", "checkpoint")):
                    answer = "disk errors", None
                else:
                    raise
            except UnknownOutcome:
                answer = "disk errors", None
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

    def __init__(self, path: Path, seed: int, counts: Counter[str], fails: bool, beside: str | None) -> None:
        self.path, self.counts, self.choose = path, counts, random.Random(seed)
        self.durabilities = ["interval", "interval", ["interval", "commit", "interval", "none"][seed % 4]]
        self.fails = fails
        self.is_failure_unseen = False  # it is then reported to processes that start later, too
        self.sources = [None, None, beside]
        if fails or beside:
            self.durabilities[2] = "commit" if beside and seed % 2 else "interval"
        self.workers: list[Worker] = []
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
        workers = self.workers
        workers += map(Worker, [self.disk.path] * 3, self.durabilities, self.sources)
        choose, goal = self.choose, self.counts["cuts"] + CUTS_PER_RUN
        try:
            while self.counts["cuts"] < goal:
                weights = [20 if one.task or one.source or one.durability == "interval" else 1 for one in workers]
                (number,) = choose.choices(range(3), weights)
                worker, fate = workers[number], choose.random()
                if worker.frozen_steps:
                    worker.frozen_steps -= 1
                elif fate < 0.008:
                    worker.kill()
                    workers[number] = Worker(self.disk.path, worker.durability, worker.source)
                    self.counts["kills"] += 1
                elif fate < 0.03:
                    worker.frozen_steps = choose.randrange(60)
                    self.counts["freezes"] += 1
                elif fate < 0.05 and self.volume_bytes == SMALL_VOLUME_BYTES:
                    self.is_full = not self.is_full
                elif fate > 0.9 and self.fails and worker.is_syncing:
                    self.fail_disk()
                elif event := self.step(worker):
                    if event == "ended":
                        worker.kill()
                        workers[number] = Worker(self.disk.path, worker.durability, worker.source)
                    if choose.random() < (0.5 if event == "ended" else 0.1):
                        self.counts["cuts"] += 1
                        use_clock(itertools.count(START_MS + 1000))
                        self.reboot(self.disk.cut(choose))
                        use_clock(itertools.repeat(START_MS))
        finally:
            for worker in workers:
                worker.kill()

    def fail_disk(self) -> None:
        """Fail the syncs that are running, and the next one of each other process."""
        self.disk.fail()
        self.counts["failed syncs"] += 1
        self.is_failure_unseen = True
        for worker in self.workers:
            worker.has_unreported_failure = True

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
        worker.has_unreported_failure |= self.is_failure_unseen
        fails = worker.is_syncing and worker.has_unreported_failure
        if fails:
            worker.has_unreported_failure = self.is_failure_unseen = False
        worker.pipe.send("fail" if fails else worker.task)
        try:
            event, detail = worker.pipe.recv()
        except EOFError:
            assert name == "exit", "a worker has died"
            event, detail = "ended", None
        worker.is_syncing = (event, detail) == ("sync", DATA_FILE)
        if event in ("returned", "refused", "interrupts", "full disks", "disk errors"):
            worker.task = None
        if event == "refused":
            return None
        self.disk.note(worker, event, detail)
        if event == "committed":
            self.log, self.revision = detail
            if worker.durability == "commit":  # LMDB has synced
                self.disk.note(worker, "synced commit", DATA_FILE)
        elif event == "disk errors":
            assert self.counts["failed syncs"], "an error without a cause"
        elif event in ("interrupts", "full disks"):
            self.counts[event] += 1
        elif event == "ended":
            self.counts["endings"] += 1
            if worker.durability == "interval" and "none" not in self.durabilities and not self.fails:
                self.durable = max(self.durable, worker.own_commits)
        elif event == "returned" and name == "sync" and not self.fails:
            self.durable = max(self.durable, worker.commits_before)
        elif event == "returned" and name == "protect_commits":
            self.durable = max(self.durable, worker.own_commits)
            self.counts["durable writes"] += 1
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
        elif worker.durability == "interval" and self.choose.random() < 0.5:
            # A durable write returns only after this call.
            worker.task = self.choose.randrange(1, 200) if self.choose.random() < 0.2 else 0, "protect_commits"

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
    parser.add_argument("--failing-syncs", action="store_true")
    parser.add_argument("--beside", help="a folder with the package of another release")
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    logging.disable(logging.ERROR if arguments.failing_syncs else logging.WARNING)
    instrument()
    listeners.append(lambda *event: None)
    if arguments.serve:
        descriptor, folder, durability = arguments.serve
        Worker.serve(Connection(int(descriptor)), make_store(Path(folder), "first boot", durability))
    if arguments.without_pins:
        ReaderTable.pin = lambda *_: True
    counts: Counter[str] = Counter()
    for seed in range(arguments.seed, arguments.seed + -(-arguments.cuts // CUTS_PER_RUN)):
        with tempfile.TemporaryDirectory() as path:
            try:
                Run(Path(path), seed, counts, arguments.failing_syncs, arguments.beside).run()
            except Exception as error:
                error.add_note(f"Repeat it with --seed {seed}")
                raise
    print(json.dumps(counts))


if __name__ == "__main__":
    main()
