"""Chooses a query's plan, and returns its records or their number.

There are no statistics: if several plans are possible, one scan compares their sizes. Such earlier reads only choose the
plan. The keys of the results come from one read, so that objects which move in an index need no correction.

- A plan is *narrowed* if it reads only a part of its index or of the records. Narrowed plans are each other's *rivals*.
- Its *residual* holds the conditions that its keys and ranges do not enforce. ``plan.sort`` is the part of the order
  that it does not provide.
- It is *decided by keys* if no object has to be loaded to tell whether it matches.
"""

from functools import partial
from typing import Final

from django_keyspace.backend.tagging.key_value_models import needs_deadlines
from django_keyspace.exceptions import TooStale
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction_access import TransactionAccess
from django_keyspace.kv.queries.terms import Order, Term
from django_keyspace.kv.reads.first_deadline import count_and_expire, expire_with_plan, note_found
from django_keyspace.kv.reads.guarded_reader import GuardedReader
from django_keyspace.kv.reads.matches import FIRST_ROWS, KeyWalk, Listing, Matches
from django_keyspace.kv.reads.planner import QueryPlan, make_plans, total_order, walk_by_key
from django_keyspace.kv.reads.query_state import LATEST, QueryState, in_one_state
from django_keyspace.kv.reads.range_sets import covering_plan
from django_keyspace.kv.reads.scans import ScanReply, cheapest, scan
from django_keyspace.kv.reads.slices import Slice
from django_keyspace.kv.records import Found
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps

_FEW: Final = 10
"""A count up to this is checked against the records, so that it agrees with ``get()`` even on a damaged index."""
PROBES_PER_OBJECT: Final = 24
"""Loading an object from a node and testing it costs about as much as counting this many rows with a probe."""
_COMPARED_ROWS_MAX: Final = 16 * SMALL
"""If all rows of a plan will be read, rivals are counted up to this size to find the smallest."""
_STREAMED_ROWS_MAX: Final = 5 * FIRST_ROWS
"""The largest page of ``iterator()``, which keeps its memory small."""
_LOADED_OFFSET_MAX: Final = PAGE_ROWS_MAX
"""Up to this many objects before a slice are loaded if a cached value needs their deadlines."""


