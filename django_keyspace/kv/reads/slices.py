"""Chooses how to read a slice of a query's results, so that few objects before or after it are loaded.

A plan is *ordered* if its source has the query's order. Walking it can stop after the slice, but may pass many objects
that do not match. A *rival* is a plan that the conditions narrow. It passes only likely matches, but has to sort them
all. There are no statistics that would tell which is cheaper, so the ordered plan is tried first, with a limit on the
work that it may waste.

A plan's *residual* holds the conditions that its ranges do not enforce. The plan is *decided by keys* if there are
none, or if *probes* enforce them by looking for each object's entry in other indexes. Otherwise objects have to be
loaded and tested. ``plan.sort`` is the part of the order that the plan's source does not provide.
"""

from typing import Final

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.reads.matches import FIRST_ROWS, KeyWalk, Listing, Matches
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import QueryState
from django_keyspace.kv.reads.scans import cheapest
from django_keyspace.kv.reads.slice_scan import SliceScan, first_window
from django_keyspace.kv.records import Found
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps

_ROWS_PER_WASTED_LOAD: Final = 2
"""A walk may load one object in vain for this many rows of the rival. Giving up then adds half to the rival's cost."""
_KEYS_PER_WASTED_LOAD: Final = 8
"""The same for a rival that only has to list its keys, which is cheaper than loading its objects."""


