"""Logs what happens again and again at most once per interval."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

INTERVAL_S: Final = 60.0
_REMEMBERED_MAX: Final = 1_000


class RateLimitedLog:
    """Logs each kind of message at most once per interval, and how often it was left out.

    It has no lock, since a handler of the log may use what logs here.

    Arguments:
        logger: where the messages go.
        interval_s: how long a message of the same kind is left out.
    """

    def __init__(self, logger: logging.Logger, interval_s: float = INTERVAL_S) -> None:
        self._logger = logger
        self._interval_s = interval_s
        self._said: dict[tuple[object, ...], tuple[float, int]] = {}

    def say(self, level: int, kind: tuple[object, ...], message: str) -> None:
        """Log a message, unless one of its kind was logged a short time ago.

        Arguments:
            level: of ``logging``.
            kind: what makes two messages the same.
            message: the text.
        """
        now_s = monotonic()
        said_s, hidden = self._said.get(kind, (float("-inf"), 0))
        if now_s - said_s < self._interval_s:
            self._said[kind] = said_s, hidden + 1
            return
        if len(self._said) >= _REMEMBERED_MAX:
            self._said.clear()
        self._said[kind] = now_s, 0
        self._logger.log(level, "%s%s", message, f" ({hidden} more times meanwhile)" if hidden else "")

    def forget(self, *beginning: object) -> None:
        """Log the next message whose kind begins so, however soon it comes."""
        for kind in [kind for kind in self._said if kind[: len(beginning)] == beginning]:
            del self._said[kind]
