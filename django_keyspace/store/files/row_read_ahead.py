"""Reads ahead the pages of some rows, for work that needs too little of the file to read all of it.

LMDB would fetch them from a cold file one page at a time. Asked for together, adjacent pages take one disk read, and the
reads overlap.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import groupby

from django_keyspace._platform import read_ahead
from django_keyspace.store.files.page_check import _BRANCH, _DATABASE, _IN_OVERFLOW, _NO_PAGE, _NUMBER, LmdbFile


class RowReadAhead(LmdbFile):
    """A data file whose pages an open transaction protects."""

    def request(self, table: bytes, prefixes: Sequence[bytes]) -> None:
        """Request the rows whose keys begin with one of some sorted prefixes of equal length, level by level.

        Raises:
            OSError, lmdb.CorruptedError: the file cannot be read.
        """
        level, depth = self._root_level(table)
        wanted = set(prefixes)
        length = len(prefixes[0])
        for _ in range(depth):
            below: list[int] = []
            for kind, page in map(self._page, level):
                if kind == _BRANCH:
                    below += self._children_with(page, prefixes)
                    continue
                is_wanted = False
                for key, flags, position, _ in self._nodes(page):
                    # A cursor that deletes rows also reads the one after them.
                    follows_wanted = is_wanted
                    is_wanted = key[:length] in wanted
                    if flags & _IN_OVERFLOW and (is_wanted or follows_wanted):
                        below += _NUMBER.unpack(self._part(page, position, _NUMBER.size))
            level = sorted(below)
            self._request_pages(level)

    def request_tree(self, table: bytes) -> None:
        """Request all branch and leaf pages of a table, but not the pages of large values. Raises as :meth:`request`."""
        level, depth = self._root_level(table)
        for _ in range(depth - 1):
            level = sorted(child for _, page in map(self._page, level) for child in self._children(page))
            self._request_pages(level)

    def _root_level(self, table: bytes) -> tuple[list[int], int]:
        """Return the pages of a table's top level, and its number of levels."""
        tables = {name.rstrip(b"\0"): record for name, record in self.main_records()}
        _, _, depth, root = _DATABASE.unpack(tables[table])
        return [root] if root != _NO_PAGE else [], depth

    def _children_with(self, page: bytes, prefixes: Sequence[bytes]) -> list[int]:
        """Return the children of a branch page whose range may hold a key with one of the prefixes."""
        length = len(prefixes[0])
        _, *bounds = [key[:length] for key, _, _, _ in self._nodes(page)]  # a branch page does not store its first key
        lows = [b"", *bounds]
        highs = [*bounds, prefixes[-1]]
        children = []
        for child, low, high in zip(self._children(page), lows, highs, strict=True):
            at = bisect_left(prefixes, low)
            if at < len(prefixes) and prefixes[at] <= high:
                children.append(child)
        return children

    def _request_pages(self, numbers: list[int]) -> None:
        done = 0
        for _, run in groupby(number - position for position, number in enumerate(numbers)):  # adjacent pages
            count = len(list(run))
            read_ahead(self._file, numbers[done] * self.page_bytes, count * self.page_bytes)
            done += count
