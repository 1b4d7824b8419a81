"""Reads the matches of a plan inside ``kv.atomic()``, through the transaction's view (``access/view.py``).

The view includes the block's pending records and index entries, so a plan finds the block's own objects like any others.
Each row that the reader passes is guarded, whether it matches or not, and so are the gaps between the rows. A slice in
the plan's order stops at its last match, and does not depend on the rows beyond.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction import Transaction
from django_keyspace.kv.access.view import Page, Row, Span
from django_keyspace.kv.queries.terms import Order, Term
from django_keyspace.kv.reads.batches import matching
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.records import Found
from django_keyspace.kv.writes.computed_defaults import store_defaults
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.ordered_encoding import EXACT_BYTES
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of

_FIRST_ROWS_MIN: Final = 8
_FIRST_ROWS_MAX: Final = 250
_PAGE_GROWTH: Final = 4
_NO_SPAN: Final = Span(b"", b"")


class GuardedReader:
    """One query in a transaction.

    Arguments:
        where: the whole condition. Each object is tested against it, because spans may be wider than the plan's ranges.
        limit: how many matches are needed.
    """

    def __init__(self, storage: Storage, transaction: Transaction, plan: QueryPlan, where: Term, limit: int) -> None:
        self._storage = storage
        self._transaction = transaction
        self._view = transaction.view
        self._plan = plan
        self._where = where
        self._limit = limit
        self._matches: list[Found] = []
        self._matched_keys: set[bytes] = set()  # several branches of a union may find an object
        self._has_enough = False

    def read(self) -> Steps[list[Found]]:
        """Return the first matches, in the query's order."""
        for leaf in self._plan.leaves():
            if leaf.source.index is not None:
                self._transaction.queried_indexes[self._storage].add(leaf.source.index.name)
            keys = leaf.keys or ()
            for start in range(0, len(keys), PAGE_ROWS_MAX):
                yield from self._look_up(leaf, keys[start : start + PAGE_ROWS_MAX])
            for key_range in leaf.ranges:
                yield from self._walk(leaf, Span.below(*key_range.bounds))
        if order := self._plan.presorted + self._plan.sort:
            self._matches.sort(key=self._sort_key(order))
        return self._matches[: self._limit]

    def _look_up(self, leaf: QueryPlan, keys: tuple[bytes, ...]) -> Steps[None]:
        def fetch() -> Steps[Page]:
            return Page((yield from self._view.fetch(keys)), _NO_SPAN, None)

        if self._has_enough:
            return
        page, objects = yield from self._fetch_with_objects(leaf, fetch)
        passed_rows = self._pass_rows(page.rows, objects)
        with self._transaction.lock:
            self._view.guard(passed_rows)
            self._view.guard([objects[row.key] for row in passed_rows if row.key in objects])

    def _walk(self, leaf: QueryPlan, span: Span | None) -> Steps[None]:
        row_count = min(max(self._limit, _FIRST_ROWS_MIN), _FIRST_ROWS_MAX)
        while span is not None and not self._has_enough:
            fetch = partial(self._view.fetch_page, span, leaf.forward, row_count)
            page, objects = yield from self._fetch_with_objects(leaf, fetch)
            passed_rows = self._pass_rows(page.rows, objects)
            passed_span = page.span.up_to(passed_rows[-1].key, leaf.forward) if self._has_enough else page.span
            with self._transaction.lock:
                self._view.guard_span(passed_span, passed_rows)
                if leaf.source.index is not None:
                    self._view.guard([objects[row.key] for row in passed_rows if row.key in objects])
            span = page.remainder
            row_count = min(_PAGE_GROWTH * row_count, PAGE_ROWS_MAX)

    def _fetch_with_objects(
        self, leaf: QueryPlan, fetch: Callable[[], Steps[Page]]
    ) -> Steps[tuple[Page, dict[bytes, Row]]]:
        """Fetch a page, and the row of the object's record for each of its visible rows, by the key of that row."""
        storage = self._storage
        page = yield from fetch()
        objects = yield from self._fetch_objects(leaf, page.rows)
        if storage.schema.known.unfilled:
            # Storing a computed default is no part of the block. It must come before the guard, which it would break.
            records = self._records_of(objects)
            if any(storage.codec.unfilled(record) for _, record in records):
                yield from store_defaults(storage, records)
                page = yield from fetch()
                objects = yield from self._fetch_objects(leaf, page.rows)
        return page, objects

    def _fetch_objects(self, leaf: QueryPlan, rows: list[Row]) -> Steps[dict[bytes, Row]]:
        if leaf.source.index is None:
            return {row.key: row for row in rows if row.visible}
        owners = {row.key: self._storage.meta.record_key(payload_of(row.visible)) for row in rows if row.visible}
        object_rows = yield from self._view.fetch(list(owners.values()))
        return dict(zip(owners, object_rows, strict=True))

    def _records_of(self, objects: dict[bytes, Row]) -> list[Found]:
        return [(self._object_key(row), row.visible) for row in objects.values() if row.visible]

    def _object_key(self, row: Row) -> bytes:
        return row.key[len(self._storage.meta.record_prefix) :]

    def _pass_rows(self, rows: list[Row], objects: dict[bytes, Row]) -> list[Row]:
        """Collect the matches among some rows until there are enough. Returns the rows that were passed."""
        matching_records = dict(matching(self._storage.codec, self._where, self._records_of(objects)))
        for passed_count, row in enumerate(rows, 1):
            if row.key not in objects:
                continue
            key = self._object_key(objects[row.key])
            if key not in matching_records or key in self._matched_keys:
                continue
            self._matched_keys.add(key)
            self._matches.append((key, matching_records[key]))
            if self._can_stop_at(row):
                self._has_enough = True
                return rows[:passed_count]
        return rows

    def _can_stop_at(self, row: Row) -> bool:
        """Return whether no row after that of the latest match can be among the first matches."""
        plan = self._plan
        if len(self._matches) < self._limit or plan.branches:
            return False
        if plan.presorted and len(row.key) > EXACT_BYTES:  # a hash may decide its place among its neighbours
            return False
        if not plan.sort:
            return True
        # The source provides at most the beginning of the order, so all ties of the last needed match are read.
        leading_values = self._sort_key(plan.presorted)
        return leading_values(self._matches[-1]) != leading_values(self._matches[self._limit - 1])

    def _sort_key(self, order: Order) -> Callable[[Found], list[bytes]]:
        read_row = self._storage.codec.row_reader(sort.term for sort in order)

        def sort_key(key_and_record: Found) -> list[bytes]:
            _, record = key_and_record
            row = read_row(self._storage.codec.current_data(record))
            return [sort.key(row) for sort in order]

        return sort_key
