"""Exceptions and calls that come in the middle of a call, at every line of it.

A signal handler runs between any two steps of Python: it may raise (Ctrl-C, a time limit), or use the cache, as destructors and
logging filters do. Here a trace function does both at the n-th line of the store, for each n.
"""

import fcntl
import itertools
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from django_keyspace.exceptions import LockTimeout, MissingKey
from django_keyspace.store import Store
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.files import checkpoint_file
from django_keyspace.store.stores.standalone import _NOT_DONE
from tests.store.helpers import got, put, small_options, val
from tests.support.waiting import await_condition

PACKAGE = str(Path(sys.modules["django_keyspace"].__file__).parent)


class TimeLimit(BaseException):
    """As Celery's soft time limit, or KeyboardInterrupt."""


class AtLine:
    """Does something when the current thread comes to its n-th line within the package, and counts the lines."""

    def __init__(self, number: int, do: Callable[[], object]) -> None:
        self.lines = 0
        self.place = ""
        self._number = number
        self._do = do

    def __enter__(self) -> AtLine:
        self._before = sys.gettrace()  # that of a measurement of coverage
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._before)

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        if event == "line":
            self.lines += 1
            if self.lines == self._number:
                self.place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
                sys.settrace(self._before)
                self._do()
        return self._trace


@pytest.fixture(params=["none", pytest.param("interval", marks=pytest.mark.slow)])
def store(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Store]:
    store = Store(str(tmp_path / "store"), small_options(lock_wait_ms=300, durability=request.param))
    store._maintenance.start = lambda: setattr(store._maintenance, "is_running", True)  # which the fast path needs
    put(store, b"old", b"value")
    yield store
    store.shutdown()


def is_free(store: Store) -> bool:
    """Whether another process could write: the lock file is free, and LMDB has no writer."""
    other = os.open(store.folder.file("keyspace.lock"), os.O_RDWR)
    try:
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    finally:
        os.close(other)
    return True


def write_in_another_thread(store: Store) -> list[BaseException]:
    errors: list[BaseException] = []

    def work() -> None:
        try:
            put(store, b"from another thread", b"x")
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join(20)
    assert not thread.is_alive()
    return errors


def exclusively(store: Store) -> Any:
    """Write as a script that has lost many conflicts."""
    exclusive = store.exclusive(1)
    try:
        with exclusive as write_many:
            return write_many([("incr", 0, b"n", 1, 0, None, 0)])
    except BaseException:
        exclusive.release()
        raise