class Cursor:
    """The committed records of a query, in order and in pages. :func:`open_cursor` makes it.

    Arguments:
        where, order: bound terms.
        low, high: the slice.

    Attributes:
        streams: whether to return pages as they are loaded. An object that moves then keeps its former place.
    """

    def __init__(
        self, storage: Storage, state: QueryState, where: Term, order: Order = (), low: int = 0, high: int | None = None
    ) -> None:
        self.storage = storage
        self._state = state
        self.streams = False
        self._where = where
        self._order = total_order(storage.meta, where, order) if order else ()
        self._low = int(low)
        self._high = UNLIMITED if high is None else min(int(high), UNLIMITED)
        self._matches: Matches | None = None
        self._position = 0  # how many results have been passed, including those before the slice

    def _plans(self) -> Steps[list[QueryPlan]]:
        index_state = yield from self.storage.schema.for_reading()
        return make_plans(self.storage.meta, self._where, self._order, index_state.ready)

    def plan(self) -> Steps[QueryPlan]:
        """Return the plan for reading all results."""
        plans = yield from self._plans()
        return (yield from self._choose_plan(plans))

    def _choose_plan(self, plans: list[QueryPlan]) -> Steps[QueryPlan]:
        """Return the smallest narrowed plan if any is small, and otherwise the planner's favourite."""
        favourite = plans[0]
        rivals = [plan for plan in plans if plan.is_narrowed]
        if not rivals or rivals == [favourite]:
            return favourite
        # Counting further pays if all of a plan will be read, and each plan loads objects that it then drops.
        all_drop_objects = all(plan.residual.children for plan in rivals)
        counting_pays = self._high == UNLIMITED and all_drop_objects and favourite is rivals[0]
        rows_max = _COMPARED_ROWS_MAX if counting_pays else SMALL
        smallest, _ = yield from cheapest(self.storage, rivals, rows_max)
        return smallest or favourite

    def _open_matches(self, plan: QueryPlan) -> Steps[Matches]:
        if not plan.uses_index:
            open_walk = KeyWalk if self.streams else KeyWalk.whole
            return open_walk(self.storage, self._state, plan)
        if not self.streams:
            return (yield from Listing.of_all(self.storage, self._state, plan, self._where, SMALL))
        listing = yield from Listing.of_all(self.storage, self._state, plan, self._where, FIRST_ROWS)
        listing.page_rows = FIRST_ROWS
        listing.page_rows_max = _STREAMED_ROWS_MAX
        return listing

    def _open_without_scan(self) -> Steps[tuple[QueryPlan, Matches]]:
        """Find the matches by walking all records, for a query without a state whose scan cannot hold one either.

        Records never move, so this needs no state. If the results stream in an order, only their keys are kept meanwhile.
        """
        storage = self.storage
        plan = walk_by_key(storage.meta, self._where, self._order)
        walk = KeyWalk(storage, self._state, plan)
        walk.may_warn = False  # no further index would help
        if not plan.sort or not self.streams:
            return plan, walk
        keys = yield from walk.read_sorted_keys()
        plan = plan._replace(presorted=plan.sort, sort=())
        # The keys come from many states, so each object counts as written since.
        listing = Listing(storage, self._state, plan, self._where, ScanReply(None, revision=0), keys)
        listing.may_warn = False
        listing.page_rows_max = _STREAMED_ROWS_MAX
        return plan, listing

    def _is_slice_read_at_once(self) -> bool:
        """Return whether the query is a slice that is returned at once.

        If the cursor streams, a slice without an end comes in pages instead, and so does a long one without an order.
        """
        if self._high == UNLIMITED:
            return self._low > 0 and not self.streams
        is_short = self._high - self._low <= PAGE_ROWS_MAX
        return is_short or bool(self._order) or not self.streams

    def next_page(self) -> Steps[list[Found] | None]:
        """Return the next records, which may be none; None at the end.

        The first call chooses the plan. If the results are a slice that is read at once, or have to be sorted, it
        returns them all, and moves the position to the end. Otherwise each call returns the part of one page that lies
        in the slice.
        """
        if max(self._position, self._low) >= self._high:
            return None
        if self._matches is None:
            plans = yield from self._plans()
            try:
                if self._is_slice_read_at_once():
                    records = yield from self._read_whole_slice(plans)
                    self._position = self._high
                    return records
                plan = yield from self._choose_plan(plans)
                self._matches = yield from self._open_matches(plan)
            except TooStale:
                if self._state is not LATEST:
                    raise
                plan, self._matches = yield from self._open_without_scan()
            # An index has the order as of its scan. Objects may have moved since, so they are sorted unless they stream.
            may_need_sorting = bool(self._order) and plan.uses_index and not self.streams
            if plan.sort or may_need_sorting:
                self._position = self._high
                sorted_records = yield from self._matches.read_sorted(self._high)
                return self._skip(sorted_records, self._low)

        page = yield from self._matches.next_page()
        if page is None:
            return None
        start = max(self._low - self._position, 0)
        stop = self._high - self._position
        self._position += len(page)
        return self._skip(page[:stop], start)

    def _read_whole_slice(self, plans: list[QueryPlan]) -> Steps[list[Found]]:
        offset = yield from self._offset_without_loading(plans[0])
        reader = Slice(self.storage, self._state, self._where, offset, self._high)
        if self._order and any(plan.is_ordered for plan in plans):
            records = yield from reader.read_by_best(plans)
        else:
            plan = yield from self._choose_plan(plans)
            records = yield from reader.read_by(plan)
        return self._skip(records, self._low - offset)

    def _offset_without_loading(self, plan: QueryPlan) -> Steps[int]:
        """Return how many of the objects before the slice may be skipped unseen: all of them, or none.

        If one of them expires, the slice moves, so a cached value has to expire too. They are therefore loaded, since their
        records have the deadlines. If they are too many, this method ends the value with the first of all the plan's rows
        to expire instead, which may be too early.
        """
        if not self._low or not needs_deadlines(self.storage.meta):
            return self._low
        if self._low > _LOADED_OFFSET_MAX and (yield from expire_with_plan(self.storage, plan)):
            return self._low
        return 0

    def _skip(self, records: list[Found], count: int) -> list[Found]:
        """Return records without the first ones, which lie before the slice. A cached value still expires with those."""
        if not count:
            return records
        note_found(self.storage, records[:count])
        return records[count:]

    def all(self, enough: int | None = None) -> Steps[list[Found]]:
        """Return all remaining records, or those up to the page that passes ``enough``."""
        records = []
        while (page := (yield from self.next_page())) is not None:
            records += page
            if enough is not None and len(records) > enough:
                break
        return records

    def count(self) -> Steps[int]:
        """Return the number of records in the slice, by counting keys if that is reliable, or else objects."""
        plans = yield from self._plans()
        if self._high <= self._low:
            return 0
        match_count = None
        # A count this small, such as that of exists(), is always taken from the records.
        if self._high <= _FEW:
            plan = yield from self._choose_plan(plans)
        else:
            plan = yield from self._choose_for_count(plans)
            if plan.is_decided_by_keys:
                mark = self._state.mark()
                match_count = yield from self._count_keys(plan)
                if match_count is None:
                    self._state.discard_since(mark)
        if match_count is None:
            match_count = yield from self._count_objects(plan)
        up_to_the_end = min(match_count, self._high)
        return max(up_to_the_end - self._low, 0)

    def _choose_for_count(self, plans: list[QueryPlan]) -> Steps[QueryPlan]:
        """Return the plan to count by: one that is decided by keys, unless another is small enough to be cheaper."""
        storage = self.storage
        for plan in plans:
            if not plan.residual.children and not plan.branches:  # each of its rows is one match
                return plan
        if plans[0].keys is None:  # if the best plan looks up single keys, ranges cannot beat it
            # Ranges of one source may express the whole condition, even with NOT and OR.
            covering = covering_plan(storage.meta, self._where, storage.schema.known.ready)
            if covering is not None:
                return covering

        rivals = [plan for plan in plans if plan.is_narrowed]
        decided_rivals = [plan for plan in rivals if plan.is_decided_by_keys]
        if not decided_rivals:
            return (yield from self._choose_plan(plans))
        if len(rivals) == 1:
            return rivals[0]
        # A plan that has to load its objects costs more for each row.
        weights = [1 if plan.is_decided_by_keys else PROBES_PER_OBJECT for plan in rivals]
        # The result is None if every rival is large. Counting keys is then better than loading objects.
        best, _ = yield from cheapest(storage, rivals, PROBES_PER_OBJECT * SMALL, weights)
        return best or decided_rivals[0]

    def _count_keys(self, plan: QueryPlan) -> Steps[int | None]:
        """Count the matches of a plan that is decided by keys. Returns None if they have to be loaded after all."""
        # This plan looks up single keys. With few, their records have to be checked anyway. Very many are read in
        # pages.
        if plan.keys is not None and not _FEW < len(plan.keys) < SMALL:
            return None
        storage = self.storage
        may_expire = needs_deadlines(storage.meta)
        key_count: int | None
        if plan.ranges and may_expire:
            key_count = yield from count_and_expire(storage, self._state, plan, self._high)
        elif plan.ranges:
            bounds = plan.bounds()
            reply = yield from scan(storage, self._state, bounds, ("count", bounds, plan.probes, self._high))
            key_count = reply.result
        elif may_expire and not (yield from expire_with_plan(storage, plan)):
            key_count = None
        else:  # single keys, or a union whose branches may list an object twice
            listing = yield from Listing.of_all(storage, self._state, plan, self._where, 0)
            key_count = len(listing.keys)
        if key_count is None:
            return None
        # A small count must agree with get(), even if the index is damaged.
        must_check_records = plan.uses_index and 0 < key_count <= _FEW
        return None if must_check_records else key_count

    def _count_objects(self, plan: QueryPlan) -> Steps[int]:
        """Load objects, and count the matches until the end of the slice is reached."""
        is_short = self._high <= SMALL
        # A short count needs only the first matches in the plan's own order, which a slice reads.
        if is_short and not plan.sort:
            records = yield from Slice(self.storage, self._state, self._where, 0, self._high).read_by(plan)
            note_found(self.storage, records)
            return len(records)
        self.streams = is_short  # small pages let the count stop early
        matches = yield from self._open_matches(plan)
        match_count = 0
        while match_count < self._high:
            page = yield from matches.next_page()
            if page is None:
                break
            note_found(self.storage, page)
            match_count += len(page)
        return match_count


