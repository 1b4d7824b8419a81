"""The state of an object's record. Pickled objects refer to this module."""

from typing import Any

from django_keyspace.store.records.record import unpack_header

type Data = dict[str, Any]
"""Stored values by name."""
type Found = tuple[bytes, bytes]
"""An object's key in its ordered form, and its record."""


class ModelState:
    """The state of an object's record: ``obj._state``.

    Attributes:
        adding: whether it has no record yet.
        db: the alias that it was read from or written to.
        record: the record as it was then, header and payload.
        fields_cache: unused here, but Django's fields expect it.
    """

    __slots__ = ("adding", "db", "fields_cache", "record")

    def __init__(self) -> None:
        self.adding = True
        self.db: str | None = None
        self.record: bytes = b""
        self.fields_cache: dict[str, Any] = {}

    @property
    def fetch_mode(self) -> Any:
        """Django's mode of loading deferred fields, which is always one object at a time."""
        from django.db.models import FETCH_ONE

        return FETCH_ONE

    @fetch_mode.setter
    def fetch_mode(self, mode: object) -> None:
        """Ignore the mode that Django passes on when it follows a ``GenericForeignKey``."""

    @property
    def revision(self) -> int:
        """The record's revision; 0 without one."""
        return int(unpack_header(self.record)[3]) if self.record else 0

    @property
    def deadline_ms(self) -> int:
        """The record's deadline in milliseconds since the epoch; 0 for none."""
        return int(unpack_header(self.record)[4]) if self.record else 0
