"""Decides what a failed call means for its caller: an error or a miss, and what has to be repaired later."""

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.config.options import Config
from django_keyspace.backend.outages.fallbacks import MISS_ANSWERS
from django_keyspace.exceptions import OUTAGES, KeyspaceError
from django_keyspace.operations import Call

logger = logging.getLogger("django_keyspace.backend")

LOG_INTERVAL_S: Final = 30.0


def already_logged(error: KeyspaceError) -> KeyspaceError:
    """Mark an error whose cause has been logged, so that :class:`OutagePolicy` only counts it. Returns the error."""
    error._is_logged = True
    return error


class OutagePolicy:
    """Applies an alias's ``on_error`` option. It logs each kind of error that it hides at most every thirty seconds.

    Arguments:
        config: the alias's settings.
        remember: schedules the invalidation of what a failed call would have changed.

    Attributes:
        counts: the number of hidden errors, by code.
    """

    def __init__(self, config: Config, remember: Callable[[Call, KeyspaceError], None]) -> None:
        self._config = config
        self._remember = remember
        self.counts: dict[str, int] = {}
        self._counters: defaultdict[str, count[int]] = defaultdict(partial(count, 1))
        self._log = RateLimitedLog(logger, LOG_INTERVAL_S)

    def is_miss(self, error: KeyspaceError) -> bool:
        """Return whether callers carry on after this error: it is an outage, and the alias has ``on_error="miss"``."""
        return self._config.on_error == "miss" and isinstance(error, OUTAGES)

    def answer(self, call: Call, error: KeyspaceError) -> Any:
        """Return the fallback result of a failed call, or raise its error."""
        name, arguments = call[0], call[1:]
        # An invalidation of tags is repeated later even if its error is raised.
        if self.is_miss(error) or (name == "invalidate" and isinstance(error, OUTAGES)):
            self._remember(call, error)
        if name not in MISS_ANSWERS:
            raise error
        self.tolerate(error)
        return MISS_ANSWERS[name](arguments, error)

    def tolerate(self, error: KeyspaceError, *, outdated_key: bytes | None = None) -> None:
        """Raise an error unless it counts as a miss. ``outdated_key`` is a key whose new value could not be stored."""
        if not self.is_miss(error):
            raise error
        self._count_and_log("answers as if the store were empty", error)
        if outdated_key is not None and self._config.evictable:
            self._remember(("delete", self._config.database, outdated_key), error)

    def note_failed_release(self, error: KeyspaceError) -> None:
        """Log that a lease could not be released. Raising this error would hide the caller's own error or result."""
        self._count_and_log("could not release a lock, and will try again", error)

    def _count_and_log(self, consequence: str, error: KeyspaceError) -> None:
        number = self.counts[error.code] = next(self._counters[error.code])
        if not error._is_logged:
            message = f"{self._config.location} {consequence} ({error.code}, {number} so far): {error}"
            self._log.log(logging.ERROR, (error.code,), message)