class _GuardedCursor(Cursor):
    """The records of a query as a transaction sees them. They come in one page, and the commit depends on them."""

    def __init__(
        self, access: TransactionAccess, state: QueryState, where: Term, order: Order, low: int, high: int | None
    ) -> None:
        super().__init__(access.storage, state, where, order, low, high)
        self._transaction = access.transaction

    def next_page(self) -> Steps[list[Found] | None]:
        if max(self._position, self._low) >= self._high:
            return None
        plans = yield from self._plans()
        self._position = self._high
        if self._state is LATEST:  # even iterator() has to guard what one state has
            return (yield from in_one_state(self.storage, {}, partial(self._read_guarded, plans)))
        return (yield from self._read_guarded(plans, self._state))

    def count(self) -> Steps[int]:
        plans = yield from self._plans()
        if self._high <= self._low:
            return 0
        # The entries of an index change less often than the records.
        decided_plans = [plan for plan in plans if plan.uses_index and plan.is_decided_by_keys and not plan.probes]
        plan = yield from self._choose_plan(decided_plans if plans[0].uses_index and decided_plans else plans)
        match_count = yield from self._reader(plan, self._state).count()
        return max(match_count - self._low, 0)

    def _reader(self, plan: QueryPlan, state: QueryState) -> GuardedReader:
        transaction = self._transaction
        indexes = [leaf.source.index for leaf in plan.leaves()]
        transaction.queried_indexes[self.storage].update(index.name for index in indexes if index is not None)
        return GuardedReader(self.storage, state, transaction.view, transaction.lock, plan, self._where, self._high)

    def _read_guarded(self, plans: list[QueryPlan], state: QueryState) -> Steps[list[Found]]:
        """Return the whole slice. The fewer rows a plan passes, the rarer are conflicts."""
        ordered_plan = next((plan for plan in plans if plan.is_ordered), None)
        if ordered_plan is None or not self._order or self._high == UNLIMITED:
            plan = yield from self._choose_plan(plans)
        else:
            # The ordered plan can stop early. If it passes objects that do not match, a small rival is better.
            rivals = [plan for plan in plans if plan.is_narrowed and plan is not ordered_plan]
            smallest = None
            if rivals and ordered_plan.residual.children:
                smallest, _ = yield from cheapest(self.storage, rivals, SMALL)
            plan = smallest or ordered_plan
        records = yield from self._reader(plan, state).read()
        return self._skip(records, self._low)


def open_cursor(
    access: Access, state: QueryState, where: Term, order: Order = (), low: int = 0, high: int | None = None
) -> Cursor:
    """Return the cursor that reads a query through an access."""
    if isinstance(access, TransactionAccess):
        return _GuardedCursor(access, state, where, order, low, high)
    return Cursor(access.storage, state, where, order, low, high)
