"""Chooses a query's plan, and returns its records or their number.

There are no statistics: if several plans are possible, one scan compares their sizes. Such earlier reads only choose the
question. The keys of the answer come from one read, so that objects which move in an index need no correction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from django_keyspace.kv.queries.matches import FIRST_ROWS, KeyWalk, Listing, Matches
from django_keyspace.kv.queries.paged_reader import EXACT_MAX
from django_keyspace.kv.queries.planner import QueryPlan, make_plans, total_order
from django_keyspace.kv.queries.range_sets import covering_plan
from django_keyspace.kv.queries.scan_warning import ScanWarning as ScanWarning  # warning filters may name this path
from django_keyspace.kv.queries.scans import cheapest, scan
from django_keyspace.kv.queries.slices import Slice
from django_keyspace.kv.queries.terms import Order, Term
from django_keyspace.kv.records import Found
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.scanner import SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_FEW: Final = 10
"""A count up to this is checked against the records, so that it agrees with ``get()`` even on a damaged index."""
PROBES_PER_OBJECT: Final = 24
"""Loading an object from a node and testing it costs about as much as counting this many rows with a probe."""


class Cursor:
    """The records of a query, in order and in pages.

    Arguments:
        where, order: bound terms.
        low, high: the slice.

    Attributes:
        streams: whether to return pages as they are loaded. An object that moves then keeps its former place.
    """

    def __init__(self, storage: Storage, where: Term, order: Order = (), low: int = 0, high: int | None = None) -> None:
        self.storage, self._where = storage, where
        self.streams = False
        self._order = total_order(storage.meta, where, order) if order else ()
        self._low, self._high = int(low), UNLIMITED if high is None else min(int(high), UNLIMITED)
        self._matches: Matches | None = None
        self._position = 0

    def _plans(self) -> Steps[list[QueryPlan]]:
        state = yield from self.storage.schema.for_reading()
        return make_plans(self.storage.meta, self._where, self._order, state.ready)

    def plan(self) -> Steps[QueryPlan]:
        """Return the plan for reading all results."""
        return (yield from self._choose((yield from self._plans())))

    def _choose(self, plans: list[QueryPlan]) -> Steps[QueryPlan]:
        rivals = [plan for plan in plans if plan.is_narrowed]
        if rivals in ([], plans[:1]):
            return plans[0]
        # Without a slice, all of a plan is read, so that further counting pays.
        reads_all = self._high == UNLIMITED and all(plan.rest.children for plan in rivals) and plans[0] is rivals[0]
        small, _ = yield from cheapest(self.storage, rivals, 16 * SMALL if reads_all else SMALL)
        return small or plans[0]

    def _open(self, plan: QueryPlan) -> Steps[Matches]:
        if not plan.uses_index:
            return KeyWalk(self.storage, plan)
        listing = yield from Listing.of_all(self.storage, plan, self._where, FIRST_ROWS if self.streams else SMALL)
        if self.streams:
            listing.rows, listing.rows_max = FIRST_ROWS, 5 * FIRST_ROWS
        return listing

    def _is_one_page(self) -> bool:
        """Return whether the query is a slice that is returned at once."""
        if self._high == UNLIMITED:
            return bool(self._low) and not self.streams
        return not self.streams or bool(self._order) or self._high - self._low <= PAGE_ROWS_MAX

    def next_page(self) -> Steps[list[Found] | None]:
        """Return the next records, which may be none; None at the end."""
        low, high = self._low, self._high
        if max(self._position, low) >= high:
            return None
        if self._matches is None:
            plans = yield from self._plans()
            if self._is_one_page():
                self._position, wanted = high, Slice(self.storage, self._where, low, high)
                if self._order and any(plan.is_ordered for plan in plans):
                    return (yield from wanted.by_best(plans))
                return (yield from wanted.by((yield from self._choose(plans))))
            self._matches = yield from self._open(plan := (yield from self._choose(plans)))
            if plan.sort or (self._order and plan.uses_index and not self.streams):
                self._position = high
                return (yield from self._matches.in_order(high))[low:]
        if (page := (yield from self._matches.next_page())) is None:
            return None
        start, self._position = self._position, self._position + len(page)
        return page[max(low - start, 0) : high - start]

    def all(self) -> Steps[list[Found]]:
        """Return all remaining records."""
        found = []
        while (page := (yield from self.next_page())) is not None:
            found += page
        return found

    def count(self) -> Steps[int]:
        """Return the number of records in the slice."""
        plans, most = (yield from self._plans()), self._high
        if most <= self._low:
            return 0
        plan = yield from (self._choose_for_count(plans) if most > _FEW else self._choose(plans))
        number = (yield from self._count_keys(plan)) if most > _FEW and plan.is_decided else None
        if number is None and most <= SMALL and not plan.sort:
            number = len((yield from Slice(self.storage, self._where, 0, most).by(plan)))
        elif number is None:
            self.streams = most <= SMALL
            matches, number = (yield from self._open(plan)), 0
            while number < most and (page := (yield from matches.next_page())) is not None:
                number += len(page)
        return max(min(number, most) - self._low, 0)

    def _choose_for_count(self, plans: list[QueryPlan]) -> Steps[QueryPlan]:
        """Prefer a plan whose keys decide, unless another one is small enough to be cheaper."""
        storage = self.storage
        if exact := next((plan for plan in plans if not plan.rest.children and not plan.branches), None):
            return exact
        if plans[0].keys is None and (exact := covering_plan(storage.meta, self._where, storage.schema.known.ready)):
            return exact
        rivals = [plan for plan in plans if plan.is_narrowed]
        if not (decided := [plan for plan in rivals if plan.is_decided]):
            return (yield from self._choose(plans))
        if len(rivals) == 1:
            return rivals[0]
        weights = [1 if plan.is_decided else PROBES_PER_OBJECT for plan in rivals]
        best, _ = yield from cheapest(storage, rivals, PROBES_PER_OBJECT * SMALL, weights)
        return best or decided[0]

    def _count_keys(self, plan: QueryPlan) -> Steps[int | None]:
        """Return the number of a plan's objects; None if they have to be loaded."""
        if plan.keys is not None and not _FEW < len(plan.keys) < SMALL:
            return None
        if not plan.ranges:
            listing = yield from Listing.of_all(self.storage, plan, self._where, 0)
            number, is_reliable = len(listing.keys), listing.is_snapshot
        else:
            bounds = plan.bounds()
            number, _, is_snapshot = yield from scan(self.storage, bounds, "count", bounds, plan.probes, self._high)
            is_reliable = is_snapshot or number > EXACT_MAX or not plan.uses_index
        return number if is_reliable and not (0 < number <= _FEW and plan.uses_index) else None
