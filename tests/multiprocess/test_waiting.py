"""A writer that is stopped in mid-write blocks other processes only until their timeout."""

import os
import signal
import threading
from time import monotonic, sleep

import pytest

from django_keyspace.exceptions import LockTimeout
from django_keyspace.store.environment.locking import LockClosed, WriterLock


def _wait_until_stopped(actor) -> None:
    deadline = monotonic() + 20
    while os.waitid(os.P_PID, actor.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT | os.WNOHANG) is None:
        assert monotonic() < deadline
        sleep(0.01)
    assert actor.process.poll() is None, f"It has not stopped, but ended: {actor.errors}"


def test_stopped_writer_blocks_others_only_until_their_deadline(fleet, folder):
    stopped = fleet.start("storing.hold_lock", folder=folder)
    assert stopped.hear() == "ready"
    waiting = [fleet.start("storing.wait_for_lock", folder=folder, timeout_ms=400) for _ in range(3)]
    for actor in waiting:
        assert actor.hear() == "ready"
        actor.tell("read")  # opens the store
        assert actor.hear()[0] == "0"
    stopped.tell("go")
    _wait_until_stopped(stopped)

    for _ in range(2):  # the second time, the first wait is still pending
        for actor in waiting:
            actor.tell("write")
        for actor in waiting:
            outcome, seconds = actor.hear()
            assert outcome == "LockTimeout"
            assert seconds > 0.35
    for actor in waiting:
        actor.tell("read")
        assert actor.hear()[0] == "0"
    newcomer = fleet.start("storing.wait_for_lock", folder=folder, timeout_ms=400)
    assert newcomer.hear() == "ready"
    newcomer.tell("write")
    assert newcomer.hear()[0] == "LockTimeout"

    stopped.signal(signal.SIGCONT)
    assert stopped.result() == 1
    for number, actor in enumerate((*waiting, newcomer), start=2):
        actor.tell("write")
        outcome, _ = actor.hear()
        assert outcome == str(number)
        actor.tell("end")
        actor.end()


@pytest.fixture
def locks(tmp_path):
    """Two locks of one file, as two processes have them."""
    mine, theirs = WriterLock(str(tmp_path / "lock")), WriterLock(str(tmp_path / "lock"))
    yield mine, theirs
    mine.close()
    theirs.close()


def test_caller_that_timed_out_does_not_delay_the_next(locks):
    mine, theirs = locks
    for _ in range(200):
        held, given_up = threading.Event(), threading.Event()

        def hold(held: threading.Event = held, given_up: threading.Event = given_up) -> None:
            theirs.acquire(5)
            held.set()
            given_up.wait(5)
            theirs.release()

        holder = threading.Thread(target=hold)
        holder.start()
        assert held.wait(5)
        with pytest.raises(LockTimeout):
            mine.acquire(0)
        given_up.set()
        mine.acquire(5)
        holder.join()
        with pytest.raises(LockTimeout):  # it is held
            theirs.acquire(0)
        mine.release()


def test_closing_the_lock_wakes_waiters_and_breaks_no_other_file(tmp_path, locks):
    mine, theirs = locks
    theirs.acquire(5)
    with pytest.raises(LockTimeout):
        mine.acquire(0)
    mine.close()
    another = WriterLock(str(tmp_path / "another"))  # gets the descriptor
    beside = WriterLock(str(tmp_path / "another"))
    another.acquire(5)
    theirs.release()
    theirs.acquire(5)
    theirs.release()
    with pytest.raises(LockTimeout):
        beside.acquire(0.1)
    with pytest.raises(LockClosed):
        mine.acquire(5)
    another.release()
    another.close()
    beside.close()


def test_signal_while_waiting_leaves_no_lock_behind(locks):
    mine, theirs = locks
    theirs.acquire(5)

    def interrupt(number: int, frame: object) -> None:
        raise RuntimeError("a time limit")

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        with pytest.raises(RuntimeError, match="a time limit"):
            mine.acquire(20)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    theirs.release()
    theirs.acquire(0)
    theirs.release()
    mine.acquire(5)
    mine.release()