CALLS: dict[str, Callable[[Store], Any]] = {
    "write": lambda store: store.write("incr", 0, b"n", 1, 0, None, 0),
    "read": lambda store: store.read("get", 0, b"old"),
    "listing": lambda store: store.read_transaction("list", lambda txn, environment: 1),
    "block": lambda store: store.write("atomic", [], [("set", 0, b"a", val(b"1"), None, "always")]),
    "mark clean": lambda store: store.mark_clean(),
    "script": exclusively,
    "first read": lambda store: (store._close(), got(store, b"old")),
    "first write": lambda store: (store._close(), store.write("set", 0, b"a", val(b"1"), None, "always")),
    "first pin": lambda store: (store._opened().readers.release_slot(), put(store, b"a", kept=True)),
    "durable write": lambda store: (put(store, b"a", kept=True), store.protect_commits()),
    "shutdown": lambda store: store.shutdown(),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.exhaustive
def test_an_exception_at_any_line_leaves_nothing_behind(store: Store, name: str) -> None:
    call = CALLS[name]
    number = 0
    kept = []  # a kept exception keeps its frames and their references alive
    blocked_signals = signal.pthread_sigmask(signal.SIG_BLOCK, ())

    def interrupt() -> None:
        raise TimeLimit

    while True:
        number += 1
        with AtLine(number, interrupt) as line:
            try:
                call(store)
            except TimeLimit as error:
                kept.append(error)
        if not line.place:
            break
        assert signal.pthread_sigmask(signal.SIG_SETMASK, blocked_signals) == blocked_signals, line.place
        await_condition(lambda: is_free(store))  # a thread may be opening it
        assert write_in_another_thread(store) == [], line.place
        assert got(store, b"old") == b"value"
        put(store, b"afterwards", b"x")
        assert store.gate.shut(1) == {}, line.place
        store.gate.open()
        assert all(row.endswith(" -") for row in store.reader_table()[0].splitlines()[1:]), line.place
    assert number > 5


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.exhaustive
def test_reentrant_call_at_any_line_completes_both_calls(store: Store, name: str) -> None:
    call = CALLS[name]
    number = 0
    answers: list[Any] = []

    def use_the_store() -> None:
        answers.append(store.write("incr", 0, b"n", 10, 0, None, 0))
        answers.append(got(store, b"old"))
        put(store, b"inner", b"%d" % number)
        answers.append(got(store, b"inner"))

    while True:
        number += 1
        put(store, b"inner", b"")
        before = store.write("incr", 0, b"n", 1, 0, None, 0)
        answers.clear()
        with AtLine(number, use_the_store) as line:
            answer = call(store)
        if not line.place:
            break
        after = store.write("incr", 0, b"n", 1, 0, None, 0) - 1
        assert answers[1:] == [b"value", b"%d" % number], line.place
        if name in ("write", "script"):
            assert after == before + 11, line.place
            outer = answer[0] if name == "script" else answer
            assert {answers[0], outer} in ({before + 10, before + 11}, {before + 1, before + 11}), line.place
        else:
            assert after == answers[0] == before + 10, line.place
        await_condition(lambda: is_free(store))  # a thread may be opening it
        assert write_in_another_thread(store) == [], line.place
        assert store.gate.active == {}, line.place
    assert number > 5


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["write", "read", "mark clean", "first pin", pytest.param("checkpoint", marks=pytest.mark.exhaustive)]
)
def test_a_time_limit_that_is_an_os_error_passes_through_at_any_line(
    store: Store, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The same lines run however busy the machine is.
    monkeypatch.setattr("django_keyspace.store.stores.standalone.SLOW_S", 3600)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(checkpoint_file, "sync_data", lambda _: None)
    monkeypatch.setattr(Environment, "sync", lambda _: None)

    def time_limit(number: int, frame: FrameType | None) -> None:
        raise TimeoutError

    def prepare() -> None:
        put(store, b"kept", kept=True)
        if name == "checkpoint":
            store.mark_clean()
        store._next_refresh_ms = store._next_file_check_ms = 0  # forces a read to check the folder

    before, swallowed = signal.signal(signal.SIGUSR1, time_limit), []
    try:
        for number in itertools.count(1):
            prepare()
            with AtLine(number, lambda: signal.raise_signal(signal.SIGUSR1)) as line:
                try:
                    CALLS.get(name, CALLS["write"])(store)
                except Exception as error:
                    if type(error) is TimeoutError:
                        continue
            if not line.place:
                break
            swallowed.append(line.place)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert number > 5 and not swallowed, "\n".join(sorted(set(swallowed)))


def test_reentrant_writes_are_applied_first(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nested writes, as from a signal handler or a destructor, and their results."""
    admit, told = store._admission.admit, []

    def interrupted(context: Any, calls: Any) -> Any:
        if not told:
            told.append(None)  # so that the inner writes are not interrupted in their turn
            told.append(store.write("set", 0, b"inner", val(b"1"), None, "always"))
            told.append(store.write("delete", 0, b"missing"))
            with pytest.raises(MissingKey):
                store.write("incr", 0, b"missing", 1, None, None, 0)
            told.append(got(store, b"inner"))
        return admit(context, calls)

    put(store, b"before")
    monkeypatch.setattr(store, "_write_one", lambda *_: _NOT_DONE)
    monkeypatch.setattr(store._admission, "admit", interrupted)
    put(store, b"outer")
    assert told == [None, True, False, b"1"]
    assert (got(store, b"outer"), got(store, b"before")) == (b"v", b"v")


def test_a_write_that_is_always_interrupted_ends(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    admit, refused = store._admission.admit, []

    def interrupted(context: Any, calls: Any) -> Any:
        if calls[0][2] == b"outer":
            try:
                store.write("set", 0, b"inner", val(b"1"), None, "always")
            except LockTimeout as error:
                refused.append(error)
        return admit(context, calls)

    put(store, b"before")
    monkeypatch.setattr(store, "_write_one", lambda *_: _NOT_DONE)
    monkeypatch.setattr(store._admission, "admit", interrupted)
    put(store, b"outer")
    assert "already restarted" in str(refused[0])
    assert (got(store, b"outer"), got(store, b"inner")) == (b"v", b"1")
