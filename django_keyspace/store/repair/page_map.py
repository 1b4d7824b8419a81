"""Finds out which row of which table occupies each page of a data file."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from django_keyspace.store.files.page_check import (
    _BRANCH,
    _DATABASE,
    _IN_OVERFLOW,
    _IS_DATABASE,
    _NO_PAGE,
    _NUMBER,
    LmdbFile,
)

Row = tuple[int, bytes, bytes]
"""The number of adjacent pages that writing a row takes, the name of its table, and its key."""
Note = Callable[[int, int, Row], None]
"""Takes the first of some adjacent pages, their number, and the row that has to be rewritten to move them."""
FIXED: Final[Row] = (2**63, b"", b"")
"""Stands for the row of LMDB's own pages, which cannot be moved."""


class PageMap(LmdbFile):
    """A data file that no process writes to meanwhile."""

    def walk(self, note: Note, after: int = -1) -> None:
        """Call ``note`` for the pages that are in use. Raises ``lmdb.CorruptedError``.

        Arguments:
            after: pages that have not changed since this transaction may be skipped.
        """
        for root in (self._free_root, self._main_root):
            self._walk(root, b"", note, after)

    def _walk(self, number: int, table: bytes, note: Note, after: int) -> Row:
        """Walk a subtree, and return its row that is the easiest to rewrite. That moves all pages above the row, too."""
        if number == _NO_PAGE:
            return FIXED
        # A write copies all pages above the one that it changes, so nothing below an old page is new.
        # LMDB 0.9 (engine 0) does not record when a page was written.
        if after >= 0 and self.engine and self._written_in(number) <= after:
            return FIXED
        kind, page = self._page(number)
        if kind == _BRANCH:
            easiest = min(self._walk(child, table, note, after) for child in self._children(page))
        else:
            easiest = FIXED
            header_bytes = self._layout.header.size
            has_small_row = False
            for key, flags, position, size in self._nodes(page):
                if flags & _IN_OVERFLOW:
                    length = -(-(header_bytes + size) // self.page_bytes)
                    row = (length, table, key) if table else FIXED
                    note(_NUMBER.unpack_from(page, position)[0], length, row)
                    easiest = min(easiest, row)
                elif flags & _IS_DATABASE:
                    *_, root = _DATABASE.unpack_from(page, position)
                    self._walk(root, key.rstrip(b"\0"), note, after)
                elif table and not has_small_row:
                    easiest = (0, table, key)
                    has_small_row = True
        note(number, 1, easiest)
        return easiest

    def _written_in(self, number: int) -> int:
        header = self._layout.header
        _, transaction, *_ = header.unpack(self._read(number * self.page_bytes, header.size))
        return int(transaction)
