"""Logs recurring messages at most once per interval."""

import logging
from time import monotonic
from typing import Final

INTERVAL_S: Final = 60.0
_KINDS_MAX: Final = 1_000


class RateLimitedLog:
    """Logs each kind of message at most once per interval, with the number of suppressed repetitions.

    The class has no lock, because a log handler may use the cache, which may log here again.

    Arguments:
        logger: where the messages go.
        interval_s: how long further messages of a kind are suppressed.
    """

    def __init__(self, logger: logging.Logger, interval_s: float = INTERVAL_S) -> None:
        self._logger = logger
        self._interval_s = interval_s
        # For each kind: when it was last logged, and how many repetitions were suppressed since.
        self._history: dict[tuple[object, ...], tuple[float, int]] = {}

    def log(self, level: int, kind: tuple[object, ...], message: str) -> None:
        """Log a message, unless one of its kind was logged a short time ago.

        Arguments:
            level: a level of ``logging``.
            kind: messages with an equal kind count as repetitions.
            message: the text.
        """
        now_s = monotonic()
        last_logged_s, suppressed_count = self._history.get(kind, (float("-inf"), 0))
        if now_s - last_logged_s < self._interval_s:
            self._history[kind] = last_logged_s, suppressed_count + 1
            return
        # Bound the memory. At worst, some messages are logged again early, and their counts are lost.
        if len(self._history) >= _KINDS_MAX:
            self._history.clear()
        self._history[kind] = now_s, 0
        self._logger.log(
            level, "%s%s", message, f" ({suppressed_count} more times meanwhile)" if suppressed_count else ""
        )

    def forget(self, *beginning: object) -> None:
        """Stop suppressing the kinds that start with these items."""
        for kind in [kind for kind in self._history if kind[: len(beginning)] == beginning]:
            del self._history[kind]
