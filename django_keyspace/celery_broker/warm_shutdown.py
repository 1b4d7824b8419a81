"""Ends a worker's event loop without repeating the jobs that have just started.

At a warm shutdown, Celery forgets each job whose start it has not read from its pool. Such a job runs to its end, is
never acknowledged, and returns to its queue. While the transport waits for the store, these notices lie unread.
"""

from collections.abc import Generator
from multiprocessing.connection import wait
from typing import Any, Final

from celery.exceptions import WorkerShutdown
from celery.worker import state

from django_keyspace._platform import steady_s

_QUIET_S: Final = 0.1
"""How long a process of the pool may take to report a job that it has just received."""
_READING_S_MAX: Final = 1.0
"""Ends the reading if a site has added a descriptor to the loop that never falls silent."""


def stop_if_asked(loop: Any) -> None:
    """Raise Celery's exception if the worker should shut down. Before a warm shutdown, read the notices of its pool.

    Leaving this to the loop's next iteration would not do, since that also writes further jobs to the pool.
    """
    try:
        state.maybe_shutdown()
    except WorkerShutdown:
        if len(state.reserved_requests) > len(state.active_requests):  # some jobs are not known to have started
            _read_until_quiet(loop)
        raise


def _read_until_quiet(loop: Any) -> None:
    """Run the loop's callbacks for readable descriptors, and no others, until none has had data for a moment."""
    deadline_s = steady_s() + _READING_S_MAX
    while steady_s() < deadline_s:
        descriptors = wait(list(loop.readers), _QUIET_S)
        if not descriptors:
            return
        for descriptor in descriptors:
            if descriptor not in loop.readers:  # an earlier callback has removed it
                continue
            callback, arguments = loop.readers[descriptor]
            if isinstance(callback, Generator):  # it continues to read a long message
                next(callback, None)
            else:
                callback(*arguments)
