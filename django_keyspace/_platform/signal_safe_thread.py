"""Runs work on a thread of its own, so that no signal handler can interrupt it.

Python runs signal handlers only in the main thread. If a handler raises, the other thread still finishes the work. If a
handler calls the cache, it waits for the same work. Log records are deferred until the work is done, because a logging filter
may call the cache too.
"""

import logging
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from django_keyspace._platform.threads import DaemonThread

_PAUSE_S_MAX: Final = 0.005
_thread_state = threading.local()


def run_in_thread[T](work: Callable[[], T]) -> T:
    """Run a function in a new thread and wait for it.

    Arguments:
        work: must be safe to repeat and to run concurrently, because an interrupted caller may call again.
    Returns:
        The function's result. Its exception is re-raised here.
    """
    # The thread appends one pair when it is done: (result, None) or (None, exception).
    outcomes: list[tuple[Any, BaseException | None]] = []

    def run() -> None:
        """Call ``work``, emit its deferred log records, and append its result or exception to ``outcomes``."""
        deferred_records: list[logging.LogRecord] = []
        # While this thread-local attribute exists, a logging filter puts the store's records into the list.
        _thread_state.kept = deferred_records
        try:
            outcome: tuple[Any, BaseException | None] = work(), None
        except BaseException as error:
            outcome = None, error
        del _thread_state.kept
        try:
            for record in deferred_records:
                logging.getLogger(record.name).handle(record)
        finally:
            # The caller waits for this, so it must happen even if a log handler raises.
            outcomes.append(outcome)

    try:
        DaemonThread(target=run, name="keyspace-opening").start()
    except RuntimeError as error:
        # Python's message begins like this if it cannot start a thread.
        if not str(error).startswith("can't "):
            raise
        run()  # the interpreter is ending, or there are too many threads
    pause_s = 0.0001
    while not outcomes:
        # Poll instead of using an Event, whose lock could be held when a signal handler reenters this function.
        time.sleep(pause_s)
        pause_s = min(pause_s * 1.5, _PAUSE_S_MAX)
    result, failure = outcomes[0]
    if failure is not None:
        raise failure
    return result  # type: ignore[no-any-return]


def _defer_record(record: logging.LogRecord) -> bool:
    """Defer a log record if its thread was started by :func:`run_in_thread`."""
    kept = getattr(_thread_state, "kept", None)
    if kept is None:
        return True
    kept.append(record)
    return False


logging.getLogger("django_keyspace.store").addFilter(_defer_record)
