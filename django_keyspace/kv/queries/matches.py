"""Loads the records of a plan in pages, and keeps those that match.

The key of a record never moves, so a :class:`KeyWalk` can read records page by page. An index entry can move, so a
:class:`Listing` takes all its keys from one scan. Either finds an object exactly once if it matches throughout.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final

from django_keyspace.kv.persistence.storage import Storage
from django_keyspace.kv.queries.batches import matching
from django_keyspace.kv.queries.lookups import joined
from django_keyspace.kv.queries.paged_reader import Answer
from django_keyspace.kv.queries.planner import QueryPlan
from django_keyspace.kv.queries.scan_warning import note_examined
from django_keyspace.kv.queries.scans import scan
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Data, Found
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.scanner import SMALL, UNLIMITED
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import revision_of

FIRST_ROWS: Final = 50
"""Rows of the first page; each further page has twice as many, up to the most that one call returns."""


class Matches:
    """Base class of the sources of records.

    Attributes:
        rows, rows_max: the size of the next page, and of the largest one.
        examined: how many objects were loaded.
        warns: whether loading many objects may cause a ``ScanWarning``.
        newer: the keys of the objects that were written after their entries were read, and may be out of order.
    """

    def __init__(self, storage: Storage, plan: QueryPlan, rows: int) -> None:
        self._storage, self._plan, self.rows = storage, plan, rows
        self.rows_max, self.examined, self.warns = PAGE_ROWS_MAX, 0, True
        self.newer: set[bytes] = set()

    def _load(self, rows: int) -> Steps[list[Found] | None]:
        raise NotImplementedError

    def _matching(self, found: list[Found]) -> list[Found]:
        raise NotImplementedError

    def next_page(self) -> Steps[list[Found] | None]:
        """Return the next records that match, which may be none; None at the end."""
        storage, rows = self._storage, min(self.rows, self.rows_max)
        if (found := (yield from self._load(rows))) is None:
            return None
        if self.warns:
            note_examined(storage, self._plan, self.examined, self.examined + len(found))
        self.rows, self.examined = 2 * rows, self.examined + len(found)
        return self._matching((yield from storage.filled(found)) if storage.schema.known.unfilled else found)

    def between(self, low: int, high: int, examined_max: int = UNLIMITED) -> Steps[list[Found] | None]:
        """Return a slice in the source's order; None if the matches so far put it beyond ``examined_max`` objects."""
        found, position = list[Found](), 0
        while position < high and (page := (yield from self.next_page())) is not None:
            found += page[max(low - position, 0) : high - position]
            position += len(page)
            if position < high and examined_max != UNLIMITED:
                if (needed := self.examined * high // (position + 1)) >= examined_max:
                    return None
                self.rows = max(self.rows, needed)
        return found

    def in_order(self, most: int = UNLIMITED) -> Steps[list[Found]]:
        """Load all matches, and return the first ones in the plan's order."""
        storage, order = self._storage, self._plan.presorted + self._plan.sort
        found, keyed = list[Found](), list[tuple[list[bytes], Found]]()
        while (page := (yield from self.next_page())) is not None:
            found += page
            if self._plan.sort or (order and self.newer):
                read = storage.row_reader(sort.term for sort in order)
                rows = (read(storage.current_data(record)) for _, record in found)
                keyed += zip([[sort.key(row) for sort in order] for row in rows], found, strict=True)
                found = []
                if len(keyed) > 2 * most + PAGE_ROWS_MAX:
                    keyed = sorted(keyed, key=itemgetter(0))[:most]
        return (found or [each for _, each in sorted(keyed, key=itemgetter(0))])[:most]


class KeyWalk(Matches):
    """Reads a plan that uses no index."""

    def __init__(self, storage: Storage, plan: QueryPlan, rows: int = 0) -> None:
        super().__init__(storage, plan, rows or FIRST_ROWS)
        self._keys, self._ranges = plan.keys, list(reversed(plan.ranges))

    def _load(self, rows: int) -> Steps[list[Found] | None]:
        storage, forward, start = self._storage, self._plan.forward, len(self._plan.source.prefix)
        if self._keys:
            keys, self._keys = self._keys[:PAGE_ROWS_MAX], self._keys[PAGE_ROWS_MAX:]
            records = yield from storage.read_keys(keys)
            return [(key[start:], record) for key, record in zip(keys, records, strict=True) if record]
        if not self._ranges:
            return None
        wanted = self._ranges.pop()
        listed, more = yield "list", storage.database, *wanted.walk(forward), rows, True
        last, _ = listed[-1] if listed else (b"", b"")
        if not wanted.covers(last):
            listed = [(key, record) for key, record in listed if wanted.covers(key)]
        elif more:
            self._ranges.append(wanted._replace(low=last + b"\0") if forward else wanted._replace(high=last))
        return [(key[start:], record) for key, record in listed]

    def _matching(self, found: list[Found]) -> list[Found]:
        return matching(self._storage, self._plan.rest, found) if self._plan.rest.children else found


class Listing(Matches):
    """Loads the objects that a scan has named. The record decides: each is tested against the whole condition.

    Arguments:
        records: those of the keys, if the scan has returned them.

    Attributes:
        keys: the objects to load. The caller may change them before the first page.
        records: the records that need no loading, by key.
    """

    def __init__(
        self,
        storage: Storage,
        plan: QueryPlan,
        where: Term,
        answer: Answer,
        keys: Sequence[bytes],
        records: Iterable[bytes | None] = (),
    ) -> None:
        super().__init__(storage, plan, PAGE_ROWS_MAX)
        self._where, self._revision, self.is_snapshot = where, answer.revision, answer.is_snapshot
        self.keys, self._position = list(dict.fromkeys(keys)), 0
        self.records = dict(zip(keys, records, strict=False))
        self._branch_tests: dict[bytes, list[Callable[[Data], object]]] = {}

    @classmethod
    def of_all(cls, storage: Storage, plan: QueryPlan, where: Term, records_max: int = SMALL) -> Steps[Listing]:
        """List all objects of a plan."""
        leaves = plan.leaves()
        parts = [(leaf.bounds(), leaf.probes, leaf.keys or ()) for leaf in leaves]
        ranges = [each for bounds, *_ in parts for each in bounds]
        answer = yield from scan(storage, ranges, "keys", parts, plan.forward, records_max)
        keys_by_leaf, records = answer.result
        listing = cls(storage, plan, where, answer, list(chain.from_iterable(keys_by_leaf)), records)
        for leaf, keys in zip(leaves, keys_by_leaf, strict=True) if plan.branches else ():
            passes = storage.evaluator(joined(*leaf.used, leaf.rest))
            for key in keys:
                listing._branch_tests.setdefault(key, []).append(passes)
        yield from listing.complete()
        return listing

    def complete(self) -> Steps[None]:
        """If the keys are no snapshot, add those of all objects that were written since, and so may have been missed."""
        if self.is_snapshot or not self._plan.uses_index:
            return
        prefix, keys = self._storage.meta.record_prefix, dict.fromkeys(self.keys)
        last: bytes | None = b""
        while last is not None:
            rows, last = yield from self._storage.page(prefix, last)
            keys.update((key[len(prefix) :], None) for key, record in rows if self._is_newer(record))
        self.keys = list(keys)

    def _is_newer(self, record: bytes) -> bool:
        return bool(revision_of(record)[0] > self._revision)

    def _load(self, rows: int) -> Steps[list[Found] | None]:
        keys, self._position = self.keys[self._position : self._position + rows], self._position + rows
        if not keys:
            return None
        known, loaded = self.records, {}
        if lacking := [key for key in keys if key not in known]:
            loaded, revision = (
                dict(zip(lacking, (yield from self._storage.read_many(lacking)), strict=True)),
                (self._revision,),
            )
            self.newer.update([key for key, record in loaded.items() if record and revision_of(record) > revision])
        return [(key, record) for key in keys if (record := loaded.get(key) or known.get(key))]

    def _matching(self, found: list[Found]) -> list[Found]:
        if self._plan.branches:
            return list(filter(self._meets_its_branch, found))
        return matching(self._storage, self._where, found) if self._where.children else found

    def _meets_its_branch(self, found: Found) -> bool:
        """Test an object against the branches that have listed it, since a union may have thousands."""
        key, record = found
        tests = [self._storage.evaluator(self._where)] if self._is_newer(record) else self._branch_tests[key]
        data = self._storage.current_data(record)
        return any(passes(data) for passes in tests)
