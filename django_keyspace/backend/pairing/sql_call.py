"""Calls SQL on a thread of its own, so that a cache call can stop waiting for it.

The caller's own connection would not do: the caller may be async, or inside a transaction that is rolled back.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from concurrent.futures import Future
from time import monotonic
from typing import Final

from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.pairing.sql_table import Lookup

_RETRY_S: Final = 5.0
_ABANDON_S: Final = 60.0
"""A call may hang, and a forked child lacks its thread."""

_log = RateLimitedLog(logging.getLogger("django_keyspace.backend"))


class SqlCall:
    """One call of a method of ``SqlTable``. It starts at once.

    Arguments:
        alias: the name to log if it fails.
        wait_s: for how long from now its callers wait for it.

    Attributes:
        error: why it has failed, if it has.
    """

    def __init__(self, method: Callable[[], Lookup], alias: str, wait_s: float) -> None:
        self.error: Exception | None = None
        self._alias = alias
        self._began_s = monotonic()
        self._deadline_s = self._began_s + wait_s
        self._future: Future[Lookup | None] = Future()
        self._future.set_running_or_notify_cancel()  # a task that stops waiting must not cancel it
        try:
            DaemonThread(target=self._run, args=(method,), name="keyspace-sql").start()
        except RuntimeError as error:  # the interpreter is ending, or there are too many threads
            self._fail(error)

    def _run(self, method: Callable[[], Lookup]) -> None:
        try:
            self._future.set_result(method())
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self.error = error
        self._future.set_result(None)
        message = f"SQL cannot confirm that the alias {self._alias!r} uses the site's own store: {error}"
        _log.log(logging.WARNING, (self._alias,), message)

    @property
    def result(self) -> Lookup | None:
        """What SQL has replied. None while the call runs, and after a failure."""
        return self._future.result() if self._future.done() else None

    @property
    def should_be_repeated(self) -> bool:
        """Whether it has brought no result, and enough time has passed to try again."""
        pause_s = _RETRY_S if self._future.done() else _ABANDON_S
        return self.result is None and monotonic() - self._began_s >= pause_s

    def wait(self) -> Lookup | None:
        """Return :attr:`result`, once the call has ended or its time is up."""
        with contextlib.suppress(TimeoutError):
            self._future.result(max(self._deadline_s - monotonic(), 0))
        return self.result

    async def await_result(self) -> Lookup | None:
        """Async version of :meth:`wait`."""
        left_s = self._deadline_s - monotonic()
        if left_s > 0 and not self._future.done():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(self._future), left_s)
        return self.result
