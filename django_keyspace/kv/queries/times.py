"""Times of day that have a zone.

Python cannot compare such a time with one that has no zone, and a database's column has only the latter. So queries leave the
zone out. A column value still remembers it, so that ``values()`` and ``F()`` give what was stored.
"""

import datetime
from typing import Any


class _ZonelessTime(datetime.time):
    """Compares, hashes and sorts as a time without a zone. ``original`` is the same time with its zone."""

    original: datetime.time

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return without_zone, (self.original,)  # the inherited method would lose the attribute


def without_zone(value: Any) -> Any:
    """Return the column value of a time of day. Any other value is returned as it is."""
    if not isinstance(value, datetime.time) or value.tzinfo is None:
        return value
    zoneless = _ZonelessTime(value.hour, value.minute, value.second, value.microsecond)
    zoneless.original = value
    return zoneless


def has_zone(value: object) -> bool:
    """Return True for the column value of a time that has a zone."""
    return type(value) is _ZonelessTime


def with_zone(value: Any) -> Any:
    """Undo :func:`without_zone`."""
    return value.original if has_zone(value) else value


def plain_time(value: Any) -> Any:
    """Turn the result of :func:`without_zone` into an ordinary time that has no zone."""
    return value.original.replace(tzinfo=None) if has_zone(value) else value
