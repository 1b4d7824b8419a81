"""Sorts the results of a query, column by column."""

import heapq
import operator
from collections.abc import Iterable
from itertools import compress, repeat
from typing import Any, Final

from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.queries.terms import Batch, Order
from django_keyspace.kv.reads.batches import DecodedBatch
from django_keyspace.kv.records import Found
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.scan_questions import UNLIMITED

_ITEMS_PER_RESULT_MIN: Final = 10
"""With this many items for each result, it pays to drop most of them before sorting."""


class Sorter[T]:
    """Collects items, and returns the first ``limit`` in an order. Items that tie stay in the order of their arrival."""

    def __init__(self, order: Order, limit: int = UNLIMITED) -> None:
        self._order = order
        self._limit = limit
        self._items: list[T] = []
        self._columns: list[list[Any]] = [[] for _ in order]  # the items' values for each term of the order

    def add(self, items: Iterable[T], batch: Batch) -> None:
        """Add an item for each object of a batch."""
        self._items += items
        for sort, column in zip(self._order, self._columns, strict=True):
            column += sort.term.evaluate_many(batch)
        if len(self._items) > 2 * self._limit + PAGE_ROWS_MAX:  # keep the memory in proportion to the result
            self._sort_and_cut()

    def add_page(self, items: Iterable[T], codec: Codec, page: list[Found]) -> None:
        """Add an item for each record of a page."""
        self.add(items, DecodedBatch.of(codec, page, [sort.term for sort in self._order]))

    def first_items(self) -> list[T]:
        """Return the first items, in order."""
        self._sort_and_cut()
        return self._items

    def _sort_and_cut(self) -> None:
        """Put the items in order, and drop those beyond the limit."""
        if self._order and 0 < self._limit <= len(self._items) // _ITEMS_PER_RESULT_MIN:
            self._keep(self._candidate_positions())
        positions = list(range(len(self._items)))
        # Python's sort is stable, so a pass for each term, beginning with the last, gives the whole order.
        for sort, column in zip(reversed(self._order), reversed(self._columns), strict=True):
            positions.sort(key=sort.keys(column).__getitem__, reverse=sort.descends)
        self._keep(positions[: self._limit])

    def _candidate_positions(self) -> list[int]:
        """Return where the items are that the order's first term does not rule out."""
        sort = self._order[0]
        keys = sort.keys(self._columns[0])
        if sort.descends:
            last_key = heapq.nlargest(self._limit, keys)[-1]
            is_candidate = map(operator.ge, keys, repeat(last_key))
        else:
            last_key = heapq.nsmallest(self._limit, keys)[-1]
            is_candidate = map(operator.le, keys, repeat(last_key))
        return list(compress(range(len(keys)), is_candidate))

    def _keep(self, positions: list[int]) -> None:
        self._items = list(map(self._items.__getitem__, positions))
        self._columns = [list(map(column.__getitem__, positions)) for column in self._columns]
