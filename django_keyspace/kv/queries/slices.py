"""Chooses how to read a slice of a query's results, so that few objects before or after it are loaded.

A plan is *ordered* if its source has the wanted order. Walking it can stop after the slice, but may pass many objects that do
not match. A *rival* is a plan that the conditions narrow. It passes only likely matches, but has to sort them all. There are
no statistics that would tell which is cheaper, so the ordered plan is tried first, with a limit on the work that it may waste.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from django_keyspace.kv.queries.matches import FIRST_ROWS, KeyWalk, Listing, Matches
from django_keyspace.kv.queries.planner import QueryPlan
from django_keyspace.kv.queries.scans import cheapest
from django_keyspace.kv.queries.slice_scan import SliceScan, first_window
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Found
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_ROWS_PER_WASTED_LOAD: Final = 2
"""A walk may load one object in vain for this many rows of the rival. Giving up then adds half to the rival's cost."""
_KEYS_PER_WASTED_LOAD: Final = 8
"""The same for a rival that only has to list its keys, which is cheaper than loading its objects."""


class Slice:
    """The results from ``low`` up to ``high``."""

    def __init__(self, storage: Storage, where: Term, low: int, high: int) -> None:
        self._storage = storage
        self._where = where
        self._low = low
        self._high = high
        self._has_given_way = False

    def by_best(self, plans: list[QueryPlan]) -> Steps[list[Found]]:
        """Read the slice by an ordered plan, or by a rival if that turns out to be cheaper. Some plan must be ordered."""
        ordered = _best_ordered(plans)
        rivals = [plan for plan in plans if plan.is_narrowed and plan is not ordered]
        wastes_nothing = not ordered.rest.children  # each of its rows is a match
        if wastes_nothing or not rivals:
            return (yield from self.by(ordered))
        if ordered.is_decided:
            return (yield from self._by_probing(ordered, rivals))
        return (yield from self._by_testing_objects(ordered, rivals))

    def by(self, plan: QueryPlan) -> Steps[list[Found]]:
        """Read the slice by one plan."""
        if not plan.is_ordered:
            return (yield from self._of_all(plan))
        found = yield from self._walk(plan, UNLIMITED, rivals=[])
        return found or []  # a walk without limits never gives up

    def _by_probing(self, ordered: QueryPlan, rivals: list[QueryPlan]) -> Steps[list[Found]]:
        """Walk a plan whose probes decide which objects match. The scan itself notices if a rival is cheaper."""
        found = yield from self._walk(ordered, UNLIMITED, rivals)
        if found is not None:
            return found
        smallest = None
        if len(rivals) > 1:
            smallest, _ = yield from cheapest(self._storage, rivals, UNLIMITED)
        return (yield from self.by(smallest or rivals[0]))

    def _by_testing_objects(self, ordered: QueryPlan, rivals: list[QueryPlan]) -> Steps[list[Found]]:
        """Walk a plan whose objects have to be loaded and tested. The size of the smallest rival limits the waste."""
        is_in_key_order = not ordered.uses_index and not ordered.sort
        # In the order of the key, a decided rival can sort its keys, and then loads only the slice.
        rival_of_keys = None
        if is_in_key_order:
            rival_of_keys = next((plan for plan in rivals if plan.is_decided), None)
        rows_per_load = _KEYS_PER_WASTED_LOAD if rival_of_keys else _ROWS_PER_WASTED_LOAD

        # Counting large rivals takes time, so the first pass counts only up to SMALL. A second pass counts them fully.
        rival = None
        counted_max = SMALL
        while rival is None:
            rival, rival_rows = yield from cheapest(self._storage, rivals, counted_max)
            wasted_max = rival_rows // rows_per_load
            # The walk loads all objects up to the end of the slice, so it has a chance only if the limit is well above that.
            has_a_chance = 2 * self._high <= wasted_max and not self._has_given_way
            if has_a_chance:
                found = yield from self._walk(ordered, wasted_max, rivals)
                if found is not None:
                    return found
            rival = rival or rival_of_keys  # even a large one is cheap enough
            counted_max = UNLIMITED

        if is_in_key_order and rival.sort:
            return (yield from self._by_sorting_keys(rival, ordered.forward))
        return (yield from self.by(rival))

    def _of_all(self, plan: QueryPlan) -> Steps[list[Found]]:
        """Read a plan from its beginning, and sort its matches if the query has an order."""
        matches: Matches
        if plan.uses_index:
            matches = yield from Listing.of_all(self._storage, plan, self._where)
        else:
            matches = KeyWalk(self._storage, plan)
        if not plan.sort and not plan.presorted:
            found = yield from matches.between(self._low, self._high)
            return found or []
        in_order = yield from matches.in_order(self._high)
        return in_order[self._low :]

    def _by_sorting_keys(self, plan: QueryPlan, forward: bool) -> Steps[list[Found]]:
        """Read a slice in the order of the key: sort the keys of a plan, and load objects only until the slice is full."""
        listing = yield from Listing.of_all(self._storage, plan, self._where, FIRST_ROWS)
        # The objects before the slice need no loading if each key is known to be a match.
        skipped = self._low if plan.is_decided and listing.is_snapshot else 0
        keys = sorted(listing.keys, reverse=not forward)
        listing.keys = keys[skipped:]
        listing.page_rows = self._high - skipped
        found = yield from listing.between(self._low - skipped, self._high - skipped)
        return found or []

    def _walk(self, plan: QueryPlan, wasted_max: int, rivals: list[QueryPlan]) -> Steps[list[Found] | None]:
        """Read an ordered plan. Returns None if it gives way to a rival, or would load ``wasted_max`` objects in vain."""
        offset, size = first_window(plan, self._low, self._high)
        # Records can be listed directly. A scan pays only if it orders ties, skips an offset, or joins several ranges.
        saves_calls = plan.is_exact and (offset > 0 or len(plan.ranges) > 1)
        if not plan.uses_index and not plan.sort and not saves_calls:
            walk = KeyWalk(self._storage, plan, size)
            walk.warns = wasted_max == UNLIMITED  # with a limit, the query has an index to fall back on
            return (yield from walk.between(self._low, self._high, wasted_max))

        if not plan.ranges:  # the plan looks up single keys, so there is nothing to walk
            return (yield from self._of_all(plan))

        scan = SliceScan(self._storage, self._where, plan, self._low, self._high, wasted_max, rivals)
        found = yield from scan.read()
        self._has_given_way = scan.has_given_way
        return found


def _best_ordered(plans: list[QueryPlan]) -> QueryPlan:
    """Return the first ordered plan whose keys decide which objects match, or else the first ordered one."""
    ordered = [plan for plan in plans if plan.is_ordered]
    for plan in ordered:
        if plan.is_decided:
            return plan
    return ordered[0]
