"""Loads the records of a plan in pages, and keeps those that match.

The key of a record never moves, so a :class:`KeyWalk` can read records page by page. An index entry can move, so a
:class:`Listing` takes all its keys from one scan. Either finds an object exactly once if it matches throughout,
even if its reads see several states, as those of ``iterator()`` do.

A ``Found`` is a pair of an object's key and its record. A *row* is a key in the store, which includes the prefix of the
records or of an index. Methods that return ``Steps`` yield operations to the store, and receive their results.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.queries.lookups import joined
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.reads.batches import matching
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import QueryState
from django_keyspace.kv.reads.scan_warning import warn_if_scan_passes_limit
from django_keyspace.kv.reads.scans import ScanReply, scan
from django_keyspace.kv.reads.sorting import Sorter
from django_keyspace.kv.records import Found
from django_keyspace.kv.writes.computed_defaults import store_defaults
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED, KeysResult
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import revision_of

FIRST_ROWS: Final = 50
"""Rows of the first page; each further page has twice as many, up to the most that one call returns."""
_WHOLE_FIRST_ROWS: Final = 400
"""The same if all rows will be read. Most results then fit into one page, and repeating it in a held state costs little."""
_LONG_WALK_ROWS: Final = 190
"""Beyond pages of this size, they grow twice as fast. That makes up for the call that ends a held state."""


class Matches:
    """Base class of the sources of records.

    Attributes:
        page_rows, page_rows_max: the size of the next page, and of the largest one.
        loaded_count: how many objects were loaded.
        may_warn: whether loading many objects may cause a ``ScanWarning``.
        changed_since_scan: the keys of the objects that were written after their entries were read, and may be out of
            order.
    """

    def __init__(self, storage: Storage, state: QueryState, plan: QueryPlan, page_rows: int) -> None:
        self._storage = storage
        self._state = state
        self._plan = plan
        self.page_rows = page_rows
        self.page_rows_max = PAGE_ROWS_MAX
        self.loaded_count = 0
        self.may_warn = True
        self.changed_since_scan: set[bytes] = set()

    def _load_page(self, page_size: int) -> Steps[list[Found] | None]:
        """Return about so many further records, whether they match or not; None at the end."""
        raise NotImplementedError

    def _matching(self, records: list[Found]) -> list[Found]:
        """Return the records that meet the query's condition."""
        raise NotImplementedError

    def next_page(self) -> Steps[list[Found] | None]:
        """Return the next records that match, which may be none; None at the end.

        Pages double in size up to the maximum, so a short query reads little, and a long one needs few calls.
        """
        storage = self._storage
        page_size = min(self.page_rows, self.page_rows_max)
        records = yield from self._load_page(page_size)
        if records is None:
            return None
        if self.may_warn:
            warn_if_scan_passes_limit(storage, self._plan, self.loaded_count, self.loaded_count + len(records))
        self.loaded_count += len(records)
        self.page_rows = page_size * (2 if page_size < _LONG_WALK_ROWS else 4)
        if storage.schema.known.unfilled:  # objects that are older than a field get its default before they are tested
            records = yield from self._with_defaults(records)
        return self._matching(records)

    def _with_defaults(self, records: list[Found]) -> Steps[list[Found]]:
        """Store the computed defaults that some records lack, and return the records with them."""
        filled_records = dict((yield from store_defaults(self._storage, records)))
        data_of = self._storage.codec.renamed_data
        for key, record in records:
            filled = filled_records.get(key)
            # A filled record comes from the latest state. That does no harm if it has only gained the defaults.
            if filled is not record and (filled is None or not data_of(record).items() <= data_of(filled).items()):
                self._state.distrust()
        return list(filled_records.items())

    def read_slice(self, low: int, high: int, loaded_max: int = UNLIMITED) -> Steps[list[Found] | None]:
        """Return the matches from position ``low`` up to ``high``, in the source's order.

        Returns None if the rate of matches so far suggests that ``loaded_max`` objects or more would have to be loaded.
        """
        records: list[Found] = []
        match_count = 0
        while match_count < high:
            page = yield from self.next_page()
            if page is None:
                break
            start = max(low - match_count, 0)
            records += page[start : high - match_count]
            match_count += len(page)
            if match_count < high and loaded_max != UNLIMITED:
                # Assume that matches stay as rare as so far. The added 1 stands in for a rate of zero.
                expected_rows = self.loaded_count * high // (match_count + 1)
                if expected_rows >= loaded_max:
                    return None
                # Make the next page large enough to finish the slice at that rate.
                self.page_rows = max(self.page_rows, expected_rows)
        return records

    def read_sorted(self, limit: int = UNLIMITED) -> Steps[list[Found]]:
        """Load all matches, and return the first ``limit`` in the query's order.

        The source provides the leading part of that order, ``plan.presorted``. Records are sorted if a further part
        remains, ``plan.sort``, or if an object was written after the scan and may have moved.
        """
        order = self._plan.presorted + self._plan.sort
        # Records stay in the source's order until there is a reason to sort. From then on, the sorter has them all.
        in_source_order: list[Found] = []
        sorter: Sorter[Found] | None = None
        while (page := (yield from self.next_page())) is not None:
            in_source_order += page
            has_moved_objects = bool(order) and bool(self.changed_since_scan)
            if self._plan.sort or has_moved_objects:
                sorter = sorter or Sorter(order, limit)
                sorter.add_page(in_source_order, self._storage.codec, in_source_order)
                in_source_order = []
        return in_source_order[:limit] if sorter is None else sorter.first_items()

    def read_sorted_keys(self) -> Steps[list[bytes]]:
        """Load all matches, and return their keys in the query's order. Unlike :meth:`read_sorted`, this keeps no record."""
        sorter: Sorter[bytes] = Sorter(self._plan.presorted + self._plan.sort)
        while (page := (yield from self.next_page())) is not None:
            sorter.add_page(map(itemgetter(0), page), self._storage.codec, page)
        return sorter.first_items()


