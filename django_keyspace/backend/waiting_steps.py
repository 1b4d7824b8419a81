"""Generator steps that wait, call the user's function or encode a value, with cleanup.

Steps (``operations/steps.py``) yield operations. Those of locks and of single flight yield three more things, so that they too
are written once for threads and for event loops:

- ``("pause", seconds)``: sleep;
- ``("make", default)``: the value of ``default``, which is called if it is callable, and awaited on a loop if need be;
- ``("encode", value)``: the value's stored form.

Every exception is raised at the ``yield``, not only those of operations: steps that hold something give it back when the
user's function fails, at Ctrl-C, and when their task is cancelled.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import random
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import CannotSerialize, InvalidArgument, KeyspaceError
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steppable
from django_keyspace.status_codes import Status, status_of_error

if TYPE_CHECKING:
    from django_keyspace.backend.interface import CacheCore

PAUSE: Final = "pause"
MAKE: Final = "make"
ENCODE: Final = "encode"
LEASE_S_DEFAULT: Final = 30.0
"""How long a lease lasts, for locks and single flight, if the caller does not say."""
_PAUSE_S_MIN: Final = 0.001
_PAUSE_S_MAX: Final = 0.1
_PAUSE_FACTOR: Final = 1.6


class Waiting(Steppable):
    """Runs steps that may also pause, compute or encode.

    Arguments:
        cache: the cache whose engine runs the operations.

    Outages always raise, whatever ``on_error`` says: a fallback answer must not acquire a lock.
    """

    _thrown = (BaseException,)

    def __init__(self, cache: CacheCore) -> None:
        self._cache = cache

    def _execute(self, call: Call) -> Any:
        kind = call[0]
        if kind == PAUSE:
            return time.sleep(call[1])
        if kind == MAKE:
            return call[1]() if callable(call[1]) else call[1]
        if kind == ENCODE:
            return self._cache._encode(call[1])
        try:
            return self._noted(self._cache._send_operation(*call))
        except KeyspaceError as error:
            self._cache._set_last_status(status_of_error(error))
            raise

    async def _aexecute(self, call: Call) -> Any:
        kind = call[0]
        if kind == PAUSE:
            return await apause(call[1])
        if kind == MAKE:
            made = call[1]() if callable(call[1]) else call[1]
            return await made if inspect.isawaitable(made) else made
        if kind == ENCODE:
            return await self._aencode(call[1])
        try:
            return self._noted(await self._cache._asend_operation(*call))
        except KeyspaceError as error:
            self._cache._set_last_status(status_of_error(error))
            raise

    def _noted(self, answer: Any) -> Any:
        """Set the cache's ``last_status`` from an answer, and return the answer."""
        verdict = answer[0] if isinstance(answer, list | tuple) and answer else answer
        self._cache._set_last_status(Status.FAILED if verdict is None or verdict is False else Status.SUCCESS)
        return answer

    async def _aencode(self, value: Any) -> Any:
        try:
            return self._cache._encode(value)
        except CannotSerialize as error:
            if not isinstance(error.__cause__, SynchronousOnlyOperation):
                raise
        # A lazy queryset asks the database while it is pickled, which a loop's thread must not do.
        return await sync_to_async(self._cache._encode)(value)


def pauses_s(total_s: float = math.inf) -> Iterator[float]:
    """Yield growing, randomized pauses until ``total_s`` has passed.

    The pauses are also added up, so that waiting ends while a test has frozen the clock.
    """
    longest_s, until_s = _PAUSE_S_MIN, time.monotonic() + total_s
    while (total_s := min(total_s, until_s - time.monotonic())) > 0:
        pause_s = min(longest_s * (0.5 + random.random() / 2), total_s)
        yield pause_s
        total_s -= pause_s
        longest_s = min(longest_s * _PAUSE_FACTOR, _PAUSE_S_MAX)


async def apause(pause_s: float) -> None:
    """Sleep without blocking the event loop."""
    if inspect.isbuiltin(time.monotonic):
        await asyncio.sleep(pause_s)
    else:  # a test has replaced the clock, so the loop's timers may never fire
        await asyncio.to_thread(time.sleep, pause_s)


def seconds(name: str, length: Any, least_s: float) -> float:
    """Validate a duration and return it in seconds.

    Arguments:
        name: of the argument, for the error.
        length: int, float or timedelta.
        least_s: anything shorter is refused.
    Raises:
        InvalidArgument: it is too short, infinite or of another type.
    """
    if isinstance(length, timedelta):
        length = length.total_seconds()
    if isinstance(length, bool) or not isinstance(length, int | float) or not math.isfinite(length) or length < least_s:
        raise InvalidArgument(
            f"{name} must be a finite number of seconds or a timedelta, at least {least_s:g} s, not {shown(length, 80)}. "
            "Nothing was changed."
        )
    return float(length)
