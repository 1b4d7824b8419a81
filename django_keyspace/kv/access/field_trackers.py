"""Lets the receivers of a ``post_save`` that follows a commit ask django-model-utils' ``FieldTracker`` what the save has changed.

The tracker forgets that when ``save()`` returns. In the ORM, the signal has been sent by then.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv.access.announced_writes import AnnouncedWrite

_ABSENT: Final = object()


class TrackedAnnouncement:
    """Sends a write's signal while the trackers of its objects are as they were during the write. Create it at that time."""

    def __init__(self, write: AnnouncedWrite) -> None:
        self._write = write
        self._former_values = [
            (tracker, dict(tracker.saved_data))
            for arguments in write.arguments
            for tracker in _trackers_of(arguments["instance"])
        ]

    def announce(self, error: UnknownOutcome | None = None) -> None:
        """See :meth:`AnnouncedWrite.announce`."""
        with self._rewound():
            self._write.announce(error)

    async def aannounce(self, error: UnknownOutcome | None = None) -> None:
        """Async version of :meth:`announce`."""
        with self._rewound():
            await self._write.aannounce(error)

    @contextmanager
    def _rewound(self) -> Iterator[None]:
        states = [(tracker, former, tracker.saved_data) for tracker, former in self._former_values]
        for tracker, former, _ in states:
            tracker.saved_data = dict(former)
        try:
            yield
        finally:
            for tracker, former, latest in states:
                # A receiver may have saved or reloaded the object.
                newer = {
                    name: value for name, value in tracker.saved_data.items() if value != former.get(name, _ABSENT)
                }
                tracker.saved_data = latest | newer


def _trackers_of(obj: object) -> list[Any]:
    return [value for value in vars(obj).values() if hasattr(type(value), "set_saved_fields")]