class KeyWalk(Matches):
    """Reads a plan that uses no index: it looks up the plan's keys, or lists its ranges of records."""

    def __init__(self, storage: Storage, state: QueryState, plan: QueryPlan, page_rows: int = 0) -> None:
        super().__init__(storage, state, plan, page_rows or FIRST_ROWS)
        self._prefix_bytes = len(plan.source.prefix)
        self._lookups_left = plan.keys or ()
        self._ranges_left = list(reversed(plan.ranges))  # a stack, with the next range on top

    @classmethod
    def whole(cls, storage: Storage, state: QueryState, plan: QueryPlan) -> KeyWalk:
        """Return the walk of a query that reads all rows of its plan."""
        # "list" knows no end but that of a prefix, so a large page would run far beyond a short range.
        ends_with_prefix = all(key_range.ends_with_prefix(plan.forward) for key_range in plan.ranges)
        return cls(storage, state, plan, _WHOLE_FIRST_ROWS if ends_with_prefix else FIRST_ROWS)

    def _load_page(self, page_size: int) -> Steps[list[Found] | None]:
        if self._lookups_left:
            return (yield from self._look_up_next())
        if self._ranges_left:
            return (yield from self._list_next(page_size))
        return None

    def _look_up_next(self) -> Steps[list[Found]]:
        rows = self._lookups_left[:PAGE_ROWS_MAX]
        self._lookups_left = self._lookups_left[PAGE_ROWS_MAX:]
        records = yield from self._state.read(("get_many", self._storage.database, rows))
        start = self._prefix_bytes
        return [(row[start:], record) for row, record in zip(rows, records, strict=True) if record]

    def _list_next(self, page_size: int) -> Steps[list[Found]]:
        """Return a page of the next range's records. If the range goes on, its remainder is put back on the stack."""
        forward = self._plan.forward
        key_range = self._ranges_left.pop()
        # Start at the low end of the range, or at the high end if backward. The fourth value repeats ``forward``.
        prefix, start_key, skips_start_key, _ = key_range.walk(forward)
        with_values = True
        call = "list", self._storage.database, prefix, start_key, skips_start_key, forward, page_size, with_values
        page, has_more = yield from self._state.read(call)
        if not page:
            return []
        last_row, _ = page[-1]
        if not key_range.covers(last_row):  # "list" knows no end, so it has passed that of the range
            page = [(row, record) for row, record in page if key_range.covers(row)]
        elif has_more and forward:
            # The lower bound is inclusive, and this is the smallest key after the last row.
            self._ranges_left.append(key_range._replace(low=last_row + b"\0"))
        elif has_more:
            self._ranges_left.append(key_range._replace(high=last_row))
        prefix_bytes = self._prefix_bytes
        return [(row[prefix_bytes:], record) for row, record in page]

    def _matching(self, records: list[Found]) -> list[Found]:
        if not self._plan.residual.children:
            return records
        return matching(self._storage.codec, self._plan.residual, records)


