"""Concurrency in a store: the writer lock, the writer thread, the upkeep, and the registry of stores."""

import fcntl
import logging
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lmdb
import pytest

from django_keyspace.exceptions import ConfigurationError, LockTimeout, StorageError
from django_keyspace.store import Store, StoreOptions, forget_store, open_store
from django_keyspace.store.concurrency import background_thread
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.stores import maintenance, registry
from django_keyspace.store.stores import standalone as store_module
from tests.store.helpers import MIB, got, put, small_options, val
from tests.support.waiting import await_condition

# ------------------------------------------------------------------------------------------------------ writer lock

HOLDER = """
import fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
fcntl.flock(file, fcntl.LOCK_EX)
print("held", flush=True)
sys.stdin.readline()
fcntl.flock(file, fcntl.LOCK_UN)
print("freed", flush=True)
sys.stdin.readline()
"""


class OtherProcess:
    """A process that holds a lock file's lock."""

    def __init__(self, path: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-c", HOLDER, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self._process.stdout.readline() == "held\n"

    def free(self) -> None:
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        assert self._process.stdout.readline() == "freed\n"

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()


@pytest.fixture
def holder(tmp_path: Path) -> Iterator[OtherProcess]:
    process = OtherProcess(tmp_path / "lock")
    yield process
    process.kill()


def test_write_waits_for_another_process_only_until_its_timeout(tmp_path: Path, holder: OtherProcess) -> None:
    lock = WriterLock(str(tmp_path / "lock"))
    for wait_s in (0.05, 0, -1):
        with pytest.raises(LockTimeout, match="another process"):
            lock.acquire(wait_s)
    holder.free()
    lock.acquire(10)
    lock.release()
    lock.acquire(0)
    lock.release()
    lock.close()


def test_a_waiter_gets_the_lock_when_it_is_freed_or_its_holder_is_killed(tmp_path: Path, holder: OtherProcess) -> None:
    lock = WriterLock(str(tmp_path / "lock"))
    threading.Timer(0.1, holder.free).start()
    lock.acquire(20)
    lock.release()
    second = OtherProcess(tmp_path / "lock")
    threading.Timer(0.1, second.kill).start()
    lock.acquire(20)
    other = os.open(tmp_path / "lock", os.O_RDWR)
    with pytest.raises(BlockingIOError):
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    lock.release()
    fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(other)
    lock.close()


def test_lock_acquired_after_the_timeout_is_released(tmp_path: Path, holder: OtherProcess) -> None:
    lock = WriterLock(str(tmp_path / "lock"))
    with pytest.raises(LockTimeout):
        lock.acquire(0.01)
    holder.free()
    other = os.open(tmp_path / "lock", os.O_RDWR)

    def is_free() -> bool:
        try:
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    await_condition(is_free)
    os.close(other)
    lock.close()


def test_threads_of_one_process_wait_for_each_other(tmp_path: Path) -> None:
    lock = WriterLock(str(tmp_path / "lock"))
    lock.acquire(1)
    errors: list[Exception] = []

    def try_it() -> None:
        try:
            lock.acquire(0.02)
        except LockTimeout as error:
            errors.append(error)

    thread = threading.Thread(target=try_it)
    thread.start()
    thread.join(10)
    assert "another thread" in str(errors[0])
    lock.release()
    total = [0]

    def count() -> None:
        for _ in range(200):
            lock.acquire(20)
            seen = total[0]
            total[0] = seen + 1
            lock.release()

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert total == [800]
    lock.close()


def test_a_store_whose_lock_is_held_elsewhere_reads_but_does_not_write(store_folder: Path) -> None:
    store = open_store(store_folder, small_options(lock_wait_ms=50))
    put(store, b"k")
    other = OtherProcess(store_folder / "keyspace.lock")
    with pytest.raises(LockTimeout):
        put(store, b"k", b"new")
    with pytest.raises(LockTimeout):
        store.write("delete", 0, b"k", wait_s=0.01)
    assert got(store, b"k") == b"v"
    other.kill()
    assert store.write("delete", 0, b"k", wait_s=60) is True


# ------------------------------------------------------------------------------------------------------ writer thread


def test_submitted_writes_are_done_in_order_and_in_groups(store_folder: Path) -> None:
    store = open_store(store_folder, small_options())
    answers: list[tuple[int, list[Any]]] = []
    finished = threading.Event()

    def done(number: int) -> Any:
        def note(results: list[Any]) -> None:
            answers.append((number, results))
            if number == 199:
                finished.set()

        return note

    put(store, b"text", b"x")
    for number in range(200):
        bad = ("incr", 0, b"text", 1, None, None, 4)
        store.submit([("incr", 0, b"n", 1, 0, None, 4), bad], done(number))
    assert finished.wait(20)
    assert [number for number, _ in answers] == list(range(200))
    assert [results[0] for _, results in answers] == list(range(1, 201))
    assert all(type(results[1]).__name__ == "NotANumber" for _, results in answers)
    assert store.counters.commits < 200, "what comes together is committed together"


def test_failed_group_fails_all_its_writes(store_folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    store = open_store(store_folder, small_options())
    put(store, b"k")
    answers: list[Any] = []
    for error in (StorageError("disk"), RuntimeError("a bug")):

        def fail(*args: Any, error: Exception = error, **kwargs: Any) -> Any:
            raise error

        with monkeypatch.context() as patch, caplog.at_level(logging.ERROR, "django_keyspace.store"):
            patch.setattr(store, "write_many", fail)
            store.submit([("delete", 0, b"k")] * 2, answers.extend)
            await_condition(lambda: len(answers) == 2)
        assert all(isinstance(answer, StorageError) for answer in answers)
        answers.clear()
    assert "a bug" in caplog.text
    store.submit([("delete", 0, b"k")], answers.extend)
    await_condition(lambda: answers == [True])


def test_writes_are_done_where_no_thread_can_be_started(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user has too many processes, or the interpreter is ending."""

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    store, answers = open_store(store_folder, small_options()), []
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        assert store.write("incr", 0, b"n", 1, 0, None, 0) == 1
        store.submit([("incr", 0, b"n", 1, 0, None, 0)] * 2, answers.extend)
        assert answers == [2, 3]
    assert store.write("incr", 0, b"n", 1, 0, None, 0) == 4
    await_condition(lambda: store._maintenance.is_running)


def test_shutdown_finishes_what_was_submitted(store_folder: Path) -> None:
    store = open_store(store_folder, small_options())
    for _ in range(3):
        answers: list[Any] = []
        for number in range(100):
            store.submit([("set", 0, b"k%d" % number, val(b""), None, "always")], answers.extend)
        store.shutdown()
        assert answers == [True] * 100
    assert store.read("count", 0, b"", b"", False, True, 0) == (100, None)


# ------------------------------------------------------------------------------------------------------ upkeep


@pytest.fixture
def upkept(store_folder: Path) -> Store:
    """A store whose upkeep runs only when the test says so."""
    store = open_store(store_folder, small_options(durability="interval"))
    store._maintenance.start = lambda: None
    return store


def test_a_cache_is_synced_only_when_it_falls_idle(upkept: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    for name in ("sync", "mark_clean"):
        real = getattr(upkept, name)
        monkeypatch.setattr(upkept, name, lambda name=name, real=real: (calls.append(name), real()))
    upkept._maintenance.tick()
    assert calls == []
    put(upkept, b"k")
    upkept._maintenance.tick()
    put(upkept, b"k")
    upkept._maintenance.tick()
    assert calls == []
    for _ in range(5):
        upkept._maintenance.tick()
    assert calls == ["sync", "mark_clean"]
    assert upkept.folder.state.clean is True
    put(upkept, b"k")
    assert upkept.folder.state.clean is False


def test_each_tick_syncs_the_writes_to_a_store_with_non_evictable_records(upkept: Store) -> None:
    put(upkept, b"order", kept=True)
    for _ in range(2):
        put(upkept, b"k")
        assert upkept._opened().checkpoints.is_behind()
        upkept._maintenance.tick()
        assert not upkept._opened().checkpoints.is_behind()


def test_an_idle_process_does_not_mark_a_busy_store_clean(upkept: Store) -> None:
    put(upkept, b"k")
    own_commits = upkept.counters.commits
    for _ in range(8):
        put(upkept, b"k")
        upkept.counters.commits = own_commits  # as if another process had written
        upkept._maintenance.tick()
        assert upkept.folder.refresh().clean is False
    for _ in range(3):
        upkept._maintenance.tick()
    assert upkept.folder.refresh().clean is True


@pytest.mark.parametrize(
    "occasion",
    [
        Store.shutdown,
        lambda store: put(store, b"order", kept=True),
        lambda store: [store._maintenance.tick() for _ in range(4)],
    ],
    ids=["shutdown", "first non-evictable write", "idleness"],
)
def test_the_backlog_of_a_cache_is_synced_without_the_writer_lock(
    upkept: Store, monkeypatch: pytest.MonkeyPatch, occasion: Any
) -> None:
    put(upkept, b"k")
    sync, held = upkept._opened().sync, []
    monkeypatch.setattr(upkept._opened(), "sync", lambda: (held.append(upkept.is_writing), sync()))
    occasion(upkept)
    assert held[0] is False and upkept.folder.refresh().clean is not False


def test_tick_sweeps_and_checks_for_dead_readers(upkept: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    from django_keyspace.store import clock

    # Stop the clocks, or the records' bucket could end before the first tick.
    wall_ms, boot_ms = clock.wall_ms(), clock.boot_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms)
    monkeypatch.setattr(clock, "boot_ms", lambda: boot_ms)
    for number in range(1_200):
        put(upkept, b"k%d" % number, b"v", 1)
    put(upkept, b"stays", b"v", 10**9)
    upkept._maintenance.tick()
    assert upkept.read("status")["records"] == 1_201, "their bucket is not over"
    monkeypatch.setattr(clock, "boot_ms", lambda: boot_ms + 20_000)
    monkeypatch.setattr(maintenance, "monotonic", lambda: time.monotonic() + 3_600)
    checks: list[int] = []
    monkeypatch.setattr(upkept, "check_readers", lambda: checks.append(1))
    upkept._maintenance.tick()
    assert upkept.read("status")["records"] == 1
    assert upkept.counters.expired == 1_200 and checks == [1]


def test_upkeep_continues_after_an_error(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(maintenance, "TICK_S", 0.005)
    store = open_store(store_folder, small_options())
    errors: list[Exception] = [StorageError("disk"), RuntimeError("a bug")]
    ticks: list[int] = []

    def tick() -> None:
        ticks.append(1)
        if errors:
            raise errors.pop(0)

    monkeypatch.setattr(store._maintenance, "tick", tick)
    with caplog.at_level(logging.WARNING, "django_keyspace.store"):
        put(store, b"k")
        await_condition(lambda: len(ticks) > 4)
    assert [record.levelname for record in caplog.records] == ["WARNING", "ERROR"]
    store.shutdown()
    assert not [thread for thread in threading.enumerate() if thread is store._maintenance._thread]


def test_no_store_thread_runs_during_a_fork(store_folder: Path) -> None:
    others = set(threading.enumerate())  # of stores that other tests opened beside the registry
    store = open_store(store_folder, small_options(durability="interval"))
    answers: list[Any] = []
    for _ in range(3):
        put(store, b"k")
        store.submit([("set", 0, b"k", val(b""), None, "always")], answers.extend)
        await_condition(lambda: store._maintenance.is_running)
        registry._before_fork()
        try:
            assert not [thread for thread in set(threading.enumerate()) - others if thread.name.startswith("keyspace")]
            assert store.folder.state.clean, "a process that only forks from now on leaves nothing unsynced"
        finally:
            registry._after_fork_in_parent()
    assert answers == [True] * 3


@pytest.mark.parametrize("name", ["_maintenance", "_writer"])
def test_shutdown_waits_for_a_thread_that_is_slow_to_start(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """On a busy machine, a second write can start another thread before the first thread has run at all."""
    store = open_store(store_folder, small_options())
    assert got(store, b"k") is None
    job = getattr(store, name)
    run, late, may_run = job._run, [], threading.Event()

    def run_late() -> None:
        late.append(threading.current_thread())
        may_run.wait()
        run()

    with monkeypatch.context() as patched:
        patched.setattr(job, "_run", run_late)
        job.start()
    job.start()
    await_condition(lambda: late and job.is_running)
    # The first thread is held up until the caller waits for it.
    monkeypatch.setattr(background_thread, "time", SimpleNamespace(sleep=lambda _: may_run.set()))
    monkeypatch.setattr(background_thread, "thread_exists", lambda _: False)
    try:
        store.shutdown()
        assert not late[0].is_alive() and not job.is_running
    finally:
        may_run.set()


def test_shutdown_does_not_wait_for_its_own_thread(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Under gevent, the upkeep is a greenlet, and has the native id of the thread that stops it."""
    store, awaited = open_store(store_folder, small_options()), []
    put(store, b"k")
    await_condition(lambda: store._maintenance.is_running)
    store._maintenance._thread._native_id = threading.get_native_id()
    monkeypatch.setattr(background_thread, "thread_exists", awaited.append)
    store.shutdown()
    assert not awaited and not store._maintenance.is_running


def test_upkeep_does_not_recreate_a_closed_store(upkept: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "TICK_S", 0)
    put(upkept, b"k")
    upkept.shutdown()
    shutil.rmtree(upkept.path)
    thread = threading.Thread(target=upkept._maintenance._run, daemon=True)
    thread.start()
    await_condition(lambda: upkept.is_open or not thread.is_alive())
    assert not upkept.is_open and not os.path.exists(upkept.path)


def test_replaced_data_file_is_reopened(upkept: Store, caplog: pytest.LogCaptureFixture) -> None:
    put(upkept, b"k")
    assert upkept.reopen_if_replaced() is False
    os.remove(upkept.folder.file("data.mdb"))
    os.remove(upkept.folder.file("lock.mdb"))
    upkept._maintenance.tick()
    assert "replaced or deleted" in caplog.text
    assert got(upkept, b"k") is None
    put(upkept, b"k2")
    assert got(upkept, b"k2") == b"v"


def test_upkeep_of_a_store_that_is_not_open_does_nothing(store_folder: Path) -> None:
    store = Store(str(store_folder), small_options())
    store.sync()
    store.mark_clean()
    store.shutdown()
    assert (store.check_readers(), store.sweep_progress(), store.reopen_if_replaced()) == (0, None, False)
    assert not store_folder.exists()


# ------------------------------------------------------------------------------------------------------ registry


def test_all_spellings_of_a_folder_give_one_store(store_folder: Path, tmp_path: Path) -> None:
    options = small_options()
    store = open_store(store_folder, options)
    put(store, b"k")
    (tmp_path / "link").symlink_to(store_folder)
    for path in (str(store_folder), tmp_path / "link", f"{tmp_path}/./x/../store", os.path.relpath(store_folder)):
        assert open_store(path, options) is store
    for other in (StoreOptions(), small_options(max_bytes=2 * MIB)):
        with pytest.raises(ConfigurationError, match="different options"):
            open_store(tmp_path / "link", other)
    forget_store(store)
    again = open_store(store_folder, small_options(max_bytes=2 * MIB))
    assert again is not store and got(again, b"k") == b"v"


def test_all_stores_are_shut_down_at_exit(store_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_stores", {})
    stores = [open_store(tmp_path / name, small_options()) for name in ("one", "two")]
    for store in stores:
        put(store, b"k")
    registry.shutdown_all()
    assert [store._environment for store in stores] == [None, None]
    assert [got(store, b"k") for store in stores] == [b"v", b"v"]
    registry.shutdown_all()


# ------------------------------------------------------------------------------------------------------ the map

GROWER = """
import sys
from django_keyspace.store import StoreOptions, open_store
store = open_store(sys.argv[1], StoreOptions(durability="none", databases=2, map_bytes=2**20, max_bytes=2**26,
                                             value_bytes_max=2**22))
for number in range(8):
    store.write("set", 0, b"other%d" % number, (1, 4, b"x" * 2**20), None, "always")
"""


def test_a_map_that_another_process_has_grown_is_adopted(store_folder: Path) -> None:
    options = small_options(map_bytes=MIB, max_bytes=64 * MIB, value_bytes_max=4 * MIB)
    store = open_store(store_folder, options)
    put(store, b"k")
    assert store.read("status")["map_bytes"] == MIB
    subprocess.run([sys.executable, "-c", GROWER, str(store_folder)], check=True, timeout=60)
    assert got(store, b"other7") == b"x" * MIB
    assert store.read("status")["map_bytes"] >= 8 * MIB
    subprocess.run([sys.executable, "-c", GROWER, str(store_folder)], check=True, timeout=60)
    put(store, b"mine", b"y" * MIB)
    assert got(store, b"mine") == b"y" * MIB


LIMITED = """
import mmap, resource, sys
from django_keyspace.exceptions import StorageError
from django_keyspace.store import StoreOptions, open_store
from tests.store.helpers import MIB, got, put
resource.setrlimit(resource.RLIMIT_AS, (2**30, 2**30))
stores = [open_store(f"{sys.argv[1]}/{name}", StoreOptions("none", max_bytes=64 * MIB)) for name in "abc"]
store = stores[0]
for one in stores:
    put(one, b"k")
print(sum(one.read("status")["map_bytes"] for one in stores) // MIB, flush=True)
sys.stdin.readline()
print(len(got(store, b"theirs")) // MIB)
for number in range(20):
    put(store, b"%d" % number, bytes(MIB))
print(store.read("status")["map_bytes"] // MIB)
value = bytes(4 * MIB)
taken = []
try:
    while True:
        taken.append(mmap.mmap(-1, MIB))
except (OSError, MemoryError):
    del taken[-14:]
try:
    for number in range(4):
        put(store, b"large%d" % number, value, kept=True)
except StorageError as error:
    print(error)
del taken
put(store, b"k", b"again")
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not enforce the limit")
def test_a_limited_address_space_gets_small_maps_that_grow(tmp_path: Path) -> None:
    command = [sys.executable, "-c", LIMITED, str(tmp_path)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as limited:
        first_mib = limited.stdout.readline()
        unlimited = Store(str(tmp_path / "a"), small_options(map_bytes=64 * 2**30))
        put(unlimited, b"filler", bytes(10 * MIB))
        put(unlimited, b"theirs", bytes(10 * MIB))
        unlimited.shutdown()
        output, errors = limited.communicate("\n", timeout=120)
    assert limited.returncode == 0, errors
    assert int(first_mib) == 48 and "Address space is limited" in errors
    theirs_mib, grown_mib, refusal = output.splitlines()
    assert int(theirs_mib) == 10
    assert 40 < int(grown_mib) < 64
    assert "too little memory or address space" in refusal and "ulimit -v" in refusal


SHORT_FILES = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_FSIZE, (4 * 2**20, 4 * 2**20))
from django_keyspace.exceptions import NoSpace
from django_keyspace.store import open_store
store = open_store(sys.argv[1])
for number in range(6000):
    store.write("set", 0, b"%d" % number, (1, 4, os.urandom(1000)), None, "always")
print(store.read("status")["records"])
try:
    store.write("set", 0, b"long", (1, 4, os.urandom(5 * 2**20)), None, "always")
except NoSpace as error:
    print(error)
print(store.write("delete", 0, b"5999"))
"""


def test_file_size_limit_is_treated_as_a_small_disk(store_folder: Path) -> None:
    """``ulimit -f``, and LimitFSIZE of a service: a cache evicts, and a value that is too large is refused."""
    done = subprocess.run(
        [sys.executable, "-c", SHORT_FILES, str(store_folder)], timeout=60, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    records, refusal, deleted = done.stdout.splitlines()
    assert 1_000 < int(records) < 4_000 and "Nothing was written" in refusal and deleted == "True"


def test_more_databases_can_be_asked_for_later(store_folder: Path) -> None:
    store = open_store(store_folder, small_options(databases=2))
    put(store, b"kept", kept=True)
    forget_store(store)
    store = open_store(store_folder, small_options(databases=5))
    assert store.write("set", 4, b"k", val(b"", kept=True), None, "always") is True
    figures = store.read("status")
    assert figures["records_by_database"] == figures["kept_records_by_database"] == [1, 0, 0, 0, 1]


# --- retries


@pytest.mark.parametrize("error", [lmdb.BadTxnError("mixed snapshots"), lmdb.MapResizedError("grown elsewhere")])
def test_a_read_that_lmdb_refused_is_tried_again(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, error: lmdb.Error
) -> None:
    store = open_store(store_folder, small_options())
    put(store, b"k")
    real, failures = dict(store._reads), [error, error]

    def fail_twice(*args: Any) -> Any:
        if failures:
            raise failures.pop()
        return real["get"](*args)

    monkeypatch.setattr(store, "_reads", {**real, "get": fail_twice})
    assert got(store, b"k") == b"v"
    assert failures == [] and store.gate.active == {}


def test_retries_are_bounded(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(store_folder, small_options())
    put(store, b"k")

    def fail(*args: Any) -> Any:
        raise lmdb.MapResizedError("again and again")

    with monkeypatch.context() as patch:
        patch.setattr(store, "_reads", {"get": fail})
        with pytest.raises(StorageError, match="attempts"):
            got(store, b"k")
        patch.setitem(store_module.WRITES, "set", fail)
        with pytest.raises(StorageError, match="attempts"):
            put(store, b"k")
    assert got(store, b"k") == b"v"


def test_permanent_lmdb_error_is_translated(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(store_folder, small_options())
    put(store, b"k")

    def fail(*args: Any) -> Any:
        error = lmdb.DiskError("bad sector")
        error.code = 5  # as lmdb sets it
        raise error

    monkeypatch.setitem(store_module.WRITES, "set", fail)
    with pytest.raises(StorageError, match="bad sector"):
        put(store, b"k")
    monkeypatch.undo()
    put(store, b"k", b"mended")
    assert got(store, b"k") == b"mended"


def test_exclusive_writes_within_exclusive_writes(store_folder: Path) -> None:
    store = open_store(store_folder, small_options())
    with store.exclusive(1) as write:
        assert write([("set", 0, b"a", val(b"1"), None, "always")]) == [True]
        with store.exclusive(1) as inner:
            assert inner([("set", 0, b"b", val(b"2"), None, "always")]) == [True]
        assert write([("delete", 0, b"a")]) == [True]
    assert (got(store, b"a"), got(store, b"b")) == (None, b"2")
    put(store, b"c")


def test_reader_overtaken_by_writers_does_not_report_damage(tmp_path: Path) -> None:
    store = Store(str(tmp_path / "overtaken"), small_options())
    put(store, b"k")
    environment, overtaken = store._opened(), [1, 2]
    begin = environment.begin

    class MixedSnapshot:
        def get(self, *_: object) -> None:
            raise lmdb.CorruptedError("Located page was wrong type")

        id, abort = (lambda _: 0), (lambda _: None)

    environment.begin = store.handle.begin = lambda: MixedSnapshot() if overtaken and overtaken.pop() else begin()
    assert got(store, b"k") == b"v" and not overtaken and store.counters.damaged == 0
    store.shutdown()
