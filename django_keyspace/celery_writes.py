"""How the broker and the result backend write to a store."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final, TypeVar

from django_keyspace._platform.threads import call_uninterrupted
from django_keyspace.backend.aliases import alias_config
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


def guarded(alias: str, write: Callable[[], _T]) -> _T:
    """Run a write to an alias, out of reach of a worker's signal handlers.

    Celery waits for running jobs inside a handler. An interrupted write would hold a folder's writer lock all that time.
    """
    if _is_main_process_of_worker() and not alias_config(alias).is_remote:
        return call_uninterrupted(write)
    return write()


def _is_main_process_of_worker() -> bool:
    return "celery.apps.worker" in sys.modules and sys.modules["billiard"].current_process().name == "MainProcess"
