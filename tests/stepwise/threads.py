"""Threads for scripts that run in lockstep with the virtual event loop: while one runs, all else waits."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future
from queue import Empty, SimpleQueue
from typing import Any

from tests.stepwise.loop import Loop
from tests.support.waiting import WAIT_S

WORK_S = 0.005
"""How long a thread works between two waits. A handover fits into that time, as it does while a thread reads a cold file."""


class ProcessEnded(BaseException):
    """Unwinds a thread whose process is gone."""


class LockstepFuture(Future[Any]):
    """A future whose timeout runs in virtual time, and for which only a script's thread may wait."""

    def result(self, timeout: float | None = None) -> Any:
        wait_in_lockstep([self], timeout, FIRST_COMPLETED)
        return super().result(0)


def wait_in_lockstep(futures: Sequence[Future[Any]], timeout_s: float | None, return_when: str) -> None:
    """Stands in for ``concurrent.futures.wait``."""
    if return_when != FIRST_COMPLETED:
        raise NotImplementedError(return_when)
    if any(future.done() for future in futures):
        return
    thread = threading.current_thread()
    assert isinstance(thread, _Thread), "The event loop waits for a future that is not done: the node freezes."
    thread.wait_for(futures, timeout_s)


class _Thread(threading.Thread):
    def __init__(self, loop: Loop, work: Callable[[], Any], before_turn: Callable[[], None]) -> None:
        super().__init__(name="lockstep", daemon=True)
        self.outcome: Future[Any] = Future()
        self._loop = loop
        self._work = work
        self._before_turn = before_turn
        self._turns: SimpleQueue[None] = SimpleQueue()
        self._pauses: SimpleQueue[Callable[[], object]] = SimpleQueue()  # what the loop does when its turn comes

    def run(self) -> None:
        try:
            result = self._work()
        except ProcessEnded:
            self._pauses.put(self.join)
        except BaseException as error:
            self._pauses.put(lambda error=error: self._raise(error))
        else:
            self._pauses.put(lambda: self._finish(result))

    def _raise(self, error: BaseException) -> None:
        self.join()
        raise error

    def _finish(self, result: Any) -> None:
        self.join()
        self.outcome.set_result(result)

    def take_turn(self) -> None:
        """Let the thread run until it waits or ends."""
        self._before_turn()
        if self.ident is None:
            self.start()
        else:
            self._turns.put(None)
        try:
            continuation = self._pauses.get(timeout=WAIT_S)
        except Empty:
            raise RuntimeError("A script's thread waits in real time. Replace that wait in simulated_parts.") from None
        continuation()

    def wait_for(self, futures: Sequence[Future[Any]], timeout_s: float | None) -> None:
        """Let the loop run until one of the futures is done, or the time is up."""
        is_waiting = True

        def wake() -> None:
            if is_waiting:
                self.take_turn()

        if self._loop.dead:
            raise ProcessEnded
        if timeout_s is not None:
            self._loop.call_later(timeout_s, wake)
        for future in futures:
            future.add_done_callback(lambda _: self._loop.call_later(WORK_S, wake))
        self._pauses.put(lambda: None)
        self._turns.get()
        is_waiting = False
        if self._loop.dead:
            raise ProcessEnded


class LockstepThreads:
    """See :class:`~django_keyspace.scripting.threads.ScriptThreads`.

    Attributes:
        before_turns: functions of which one runs on the loop before each of the next turns of a thread.
    """

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._threads: list[_Thread] = []
        self.before_turns: list[Callable[[], None]] = []

    @property
    def is_idle(self) -> bool:
        return all(thread.outcome.done() for thread in self._threads)

    def submit(self, work: Callable[[], Any]) -> Future[Any]:
        thread = _Thread(self._loop, work, self._before_turn)
        self._threads.append(thread)
        self._loop.call_later(WORK_S, thread.take_turn)
        return thread.outcome

    def _before_turn(self) -> None:
        if self.before_turns and not self._loop.dead:
            self.before_turns.pop(0)()

    def unwind(self) -> None:
        """End the threads, once their loop is closed."""
        for thread in self._threads:
            if thread.is_alive():
                thread.take_turn()
