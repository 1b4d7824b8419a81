"""Reads the matches of a plan inside ``kv.atomic()``, through the transaction's view (``access/view.py``).

The view adds the block's pending records and index entries, so a plan finds the block's own objects like any others.
Each row that the reader passes is guarded, whether it matches or not, and so are the gaps between the rows. A slice in
the plan's order stops at its last match, and does not depend on the rows beyond.

Guarding waits until the query has its answer. What an abandoned attempt has read would only cause a conflict.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.view import Conditions, Pending, Row, Span, View
from django_keyspace.kv.queries.terms import Order, Term
from django_keyspace.kv.reads.batches import DecodedBatch, matching
from django_keyspace.kv.reads.first_deadline import note_found
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import LATEST, QueryState
from django_keyspace.kv.reads.sorting import Sorter
from django_keyspace.kv.records import Found
from django_keyspace.kv.writes.computed_defaults import store_defaults
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.ordered_encoding import EXACT_BYTES
from django_keyspace.operations.scan_questions import UNLIMITED
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of

_FIRST_ROWS_MIN: Final = 8
_FIRST_ROWS_MAX: Final = 250
_PAGE_GROWTH: Final = 4
_RENEWALS_MAX: Final = 5
"""A count that is outdated so often stands beside a busy writer. Its block had better take a turn."""


class _Page(NamedTuple):
    """Some rows in the order of a walk.

    Attributes:
        span: the span that has just these rows; None if they were looked up.
        objects: the row of the object's record for each visible row, by the key of that row.
    """

    rows: list[Row]
    span: Span | None
    objects: dict[bytes, Row]


class GuardedReader:
    """One query in a transaction.

    Arguments:
        lock: guards the view against the block's other threads.
        where: the whole condition. Each object is tested against it, because spans may be wider than the plan's ranges.
        limit: how many matches are needed.
    """

    def __init__(
        self,
        storage: Storage,
        state: QueryState,
        view: View,
        lock: AbstractContextManager[object],
        plan: QueryPlan,
        where: Term,
        limit: int,
    ) -> None:
        self._storage = storage
        self._state = state
        self._view = view
        self._lock = lock
        self._plan = plan
        self._where = where
        self._limit = limit
        self._matches: list[Found] = []
        self.matched_keys: set[bytes] = set()  # several branches of a union may find an object
        self._has_enough = False
        self._is_count = False
        self._passed_keys: set[bytes] = set()
        self._passed_writes: dict[bytes, Pending] = {}
        self._passed_spans: list[tuple[Span, list[Row]]] = []
        self._passed_single_rows: list[Row] = []

    def read(self) -> Steps[list[Found]]:
        """Return the first matches, in the query's order."""
        yield from self._find_matches()
        self._state.when_answered(partial(self._guard, self._view.conditions))
        order = self._plan.presorted + self._plan.sort
        if not order or len(self._matches) <= 1:
            return self._matches[: self._limit]
        sorter: Sorter[Found] = Sorter(order, self._limit)
        sorter.add_page(self._matches, self._storage.codec, self._matches)
        return sorter.first_items()

    def count(self) -> Steps[int]:
        """Return the number of the first matches. Where an index decides which objects match, only that is guarded."""
        self._is_count = True
        yield from self._find_matches()
        note_found(self._storage, self._matches)
        self._state.when_answered(self._guard_count)
        return min(len(self._matches), self._limit)

    def _find_matches(self) -> Steps[None]:
        for leaf in self._plan.leaves():
            keys = leaf.keys or ()
            for start in range(0, len(keys), PAGE_ROWS_MAX):
                yield from self._look_up(leaf, keys[start : start + PAGE_ROWS_MAX])
            for key_range in leaf.ranges:
                yield from self._walk(leaf, Span.below(*key_range.bounds))

    def _guard(self, conditions: Conditions) -> None:
        single_rows = {row.key: row for row in self._passed_single_rows}
        with self._lock:
            for span, rows in self._passed_spans:
                self._view.guard_span(span, rows, conditions)
            self._view.guard(list(single_rows.values()), into=conditions)

    def _guard_count(self) -> None:
        count = _Count(self._storage, self._plan, self._where, self._limit, self._passed_writes, self.matched_keys)
        self._guard(count.conditions)
        self._view.counts.append(count)

    def _look_up(self, leaf: QueryPlan, keys: Sequence[bytes]) -> Steps[None]:
        if self._has_enough:
            return
        if len(keys) == 1 and leaf.source.index is None and self._view.has_seen(keys[0]):
            (row,) = yield from self._view.fetch(keys)
            if self._state.assume(("get_many", self._storage.database, keys), [row.stored]):
                yield from self._pass(leaf, _Page([row], None, {row.key: row} if row.visible else {}))
                return
        if len(keys) == 1 and leaf.source.index is not None:  # a range brings the object's record along
            page, _ = yield from self._fetch_page(leaf, Span(keys[0], keys[0]), 1)
            yield from self._pass(leaf, page._replace(rows=page.rows or [self._view.row(keys[0], None)], span=None))
            return
        rows = yield from self._fetch_rows(keys, {})
        objects = yield from self._fetch_objects(leaf, rows, {})
        yield from self._pass(leaf, _Page(rows, None, objects))

    def _walk(self, leaf: QueryPlan, span: Span | None) -> Steps[None]:
        row_count = min(max(self._limit, _FIRST_ROWS_MIN), _FIRST_ROWS_MAX)
        if self._limit == UNLIMITED and leaf.source.index is not None:  # this read stops at the end of the span
            row_count = PAGE_ROWS_MAX
        while span is not None and not self._has_enough:
            page, span = yield from self._fetch_page(leaf, span, row_count)
            yield from self._pass(leaf, page)
            row_count = min(_PAGE_GROWTH * row_count, PAGE_ROWS_MAX)

    def _fetch_page(self, leaf: QueryPlan, span: Span, row_count: int) -> Steps[tuple[_Page, Span | None]]:
        """Return the first rows of a walk through a span, and the span that remains.

        The page has up to ``row_count`` rows of the store, and the pending ones among them.
        """
        listed, has_more, records = yield from self._list(leaf, span, row_count)
        stored = {key: value for key, value in listed if span.low <= key <= span.high}
        remainder = None
        if has_more and len(stored) == len(listed):
            last_key, _ = listed[-1]
            remainder = span.beyond(last_key, leaf.forward)
            span = span.up_to(last_key, leaf.forward)
        rows = self._view.rows_in(span, stored, leaf.forward)
        brought = {self._owner(entry): record for (_, entry), record in zip(listed, records, strict=False)}
        objects = yield from self._fetch_objects(leaf, rows, brought)
        return _Page(rows, span, objects), remainder

    def _list(self, leaf: QueryPlan, span: Span, row_count: int) -> Steps[tuple[list[Found], bool, list[bytes | None]]]:
        """Return the first stored rows from one end of a span, whether more follow, and perhaps their objects' records.

        The rows may go on beyond the other end.
        """
        storage = self._storage
        if leaf.source.index is not None:
            call = "list_range", storage.database, storage.meta.record_prefix, *span, leaf.forward, row_count
            listed, has_more, records = yield from self._state.read(call)
            return listed, has_more, records
        start = span.low if leaf.forward else span.high
        listed, has_more = yield from self._state.read(
            ("list", storage.database, span.prefix, start, False, leaf.forward, row_count, True)
        )
        return listed, has_more, []

    def _fetch_rows(self, keys: Sequence[bytes], brought: dict[bytes, bytes | None]) -> Steps[list[Row]]:
        """Return a row for each key. ``brought`` has the stored records that need not be read."""
        # Another task of the block may take back a pending write while this one reads.
        pending_rows = {key: self._view.row(key, None) for key in keys if key in self._view.pending}
        missing_keys = [key for key in keys if key not in brought and key not in pending_rows]
        stored = dict(brought)
        for start in range(0, len(missing_keys), PAGE_ROWS_MAX):
            chunk = missing_keys[start : start + PAGE_ROWS_MAX]
            records = yield from self._state.read(("get_many", self._storage.database, chunk))
            stored.update(zip(chunk, records, strict=True))
        return [pending_rows.get(key) or self._view.row(key, stored[key]) for key in keys]

    def _fetch_objects(
        self, leaf: QueryPlan, rows: list[Row], brought: dict[bytes, bytes | None]
    ) -> Steps[dict[bytes, Row]]:
        if leaf.source.index is None:
            return {row.key: row for row in rows if row.visible}
        owners = {row.key: self._owner(row.visible) for row in rows if row.visible}
        object_rows = yield from self._fetch_rows(list(owners.values()), brought)
        return dict(zip(owners, object_rows, strict=True))

    def _owner(self, entry: bytes) -> bytes:
        """Return the key of the record that the value of an index entry names."""
        return self._storage.meta.record_key(payload_of(entry))

    def _pass(self, leaf: QueryPlan, page: _Page) -> Steps[None]:
        """Collect the matches of a page, and note what has to be guarded."""
        storage = self._storage
        if storage.schema.known.unfilled:
            records = self._records_of(page.objects)
            if any(storage.codec.unfilled(record) for _, record in records):
                # Storing a computed default is no part of the block, and outdates the records that it would guard.
                yield from store_defaults(storage, records)
                self._state.distrust()
        rows = self._pass_rows(page.rows, page.objects)
        if page.span is None:
            self._passed_single_rows += rows
        else:
            span = page.span.up_to(rows[-1].key, leaf.forward) if self._has_enough else page.span
            self._passed_spans.append((span, rows))
        self._passed_keys.update(row.key for row in rows)
        if self._is_count and (pending := self._view.pending):
            for row in (*rows, *page.objects.values()):
                if write := pending.get(row.key):
                    self._passed_writes[row.key] = write
        is_decided_by_index = self._is_count and not leaf.residual.children
        if leaf.source.index is not None and not is_decided_by_index:
            self._passed_single_rows += [page.objects[row.key] for row in rows if row.key in page.objects]
        self._view.refuse_long_query(len(self._passed_keys))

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
            if key not in matching_records or key in self.matched_keys:
                continue
            self.matched_keys.add(key)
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
        return not self._tie(plan.presorted, self._matches[self._limit - 1], self._matches[-1])

    def _tie(self, order: Order, first: Found, second: Found) -> bool:
        """Return whether two records have the same place in an order."""
        batch = DecodedBatch.of(self._storage.codec, [first, second], [sort.term for sort in order])
        for sort in order:
            first_key, second_key = map(sort.encoded, sort.term.evaluate_many(batch))
            if first_key != second_key:
                return False
        return True


@dataclass
class _Count:
    """What a block's commit needs to repeat a count: a ``CountGuard``.

    Attributes:
        writes: the block's pending writes that the count has seen.
    """

    storage: Storage
    plan: QueryPlan
    where: Term
    limit: int
    writes: dict[bytes, Pending]
    matched_keys: set[bytes]
    conditions: Conditions = field(default_factory=dict)
    renewals: int = 0

    def renew(self) -> Steps[bool]:
        self.renewals += 1
        if self.renewals > _RENEWALS_MAX:
            return False
        view = View(self.storage.database)
        view.write(self.writes)
        # The reads need not see one state, since the commit checks them all.
        reader = GuardedReader(self.storage, LATEST, view, nullcontext(), self.plan, self.where, self.limit)
        yield from reader.count()
        (recount,) = view.counts
        if reader.matched_keys != self.matched_keys:
            return False
        self.conditions = recount.conditions
        return True