class Slice:
    """The results from ``low`` up to ``high``."""

    def __init__(self, storage: Storage, state: QueryState, where: Term, low: int, high: int) -> None:
        self._storage = storage
        self._state = state
        self._where = where
        self._low = low
        self._high = high
        self._scan_found_cheaper_rival = False

    def read_by_best(self, plans: list[QueryPlan]) -> Steps[list[Found]]:
        """Read the slice by an ordered plan, or by a rival if that turns out to be cheaper. Some plan must be ordered."""
        ordered = _best_ordered(plans)
        rivals = [plan for plan in plans if plan.is_narrowed and plan is not ordered]
        wastes_nothing = not ordered.residual.children  # each of its rows is a match
        if wastes_nothing or not rivals:
            return (yield from self.read_by(ordered))
        if ordered.is_decided_by_keys:
            return (yield from self._read_by_probing(ordered, rivals))
        return (yield from self._read_by_testing_objects(ordered, rivals))

    def read_by(self, plan: QueryPlan) -> Steps[list[Found]]:
        """Read the slice by one plan."""
        if not plan.is_ordered:
            return (yield from self._read_whole_plan(plan))
        records = yield from self._walk(plan, UNLIMITED, rivals=[])
        return records or []  # a walk without limits never gives up

    def _read_by_probing(self, ordered: QueryPlan, rivals: list[QueryPlan]) -> Steps[list[Found]]:
        """Walk a plan whose probes decide which objects match. The scan itself notices if a rival is cheaper."""
        mark = self._state.mark()
        records = yield from self._walk(ordered, UNLIMITED, rivals)
        if records is not None:
            return records
        self._state.discard_since(mark)
        smallest = None
        if len(rivals) > 1:
            smallest, _ = yield from cheapest(self._storage, rivals, UNLIMITED)
        return (yield from self.read_by(smallest or rivals[0]))

    def _read_by_testing_objects(self, ordered: QueryPlan, rivals: list[QueryPlan]) -> Steps[list[Found]]:
        """Walk an ordered plan whose objects have to be loaded and tested, and fall back on the smallest rival.

        The walk may load objects in vain up to a fraction of that rival's size, so trying it first never costs much
        more than the rival alone.
        """
        is_in_key_order = not ordered.uses_index and not ordered.sort
        # In the order of the key, a decided rival can sort its keys, and then loads only the slice.
        keys_only_rival = None
        if is_in_key_order:
            keys_only_rival = next((plan for plan in rivals if plan.is_decided_by_keys), None)
        rows_per_wasted_load = _KEYS_PER_WASTED_LOAD if keys_only_rival else _ROWS_PER_WASTED_LOAD

        # Counting large rivals takes time, so the first pass counts only up to SMALL. A second pass counts them fully.
        rival = None
        count_limit = SMALL
        while rival is None:
            # If every rival reaches the limit, this gives None and the limit.
            rival, rival_rows = yield from cheapest(self._storage, rivals, count_limit)
            wasted_max = rival_rows // rows_per_wasted_load
            # The walk loads all objects up to the end of the slice, so it has a chance only if the limit is well above that.
            has_a_chance = 2 * self._high <= wasted_max and not self._scan_found_cheaper_rival
            if has_a_chance:
                mark = self._state.mark()
                records = yield from self._walk(ordered, wasted_max, rivals)
                if records is not None:
                    return records
                self._state.discard_since(mark)
            rival = rival or keys_only_rival  # even a large one is cheap enough
            count_limit = UNLIMITED

        if is_in_key_order and rival.sort:
            return (yield from self._read_by_sorting_keys(rival, ordered.forward))
        return (yield from self.read_by(rival))

    def _read_whole_plan(self, plan: QueryPlan) -> Steps[list[Found]]:
        """Read a plan from its beginning, and sort its matches if the query has an order."""
        matches: Matches
        if plan.uses_index:
            matches = yield from Listing.of_all(self._storage, self._state, plan, self._where)
        elif plan.sort:
            matches = KeyWalk.whole(self._storage, self._state, plan)
        else:
            matches = KeyWalk(self._storage, self._state, plan)
        if not plan.sort and not plan.presorted:
            records = yield from matches.read_slice(self._low, self._high)
            return records or []
        sorted_records = yield from matches.read_sorted(self._high)
        return sorted_records[self._low :]

    def _read_by_sorting_keys(self, plan: QueryPlan, forward: bool) -> Steps[list[Found]]:
        """Read a slice in the order of the key: sort the keys of a plan, and load objects only until the slice is full."""
        listing = yield from Listing.of_all(self._storage, self._state, plan, self._where, FIRST_ROWS)
        # The objects before the slice need no loading if each key is known to be a match.
        skipped = self._low if plan.is_decided_by_keys else 0
        keys = sorted(listing.keys, reverse=not forward)
        listing.keys = keys[skipped:]
        listing.page_rows = self._high - skipped
        records = yield from listing.read_slice(self._low - skipped, self._high - skipped)
        return records or []

    def _walk(self, plan: QueryPlan, wasted_max: int, rivals: list[QueryPlan]) -> Steps[list[Found] | None]:
        """Read the slice by an ordered plan.

        Returns None if the scan finds a rival cheaper, or if ``wasted_max`` objects would be loaded in vain.
        """
        offset, size = first_window(plan, self._low, self._high)
        # Records can be listed directly. A scan pays only if it orders ties, skips an offset, or joins several ranges.
        saves_calls = plan.has_exact_ranges and (offset > 0 or len(plan.ranges) > 1)
        if not plan.uses_index and not plan.sort and not saves_calls:
            walk = KeyWalk(self._storage, self._state, plan, size)
            walk.may_warn = wasted_max == UNLIMITED  # with a limit, the query has an index to fall back on
            return (yield from walk.read_slice(self._low, self._high, wasted_max))

        if not plan.ranges:  # the plan looks up single keys, so there is nothing to walk
            return (yield from self._read_whole_plan(plan))

        scan = SliceScan(self._storage, self._state, self._where, plan, self._low, self._high, wasted_max, rivals)
        records = yield from scan.read()
        self._scan_found_cheaper_rival = scan.has_given_way
        return records


def _best_ordered(plans: list[QueryPlan]) -> QueryPlan:
    """Return the first ordered plan whose keys decide which objects match, or else the first ordered one."""
    ordered = [plan for plan in plans if plan.is_ordered]
    for plan in ordered:
        if plan.is_decided_by_keys:
            return plan
    return ordered[0]
