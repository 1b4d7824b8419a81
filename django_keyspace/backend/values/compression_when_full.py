"""Tells a client whether a node is nearly full, so that compressing values pays."""

from __future__ import annotations

import contextlib
from time import monotonic
from typing import TYPE_CHECKING, Final

from django_keyspace._platform.threads import DaemonThread
from django_keyspace.exceptions import KeyspaceError

if TYPE_CHECKING:
    from django_keyspace.client.embedded import Engine

_REFRESH_INTERVAL_S: Final = 5.0
_SOON_S: Final = 0.5
"""The interval while a store that has room is being filled."""
_GROWING: Final = 100
"""A store is being filled if it has grown by 1/_GROWING of ``max_bytes`` since the last request."""
_FILLING: Final = 8
"""Compression starts at 1/_FILLING of ``max_bytes``."""


class Fullness:
    """Caches for a few seconds whether a node's store is nearly full.

    Arguments:
        engine: the location's engine.

    Calling it never waits: the node is asked on a thread, and the store counts as having room until it replies.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._is_filling = False
        self._next_refresh_s = 0.0
        self._used_bytes = float("-inf")

    def __call__(self) -> bool:
        now_s = monotonic()
        if now_s >= self._next_refresh_s:
            self._next_refresh_s = now_s + _REFRESH_INTERVAL_S
            with contextlib.suppress(RuntimeError):  # no more threads, or the process is ending
                DaemonThread(target=self.refresh, name="keyspace-fullness").start()
        return self._is_filling

    def refresh(self) -> None:
        """Ask the node now. An outage changes nothing."""
        with contextlib.suppress(KeyspaceError):
            status = self._engine.execute("status")
            used_bytes = status["used_bytes"]
            max_bytes = status["max_bytes"]
            self._is_filling = _FILLING * used_bytes > max_bytes
            # A store that is growing quickly may soon need compression, so ask again sooner.
            if not self._is_filling and _GROWING * (used_bytes - self._used_bytes) > max_bytes:
                self._next_refresh_s = monotonic() + _SOON_S
            self._used_bytes = used_bytes
