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
from django_keyspace.operations.scanner import PROBES_PER_OBJECT, SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_SPARE_ROWS: Final = 10
"""The first read has this many more rows than the slice, if some of them may not match."""


class Slice:
    """The results from ``low`` up to ``high``."""

    def __init__(self, storage: Storage, where: Term, low: int, high: int) -> None:
        self._storage, self._where, self._low, self._high = storage, where, low, high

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
        # In the order of the key, a decided rival needs to load only the slice. The walk then gets just one short page.
        is_by_key = not ordered.uses_index and not ordered.sort
        decided = next((plan for plan in rivals if plan.is_decided and is_by_key), None)
        narrow, most = None, SMALL
        while narrow is None:
            narrow, size = yield from cheapest(self._storage, rivals, most)
            if self._high <= size // (PROBES_PER_OBJECT if decided else 4):
                if (found := (yield from self._walk(ordered, 1 if decided else size // 4, rivals))) is not None:
                    return found
            narrow, most = narrow or decided, UNLIMITED
        return (yield from self._by_key(narrow, ordered.forward) if is_by_key and narrow.sort else self.by(narrow))

    def by(self, plan: QueryPlan) -> Steps[list[Found]]:
        """Read the slice by one plan."""
        if plan.is_ordered:
            return (yield from self._walk(plan, UNLIMITED, [])) or []
        storage = self._storage
        matches = (yield from Listing.of_all(storage, plan, self._where)) if plan.uses_index else KeyWalk(storage, plan)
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
            return (yield from self._scan(plan, offset, size, loaded_max, rivals))
        walk = KeyWalk(self._storage, plan, size)
        walk.warns = loaded_max == UNLIMITED
        return (yield from walk.between(self._low, self._high, loaded_max))

    def _scan(
        self, plan: QueryPlan, offset: int, size: int, loaded_max: int, rivals: list[QueryPlan]
    ) -> Steps[list[Found] | None]:
        """List some keys and load their objects. If too few match, list twice as many from the same start.

        The answer thus comes from the last listing alone. An object that is newer than its listing may have moved out of
        the slice, so it does not count towards enough.
        """
        storage, levels, dropped = self._storage, levels_of(self._storage, plan), set[bytes]()
        (ranges, *_), examined = levels[0], 0
        while True:
            question = "slice", levels, plan.probes, offset, min(size, UNLIMITED), 0 if dropped else SMALL
            answer = yield from scan(storage, ranges, *question, rivals=rivals if plan.probes else ())
            if answer.result is None:
                return None
            keys, lead, records = answer.result
            if len(keys) > size + loaded_max:
                return None
            if not answer.is_snapshot and plan.uses_index and 0 < offset <= EXACT_MAX:
                offset, size = 0, offset + size
                continue
            listing = Listing(storage, plan, self._where, answer, keys, records)
            listing.keys, listing.warns = [key for key in listing.keys if key not in dropped], False
            if not offset:
                yield from listing.complete()
            low, high = self._low - offset + lead, self._high - offset + lead
            found = yield from listing.in_order(high + size)
            if sum(key not in listing.newer for key, _ in found) >= high:
                return found[low:high]
            if loaded_max == UNLIMITED:
                note_examined(storage, plan, examined, len(keys))
            if len(keys) - lead < size:
                return found[low:high]
            if len(dropped) + listing.examined - len(found) >= loaded_max:
                return None
            if len(found) < high + size:
                dropped |= set(keys).difference(key for key, _ in found)
            size, examined = 2 * len(keys) + _SPARE_ROWS, len(keys)
