"""Reads what is left of a damaged LMDB file, without mapping it."""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator
from typing import Final

import lmdb

from django_keyspace._platform import LMDB_PAGE_BYTES
from django_keyspace.store.files.page_check import _DATABASE, _LEAF, _MAGIC, _META, _METAS, _NO_PAGE, LmdbFile
from django_keyspace.store.record import META_KEY

Row = tuple[bytes, bytes | None]
"""A key and its value; None if the value cannot be read."""
KeyRange = tuple[bytes, bytes]
"""The first key, and the key after the last."""
ALL_KEYS: Final[KeyRange] = (b"", b"\xff" * 2048)
_ENTRIES: Final = struct.Struct("=32xQ8x")
_DEPTH_MAX: Final = 32


class DamagedFile(LmdbFile):
    """A data file whose readers skip damaged pages. Takes the arguments of :class:`LmdbFile`."""

    def __init__(self, path: str, roots: bytes | None = None) -> None:
        super().__init__(path, roots)
        self._linked: set[int] = set()

    def _latest_roots(self) -> bytes:
        try:
            return super()._latest_roots()
        except lmdb.CorruptedError:
            empty = _DATABASE.pack(LMDB_PAGE_BYTES, 0, 0, _NO_PAGE)
            # The layout of the files that this package creates.
            return _META.pack(_MAGIC, 3, empty, empty, _NO_PAGE, _NO_PAGE)

    def catalogue(self) -> tuple[dict[bytes, bytes], bool]:
        """Return the records of the unnamed database, and False if they had to be found by scanning."""
        with contextlib.suppress(lmdb.CorruptedError):
            records = dict(self.main_records())
            if META_KEY in records:
                return records, True
        pages = ({key: value or b"" for key, value in rows} for rows in self.scan(skips_free=False))
        found = (records for records in pages if META_KEY in records)
        return max(found, key=lambda records: records[META_KEY][11:3:-1], default={}), False  # by revision

    def rows(self, database: bytes, gaps: list[KeyRange]) -> Iterator[Row]:
        """Yield the rows of a database that are still reachable from its root.

        Arguments:
            database: its record in the catalogue.
            gaps: receives the key ranges whose pages are damaged.
        """
        _, _, depth, root = _DATABASE.unpack(database)
        if root != _NO_PAGE:
            yield from self._walk(root, min(depth, _DEPTH_MAX), ALL_KEYS, gaps)

    def _walk(self, number: int, depth: int, keys: KeyRange, gaps: list[KeyRange]) -> Iterator[Row]:
        try:
            kind, page = self._page(number)
            found = self._keys(page) if kind == _LEAF else [keys[0], *self._keys(page)[1:]]
            bounds = [keys[0], *found, keys[1]]
            is_ours = (kind == _LEAF) == (depth == 1) and depth > 0 and bounds == sorted(bounds)
        except lmdb.CorruptedError:
            is_ours = False
        if not is_ours or number in self._linked:
            gaps.append(keys)
            return
        self._linked.add(number)
        if kind == _LEAF:
            yield from self._rows(page)
        else:
            for child, low, high in zip(self._children(page), found, bounds[2:], strict=False):
                yield from self._walk(child, depth - 1, (low, high), gaps)

    def scan(self, *, skips_free: bool) -> Iterator[list[Row]]:
        """Yield the rows of each leaf page in the file, reachable or not.

        Arguments:
            skips_free: skip free pages, which hold deleted and outdated rows, and pages that :meth:`rows` has read.
        """
        skipped = set()
        if skips_free:
            skipped |= self._linked
            with contextlib.suppress(lmdb.CorruptedError, struct.error):
                skipped.update(self._free_pages())
        self.last_page, self.transaction = self._pages_there, _NO_PAGE  # the meta page may be older than other pages
        for number in range(_METAS, self._pages_there):
            if number not in skipped:
                with contextlib.suppress(lmdb.CorruptedError):
                    yield list(self._rows(self._page(number, _LEAF)[1]))

    def _rows(self, page: bytes) -> Iterator[Row]:
        for key, place in zip(self._keys(page), self._values(page), strict=True):
            try:
                yield key, self._value(page, *place)
            except lmdb.CorruptedError:
                yield key, None

    def _read(self, position: int, size: int) -> bytes:
        try:
            return super()._read(position, size)
        except (OSError, OverflowError) as error:  # a bad sector, or a page number that is garbage
            raise lmdb.CorruptedError(f"byte {position:,} cannot be read") from error


def entries_of(database: bytes) -> int:
    """Return how many rows a database has, by its record in the catalogue; 0 if the record is invalid."""
    return int(_ENTRIES.unpack(database)[0]) if len(database) == _ENTRIES.size else 0
