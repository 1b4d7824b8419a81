"""Runs the steps of locks and single flight, which wait and must clean up.

Every exception is raised at the ``yield``, not only those of operations. So steps release their lease when the user's function
fails, at Ctrl-C, and when their task is cancelled.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.sync_async.effects import EffectRunner
from django_keyspace.exceptions import InvalidArgument, KeyspaceError
from django_keyspace.operations.status_codes import Status, status_of_error

if TYPE_CHECKING:
    from django_keyspace.backend.methods.cache_core import CacheCore

LEASE_S_DEFAULT: Final = 30.0
"""How long a lease lasts, for locks and single flight, if the caller does not say."""
_PAUSE_S_MIN: Final = 0.001
_PAUSE_S_MAX: Final = 0.1
_PAUSE_FACTOR: Final = 1.6


class Waiting(EffectRunner):
    """Runs steps with effects, and sets the cache's ``last_status``.

    Arguments:
        cache: the cache whose engine runs the operations.

    Outages always raise, whatever ``on_error`` says: a fallback answer must not acquire a lock.
    """

    _thrown = (BaseException,)

    def __init__(self, cache: CacheCore) -> None:
        self._cache = cache

    def _send_operation(self, *call: Any) -> Any:
        try:
            return self._noted(self._cache._send_operation(*call))
        except KeyspaceError as error:
            self._cache._set_last_status(status_of_error(error))
            raise

    async def _asend_operation(self, *call: Any) -> Any:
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


def pauses_s(total_s: float = math.inf) -> Iterator[float]:
    """Yield growing, randomized pauses until ``total_s`` has passed.

    The pauses are also added up, so that waiting ends while a test has frozen the clock.
    """
    longest_s = _PAUSE_S_MIN
    until_s = time.monotonic() + total_s
    while (total_s := min(total_s, until_s - time.monotonic())) > 0:
        pause_s = min(longest_s * (0.5 + random.random() / 2), total_s)
        yield pause_s
        total_s -= pause_s
        longest_s = min(longest_s * _PAUSE_FACTOR, _PAUSE_S_MAX)


def seconds(name: str, length: Any, least_s: float) -> float:
    """Validate a duration and return it in seconds.

    Arguments:
        name: the argument's name, for the error message.
        length: int, float or timedelta.
        least_s: anything shorter is refused.
    Raises:
        InvalidArgument: it is too short, infinite or of another type.
    """
    if isinstance(length, timedelta):
        length = length.total_seconds()
    is_number = isinstance(length, int | float) and not isinstance(length, bool)
    if not is_number or not math.isfinite(length) or length < least_s:
        raise InvalidArgument(
            f"{name} must be a finite number of seconds or a timedelta, at least {least_s:g} s, not {shown(length, 80)}. "
            "Nothing was changed."
        )
    return float(length)
