"""Makes Celery's jobs wait for the store during an outage, whereas views fail early.

A job that ends must store its result and send its successors. Celery gives up on that after a few seconds, and its own
settings for retries would apply to views too.
"""

import contextlib
import functools
import logging
import random
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.celery_writes import is_job_running
from django_keyspace.backend.sync_async.effects import Sleep
from django_keyspace.exceptions import LockTimeout, TransportError, UnknownOutcome
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steps

RECOVERABLE: Final = (TransportError, UnknownOutcome, LockTimeout)
"""The errors that may be retried. Retries have no limit, so a full store must not be among them."""

_FIRST_PAUSE_S: Final = 0.02
_PAUSE_S_MAX: Final = 2.0

_log = RateLimitedLog(logging.getLogger("django_keyspace.backend"), 30)
_waits: Final[ContextVar[bool | None]] = ContextVar("django_keyspace_waits_in_outages", default=None)
"""What :func:`waiting_in_outages` has chosen, or None outside it."""


@contextlib.contextmanager
def waiting_in_outages(should_wait: bool) -> Iterator[None]:
    """Choose whether the calls in the block wait for the store. Otherwise, only those of a running job do."""
    token = _waits.set(should_wait)
    try:
        yield
    finally:
        _waits.reset(token)


def outlasts_outages[**P, T](call: Callable[P, T]) -> Callable[P, T]:
    """Decorate a call to the store, so that a job repeats it until the store is back, or its time limit ends it."""

    @functools.wraps(call)
    def repeat(*args: P.args, **kwargs: P.kwargs) -> T:
        pauses_s = _pauses_s()
        while True:
            try:
                return call(*args, **kwargs)
            except RECOVERABLE as error:
                if not _should_wait():
                    raise
                _log_wait(error)
            time.sleep(next(pauses_s))

    return repeat


def send_outlasting_outages(call: Call) -> Steps[Any]:
    """Like :func:`outlasts_outages`, for an operation of the commit of a ``kv.atomic()`` block that sends jobs."""
    pauses_s = _pauses_s()
    while True:
        try:
            return (yield call)
        except (TransportError, LockTimeout) as error:  # after UnknownOutcome, the block could be applied twice
            if not _should_wait():
                raise
            _log_wait(error)
        yield Sleep(next(pauses_s))


def _pauses_s() -> Iterator[float]:
    longest_s = _FIRST_PAUSE_S
    while True:
        # Workers that lost the node together must not all return at the same moment.
        yield longest_s * random.uniform(0.5, 1)
        longest_s = min(2 * longest_s, _PAUSE_S_MAX)


def _log_wait(error: Exception) -> None:
    _log.log(logging.WARNING, (type(error),), f"A job of Celery waits for the store: {error}")


def _should_wait() -> bool:
    choice = _waits.get()
    return is_job_running() if choice is None else choice
