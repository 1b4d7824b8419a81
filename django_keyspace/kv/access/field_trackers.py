"""Keeps django-model-utils' ``FieldTracker`` true inside ``kv.atomic()``.

The tracker forgets what has changed when ``save()`` returns. But the receivers of ``post_save`` run only after the commit, and
after a rollback the object may be saved again. Both need the tracker as it was.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv.access.announced_writes import AnnouncedWrite

_ABSENT = sentinel("_ABSENT")

type TrackedValues = list[tuple[Any, dict[str, Any]]]
"""Trackers, each with the values that it compares its object with."""


def tracked_values(objs: Iterable[object]) -> TrackedValues:
    """Return a copy of what the trackers of some objects know now."""
    return [(tracker, dict(tracker.saved_data)) for obj in objs for tracker in _trackers_of(obj)]


def restore_trackers(former_values: TrackedValues) -> None:
    """Give trackers the values that :func:`tracked_values` has copied."""
    for tracker, former in former_values:
        tracker.saved_data = dict(former)


class TrackedAnnouncement:
    """Sends a write's signal while the trackers of its objects are as they were during the write. Create it at that time."""

    def __init__(self, write: AnnouncedWrite) -> None:
        self._write = write
        self._former_values = tracked_values(arguments["instance"] for arguments in write.arguments)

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
        restore_trackers(self._former_values)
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
