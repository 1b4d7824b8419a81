"""Finds a slice of a query's results, without loading the objects before or after it where keys can tell."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from django_keyspace.kv.queries.matches import FIRST_ROWS, KeyWalk, Listing
from django_keyspace.kv.queries.paged_reader import EXACT_MAX
from django_keyspace.kv.queries.planner import QueryPlan
from django_keyspace.kv.queries.scan_warning import note_examined
from django_keyspace.kv.queries.scans import cheapest, scan
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.queries.ties import levels_of
from django_keyspace.kv.records import Found
from django_keyspace.operations.scanner import SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_SPARE_ROWS: Final = 10
"""The first read has this many more rows than the slice, if some of them may not match."""


class Slice:
    """The results from ``low`` up to ``high``."""

    def __init__(self, storage: Storage, where: Term, low: int, high: int) -> None:
        self._storage, self._where, self._low, self._high = storage, where, low, high
        self._has_given_way = False

    def by_best(self, plans: list[QueryPlan]) -> Steps[list[Found]]:
        """Walk a plan that has the order, until that costs as much as sorting the objects of a narrower plan."""
        ordered = min((plan for plan in plans if plan.is_ordered), key=lambda plan: not plan.is_decided)
        rivals = [plan for plan in plans if plan.is_narrowed and plan is not ordered and ordered.rest.children]
        if not rivals:
            return (yield from self.by(ordered))
        if ordered.is_decided:
            if (found := (yield from self._walk(ordered, UNLIMITED, rivals))) is not None:
                return found
            narrow, _ = (yield from cheapest(self._storage, rivals, UNLIMITED)) if len(rivals) > 1 else (None, 0)
            return (yield from self.by(narrow or rivals[0]))
        # In the order of the key, a decided rival needs to load only the slice. That makes it cheaper.
        is_by_key = not ordered.uses_index and not ordered.sort
        decided = next((plan for plan in rivals if plan.is_decided and is_by_key), None)
        narrow, most = None, SMALL
        while narrow is None:
            narrow, size = yield from cheapest(self._storage, rivals, most)
            if self._high <= (loaded_max := size // (8 if decided else 2)) // 2 and not self._has_given_way:
                if (found := (yield from self._walk(ordered, loaded_max, rivals))) is not None:
                    return found
            narrow, most = narrow or decided, UNLIMITED
        return (yield from self._by_key(narrow, ordered.forward) if is_by_key and narrow.sort else self.by(narrow))

    def by(self, plan: QueryPlan) -> Steps[list[Found]]:
        """Read the slice by one plan."""
        if plan.is_ordered:
            return (yield from self._walk(plan, UNLIMITED, [])) or []
        return (yield from self._of_all(plan))

    def _of_all(self, plan: QueryPlan) -> Steps[list[Found]]:
        storage = self._storage
        matches = (yield from Listing.of_all(storage, plan, self._where)) if plan.uses_index else KeyWalk(storage, plan)
        if not plan.sort and not plan.presorted:
            return (yield from matches.between(self._low, self._high)) or []
        return (yield from matches.in_order(self._high))[self._low :]

    def _by_key(self, plan: QueryPlan, forward: bool) -> Steps[list[Found]]:
        """Sort the keys of a plan instead of its objects."""
        listing = yield from Listing.of_all(self._storage, plan, self._where, FIRST_ROWS)
        skipped = self._low if plan.is_decided and listing.is_snapshot else 0
        listing.keys, listing.rows = sorted(listing.keys, reverse=not forward)[skipped:], self._high - skipped
        return (yield from listing.between(self._low - skipped, self._high - skipped)) or []

    def _walk(self, plan: QueryPlan, loaded_max: int, rivals: list[QueryPlan]) -> Steps[list[Found] | None]:
        """Read an ordered plan. Returns None if that takes too many objects or probes."""
        offset = self._low if plan.is_decided else 0
        size = self._high - offset + (0 if plan.is_decided else _SPARE_ROWS)
        needs_scan = plan.sort or (plan.is_exact and (offset or len(plan.ranges) > 1))
        if plan.uses_index or needs_scan:
            return (
                yield from self._scan(plan, offset, size, loaded_max, rivals) if plan.ranges else self._of_all(plan)
            )
        walk = KeyWalk(self._storage, plan, size)
        walk.warns = loaded_max == UNLIMITED
        return (yield from walk.between(self._low, self._high, loaded_max))

    def _scan(
        self, plan: QueryPlan, offset: int, size: int, loaded_max: int, rivals: list[QueryPlan]
    ) -> Steps[list[Found] | None]:
        """List some keys and load their objects. If too few match, list up to twice as many from the same start.

        The answer thus comes from the last listing alone. An object that is newer than its listing may have moved out of
        the slice, so it does not count towards enough.
        """
        storage, levels, dropped = self._storage, levels_of(self._storage, plan), set[bytes]()
        ranges, *_ = levels[0]
        examined = 0
        while True:
            question = "slice", levels, plan.probes, offset, min(size, UNLIMITED), 0 if dropped else SMALL
            answer = yield from scan(storage, ranges, *question, rivals=rivals if plan.probes else ())
            if answer.result is None:
                self._has_given_way = True
                return None
            keys, lead, is_full, records = answer.result
            if len(keys) > size + loaded_max:
                return None
            if not answer.is_snapshot and offset <= EXACT_MAX and ((offset and plan.uses_index) or levels[1:]):
                offset, size, levels = 0, offset + size, levels[:1]  # moving objects may have shifted the positions
                continue
            listing = Listing(storage, plan, self._where, answer, keys, records)
            listing.keys, listing.warns = [key for key in listing.keys if key not in dropped], False
            if not offset:
                yield from listing.complete()
            low, high = self._low - offset + lead, self._high - offset + lead
            found = yield from listing.in_order(high + size)
            settled = [key for key, _ in found if key not in listing.newer]
            if len(settled) >= high:
                return found[low:high]
            if loaded_max == UNLIMITED:
                note_examined(storage, plan, examined, len(keys))
            if not is_full:
                return found[low:high]
            if len(dropped) + listing.examined - len(found) >= loaded_max:
                return None
            if len(found) < high + size:
                dropped |= set(keys).difference(key for key, _ in found)
            examined = len(keys)
            size = examined + min(examined, 2 * (high - len(settled)) * examined // (len(settled) + 1)) + _SPARE_ROWS