class Listing(Matches):
    """Loads the objects that a scan has named, and tests their records, which may have changed since.

    A record is tested against the whole condition, unless it belongs to a union and is unchanged. Then it is tested against
    the branches that have listed it. A branch of merged lookups has no condition left, so all its unchanged records pass.

    Arguments:
        records: those of the keys, if the scan has returned them.

    Attributes:
        keys: the objects to load. The caller may change them before the first page.
    """

    def __init__(
        self,
        storage: Storage,
        state: QueryState,
        plan: QueryPlan,
        where: Term,
        reply: ScanReply,
        keys: Sequence[bytes],
        records: Iterable[bytes | None] = (),
    ) -> None:
        super().__init__(storage, state, plan, PAGE_ROWS_MAX)
        self.keys = list(dict.fromkeys(keys))  # several branches of a union may have listed an object
        self._where = where
        self._scan_revision = reply.revision
        self._position = 0
        self._scanned_records = dict(zip(keys, records, strict=False))
        self._branch_conditions: dict[bytes, list[Term]] = {}

    @classmethod
    def of_all(
        cls, storage: Storage, state: QueryState, plan: QueryPlan, where: Term, records_max: int = SMALL
    ) -> Steps[Listing]:
        """List all objects of a plan with one scan. Up to ``records_max`` records may come with it."""
        parts = plan.parts()
        ranges = [bounds for part in parts for bounds in part.ranges]
        reply = yield from scan(storage, state, ranges, ("keys", parts, plan.forward, records_max))
        result = KeysResult._make(reply.result)
        keys = list(chain.from_iterable(result.keys_by_part))
        listing = cls(storage, state, plan, where, reply, keys, result.records)
        if plan.branches:
            listing._note_branches(plan.leaves(), result.keys_by_part)
        return listing

    def _note_branches(self, leaves: list[QueryPlan], keys_by_leaf: list[list[bytes]]) -> None:
        """Remember the conditions of the branches that have listed each object."""
        for leaf, keys in zip(leaves, keys_by_leaf, strict=True):
            condition = joined(*leaf.enforced, leaf.residual)
            for key in keys:
                self._branch_conditions.setdefault(key, []).append(condition)

    def _is_newer_than_scan(self, record: bytes) -> bool:
        """Return whether a record may have been written after the scan."""
        revision: int = revision_of(record)[0]
        return revision > self._scan_revision

    def _load_page(self, page_size: int) -> Steps[list[Found] | None]:
        keys = self.keys[self._position : self._position + page_size]
        self._position += page_size
        if not keys:
            return None
        records = self._scanned_records  # a scan returns the records of all its keys, or none
        if not records:
            records = yield from self._read_records(keys)
        # An object has no record if it was deleted after the scan.
        return [(key, record) for key in keys if (record := records[key])]

    def _read_records(self, keys: list[bytes]) -> Steps[dict[bytes, bytes | None]]:
        """Load some records, and note those that are newer than the scan."""
        rows = list(map(self._storage.meta.record_prefix.__add__, keys))
        loaded = yield from self._state.read_listed(self._storage.database, rows, self._scan_revision)
        records = dict(zip(keys, loaded, strict=True))
        # Fast path: _is_newer_than_scan() without the call. revision_of() returns a tuple, so this is one too.
        scan_revision = (self._scan_revision,)
        changed_keys = [key for key, record in records.items() if record and revision_of(record) > scan_revision]
        self.changed_since_scan.update(changed_keys)
        return records

    def _matching(self, records: list[Found]) -> list[Found]:
        if self._plan.branches:
            return self._matching_their_branches(records)
        if not self._where.children:
            return records
        return matching(self._storage.codec, self._where, records)

    def _matching_their_branches(self, records: list[Found]) -> list[Found]:
        """Test each object against the branches that have listed it, since a union may have thousands."""
        records_by_condition: defaultdict[Term, list[Found]] = defaultdict(list)
        for found in records:
            key, record = found
            # An object that has changed may meet another branch now.
            conditions = [self._where] if self._is_newer_than_scan(record) else self._branch_conditions[key]
            for condition in conditions:
                records_by_condition[condition].append(found)
        matches: dict[bytes, bytes] = {}
        for condition, listed in records_by_condition.items():
            undecided = [found for found in listed if found[0] not in matches]
            matches.update(matching(self._storage.codec, condition, undecided))
        return [found for found in records if found[0] in matches]
