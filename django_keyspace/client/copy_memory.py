"""Keeps a process's copies of popular records within a size limit.

Each copy has a *place* in one list, least recently used first. A revoked copy keeps its place, so that the key's next
record gets in at once. Dropping a copy is always safe, so nothing here takes a lock. An interrupt can only make
``used_bytes`` too high.
"""

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

type Copy = tuple[bytes, int]
"""A record, and its deadline."""

_PLACE_BYTES: Final = 400
"""The Python objects of a place and its copy, without the key's and the record's bytes."""
_OFFERS_PER_ADMISSION: Final = 31
"""A full memory admits one new key in this many. Admitting all would keep nothing of a page that is larger than the memory."""


class CopyTable:
    """Copies by key. Only a :class:`CopyMemory` changes them."""

    __slots__ = ("copies",)

    def __init__(self) -> None:
        self.copies: dict[bytes, Copy] = {}


class CopyMemory:
    """The memory that the copies of several tables share.

    Arguments:
        max_bytes: its limit.
        on_change: gets ``used_bytes`` after each change.
    """

    def __init__(self, max_bytes: int, on_change: Callable[[int], None] = lambda used_bytes: None) -> None:
        self.used_bytes = 0
        self._max_bytes = max_bytes
        self._on_change = on_change
        self._places: OrderedDict[tuple[CopyTable, bytes], int] = OrderedDict()  # with the size of each
        self._offers_while_full = 0

    def offer(self, table: CopyTable, key: bytes, copy: Copy) -> None:
        """Keep a copy if there is room, or its key has a place. Otherwise make room for it only now and then."""
        record, _ = copy
        size_bytes = _PLACE_BYTES + len(key) + len(record)
        had_place = self._remove_place(table, key)
        if self.used_bytes + size_bytes > self._max_bytes:
            self._offers_while_full += 1
            is_admitted = had_place or self._offers_while_full % _OFFERS_PER_ADMISSION == 0
            if not is_admitted or size_bytes > self._max_bytes:
                return
            self._shrink(self._max_bytes - size_bytes)
        self._add_place(table, key, size_bytes)
        table.copies[key] = copy
        self._on_change(self.used_bytes)

    def revoke(self, table: CopyTable, key: bytes) -> None:
        """Drop a copy, and keep a place for its successor."""
        table.copies.pop(key, None)
        if self._remove_place(table, key):
            self._add_place(table, key, _PLACE_BYTES + len(key))
        self._on_change(self.used_bytes)

    def forget(self, table: CopyTable) -> None:
        """Drop all copies and places of a table."""
        table.copies.clear()
        for owner, key in list(dict.keys(self._places)):  # atomic, unlike iterating over an OrderedDict
            if owner is table:
                self._remove_place(table, key)
        self._on_change(self.used_bytes)

    def note_uses(self, table: CopyTable, keys: Iterable[bytes]) -> None:
        """Count copies as recently used. Fast path: their order does not matter while the memory is half empty."""
        if 2 * self.used_bytes <= self._max_bytes:
            return
        for key in keys:
            try:
                self._places.move_to_end((table, key))
            except KeyError:  # it was dropped since
                continue

    def _add_place(self, table: CopyTable, key: bytes, size_bytes: int) -> None:
        self.used_bytes += size_bytes
        self._places[table, key] = size_bytes

    def _remove_place(self, table: CopyTable, key: bytes) -> bool:
        """Remove a key's place, and return whether it had one."""
        size_bytes = self._places.pop((table, key), 0)
        self.used_bytes -= size_bytes
        return size_bytes > 0

    def _shrink(self, limit_bytes: int) -> None:
        """Drop the least recently used copies until at most this many bytes are used."""
        with contextlib.suppress(KeyError):
            while self.used_bytes > limit_bytes:
                (table, key), size_bytes = self._places.popitem(last=False)
                table.copies.pop(key, None)
                self.used_bytes -= size_bytes
