"""Finds out which row of which table occupies each page of a data file.

LMDB never writes in place, so rewriting a row moves its pages. A ``Row`` is ``(adjacent pages, table name, key)``, where the
first item is the length of its overflow value, or 0 if it fits into a leaf. So the smallest ``Row`` is the easiest to rewrite.
``FIXED`` is the largest, and stands for pages that cannot be moved in that way.
"""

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

type Row = tuple[int, bytes, bytes]
"""The number of adjacent pages that writing a row takes, the name of its table, and its key."""
type Note = Callable[[int, int, Row], None]
"""Takes the first of some adjacent pages, their number, and the row that has to be rewritten to move them."""
FIXED: Final[Row] = (2**63, b"", b"")
"""Stands for the row of LMDB's own pages, which cannot be moved."""


class PageMap(LmdbFile):
    """A data file that no process writes to meanwhile."""

    def walk(self, on_pages: Note, after: int = -1) -> None:
        """Call ``on_pages(first page, number of pages, row)`` for the pages that are in use. Raises ``lmdb.CorruptedError``.

        Arguments:
            after: pages that have not changed since this transaction may be skipped.
        """
        for root in (self._free_root, self._main_root):
            self._walk(root, b"", on_pages, after)

    def _walk(self, number: int, table: bytes, on_pages: Note, after: int) -> Row:
        """Report the pages of the subtree at page ``number``, and return its row that is the easiest to rewrite.

        A branch or leaf is reported with that row, since rewriting a row moves all pages above it, too. ``table`` is empty in
        LMDB's own trees, whose rows are not rewritten. ``after`` is as for :meth:`walk`.
        """
        if number == _NO_PAGE:
            return FIXED
        # A write copies all pages above the one that it changes, so nothing below an old page is new.
        # LMDB 0.9 (engine 0) does not record when a page was written.
        if after >= 0 and self.engine and self._transaction_of_page(number) <= after:
            return FIXED
        kind, page = self._page(number)
        if kind == _BRANCH:
            easiest = min(self._walk(child, table, on_pages, after) for child in self._children(page))
        else:
            easiest = FIXED
            header_bytes = self._layout.header.size
            has_small_row = False
            for key, flags, position, size in self._nodes(page):
                if flags & _IN_OVERFLOW:
                    overflow_pages = -(-(header_bytes + size) // self.page_bytes)
                    row = (overflow_pages, table, key) if table else FIXED
                    on_pages(_NUMBER.unpack_from(page, position)[0], overflow_pages, row)
                    easiest = min(easiest, row)
                elif flags & _IS_DATABASE:
                    # The row is the record of a table, and its key is the table's name.
                    *_, root = _DATABASE.unpack_from(page, position)
                    self._walk(root, key.rstrip(b"\0"), on_pages, after)
                elif table and not has_small_row:
                    # A row that fits into the leaf is the easiest kind, and the first such row will do.
                    easiest = (0, table, key)
                    has_small_row = True
        on_pages(number, 1, easiest)
        return easiest

    def _transaction_of_page(self, number: int) -> int:
        header = self._layout.header
        _, transaction, *_ = header.unpack(self._read(number * self.page_bytes, header.size))
        return int(transaction)
