"""Finds the leaves of a table that were written after a given transaction, without visiting the others.

LMDB 1.0 stamps each page with the transaction that wrote it, and a write copies all pages above the one that it changes.
So nothing below an old page is new.
"""

import struct
from collections.abc import Iterator
from typing import Final

from django_keyspace._platform import pread
from django_keyspace.store.files.page_check import _BRANCH, _DATABASE, _IN_OVERFLOW, _NO_PAGE, LmdbFile, Node

_STAMP: Final = struct.Struct("=Q")
_STAMP_AT: Final = 8
"""The stamp follows the page's number."""
EVERYTHING: Final = -1
"""A transaction before all others."""


class ChangedLeaves(LmdbFile):
    """A data file whose pages a read transaction protects.

    Arguments:
        transaction: the id of that transaction.
        after: pages that this transaction or an earlier one wrote count as unchanged.
    """

    def __init__(self, path: str, transaction: int, after: int) -> None:
        super().__init__(path)
        # Writers may be overwriting the meta pages, so the checks must not rely on what those said.
        self.transaction = transaction
        self.last_page = self._pages_in_file - 1
        self._after = after

    def leaves(self, table_record: bytes, start: bytes) -> Iterator[tuple[bytes, list[Node]]]:
        """Yield each changed leaf with its nodes, in key order, beginning with the leaf that would hold the key ``start``.

        ``table_record`` is the table's record in the unnamed database. Raises ``lmdb.CorruptedError``.
        """
        *_, root = _DATABASE.unpack(table_record)
        if root != _NO_PAGE and self._is_changed(root):
            yield from self._leaves_below(root, start)

    def _leaves_below(self, number: int, start: bytes) -> Iterator[tuple[bytes, list[Node]]]:
        kind, page = self._page(number)
        if kind != _BRANCH:
            yield page, self._nodes(page)
            return
        children = self._children(page)
        if start:
            # Each node but the first has the lowest key that its child may hold.
            skipped_count = sum(key <= start for key, _, _, _ in self._nodes(page)[1:])
            del children[:skipped_count]
        for child in filter(self._is_changed, children):
            yield from self._leaves_below(child, start)

    def _is_changed(self, number: int) -> bool:
        stamp = pread(self._file, _STAMP.size, number * self.page_bytes + _STAMP_AT)
        # For a page beyond the end of the file, _page() reports the damage.
        return len(stamp) < _STAMP.size or _STAMP.unpack(stamp)[0] > self._after

    def has_unchanged_value(self, page: bytes, node: Node) -> bool:
        """Return whether a node's value has pages of its own, which have not changed although the leaf has."""
        _, flags, position, size = node
        return bool(flags & _IN_OVERFLOW) and not self._is_changed(self._first_overflow_page(page, position, size))

    def value(self, page: bytes, node: Node, size_max: int | None = None) -> bytes:
        """Return a node's value, or its first ``size_max`` bytes."""
        _, flags, position, size = node
        return self._value(page, flags, position, size if size_max is None else min(size, size_max))
