"""Carries what ``get_or_set`` knows from its ``get`` to its ``add``, and from there to its result.

``get_or_set`` has to call those public methods, because subclasses override them and monitoring tools wrap them. So they can have
no further argument or result. Two objects take that place:

- A :class:`Miss` is the ``default`` of ``get``. It learns which record is in the way, so that ``add`` replaces it in one write.
- A :class:`Refill` surrounds ``add``. It learns what the key has afterwards, so that nothing has to be read again.
"""

from contextvars import ContextVar
from typing import Final, Self

from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, TYPE_AT, Flag

_current: Final[ContextVar[Refill | None]] = ContextVar("django_keyspace_refill", default=None)


class Miss:
    """The ``default`` that ``get_or_set`` passes to ``get``. Fast path: it has no ``__init__``, since each hit creates one too.

    Attributes:
        record: the record that ``get`` has found unreadable, usually because one of its tags was invalidated; otherwise None.
        stored_key: the key of that record.
    """

    record: bytes | None = None
    stored_key = b""


class Refill:
    """A block in which ``get_or_set`` calls ``add``.

    Arguments:
        alias_state: stands for the alias. A subclass's ``add`` may also write to other aliases.
        miss: the result of ``get``.

    Attributes:
        records: by stored key, the record that ``add`` has stored, or that of a rival who was first.
    """

    def __init__(self, alias_state: object, miss: Miss) -> None:
        self.alias_state = alias_state
        self.records: dict[bytes, bytes] = {}
        self._miss = miss

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, *exception: object) -> None:
        _current.reset(self._token)

    def replaceable_record(self, stored_key: bytes) -> bytes | None:
        """Return the unreadable record that ``get`` has met under a key, if a new value may replace it."""
        record = self._miss.record
        if record is None or stored_key != self._miss.stored_key:
            return None
        return record if is_replaceable(record) else None


def current_refill(alias_state: object) -> Refill | None:
    """Return the refill of an alias that is running in this context, or None."""
    refill = _current.get()
    return refill if refill is not None and refill.alias_state is alias_state else None


def is_replaceable(record: bytes) -> bool:
    """Return whether a new value may replace an unreadable record. Any other may be the only copy of its data."""
    return bool(record[FLAGS_AT] & Flag.EVICTABLE) and record[TYPE_AT] not in COLLECTION_TYPES
