"""How the broker and the result backend write to a store."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final, TypeVar

from django_keyspace._platform.threads import call_uninterrupted
from django_keyspace.backend.aliases import alias_config
from django_keyspace.backend.batch import Atomic
from django_keyspace.exceptions import LockTimeout, TransportError, UnknownOutcome

_T = TypeVar("_T")

RECOVERABLE: Final = (TransportError, UnknownOutcome, LockTimeout)
"""The errors that Celery may retry. Some retries have no limit and no pause, so a full store must not be among them."""

EVICTABLE_RESULTS: Final = (
    "Celery's results go to CACHES[{alias!r}], which is evictable: clear() or a full store deletes results, and a chord "
    "that loses one never finishes."
)
EVICTABLE_RESULTS_REMEDY: Final = (
    "Set CELERY_CACHE_BACKEND to an alias whose BACKEND is django_keyspace.backend.DurableCache."
)


class DirectAtomic(Atomic):
    """An atomic block that takes one round trip.

    ``cache.atomic()`` downloads the records that a block depends on, to find unreadable ones. That would fetch the
    broker's reserve, a chord's group, or each job twice. This block ignores ``MAX_ENTRIES``, and accepts no tags.
    """

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> None:
        self._is_open = False
        if kind is None and self._is_needed():
            self._finish(self._cache._send_step(self._call()))


def guarded(alias: str, write: Callable[[], _T]) -> _T:
    """Run a write to an alias, out of reach of a worker's signal handlers.

    Celery waits for running jobs inside a handler. An interrupted write would hold a folder's writer lock all that time.
    """
    if _is_main_process_of_worker() and not alias_config(alias).is_remote:
        return call_uninterrupted(write)
    return write()


def _is_main_process_of_worker() -> bool:
    return "celery.apps.worker" in sys.modules and sys.modules["billiard"].current_process().name == "MainProcess"
