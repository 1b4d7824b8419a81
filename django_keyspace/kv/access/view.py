"""The records and index entries of models as one transaction sees them: its pending writes over what it has read.

A query reads the store afresh, so that it sees one state. A read by key is answered from what the transaction has seen
last, if it can be. Each record that was seen adds a condition, so a block that has seen two versions of a key cannot commit.

Reading takes two steps. *Fetching* has no effect on the transaction. *Guarding* makes the commit depend on what was
fetched. A query fetches whole pages, and guards only the rows that it has passed. A *span* is a range of keys with both
ends included. All keys are keys of the store.
"""

import itertools
import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import KEY_BYTES_MAX, PAGE_ROWS_MAX, Call, Expire, Value, ops
from django_keyspace.operations.ordered_encoding import end_of_prefix
from django_keyspace.operations.steps import Steps
from django_keyspace.store.reads.queries import digest_of_rows
from django_keyspace.store.records.record import deadline_of, pack_header, payload_of, unchanged

READ_KEYS_MAX: Final = 25_000
WRITTEN_KEYS_MAX: Final = 45_000
"""With both limits, a commit stays within the size of one operation."""

_pending_revisions: Final = itertools.count(2**62)
"""No store reaches these, so a condition on one fails instead of matching another write."""

type Condition = tuple[Any, ...]
type Conditions = dict[Condition, None]
"""An ordered set."""


class Span(NamedTuple):
    """The keys from ``low`` to ``high``, both included."""

    low: bytes
    high: bytes

    @classmethod
    def below(cls, low: bytes, end: bytes) -> Span | None:
        """Return the span from ``low`` up to ``end``, without ``end`` itself. Returns None if it is empty."""
        low = low[:KEY_BYTES_MAX]
        high = _last_key_below(end)
        return cls(low, high) if low <= high else None

    @property
    def prefix(self) -> bytes:
        """The beginning that all its keys share."""
        for length, (low_byte, high_byte) in enumerate(zip(self.low, self.high, strict=False)):
            if low_byte != high_byte:
                return self.low[:length]
        return min(self.low, self.high, key=len)

    def up_to(self, key: bytes, forward: bool) -> Span:
        """Return the part that a walk has passed when it stops at a key."""
        return Span(self.low, key) if forward else Span(key, self.high)

    def beyond(self, key: bytes, forward: bool) -> Span | None:
        """Return the part that remains when a walk stops at a key, or None."""
        if not forward:
            return Span.below(self.low, key)
        next_key = key + b"\0" if len(key) < KEY_BYTES_MAX else end_of_prefix(key)
        return Span(next_key, self.high) if next_key and next_key <= self.high else None


def _last_key_below(end: bytes) -> bytes:
    if len(end) > KEY_BYTES_MAX:
        return end[:KEY_BYTES_MAX]
    if end[-1] == 0:
        return end[:-1]
    lowered = end[:-1] + bytes([end[-1] - 1])
    return lowered.ljust(KEY_BYTES_MAX, b"\xff")


class Row(NamedTuple):
    """A key that was fetched.

    Attributes:
        stored: its record in the store, or None.
        visible: its record after the transaction's own writes, or None.
    """

    key: bytes
    stored: bytes | None
    visible: bytes | None


class Pending(NamedTuple):
    """What the commit will write to a key. A deletion has neither a value nor a record."""

    value: Value | None = None
    record: bytes | None = None
    expire: Expire = None


class CountGuard(Protocol):
    """The conditions of a count. A write of a field that the count does not use may break them, and yet not change it."""

    conditions: Conditions

    def renew(self) -> Steps[bool]:
        """Count again. If the same objects match, replace the conditions and return True."""


class View:
    """One database, as a transaction sees it.

    Attributes:
        pending: the writes, by key.
        conditions: hold as long as everything that was guarded is unchanged, apart from counts.
        counts: have conditions of their own.
        has_seen_changes: whether a query has found a key changed since an earlier read. The block can then not commit.
        has_repeated_reads: whether a read was answered from an earlier one, and may so be outdated.
    """

    def __init__(self, database: int) -> None:
        self.database = database
        self.pending: dict[bytes, Pending] = {}
        self.conditions: Conditions = {}
        self.counts: list[CountGuard] = []
        self.has_seen_changes = False
        self.has_repeated_reads = False
        self._stored: dict[bytes, bytes | None] = {}
        self._spans: list[Span] = []  # sorted, and without overlaps
        self._own_keys: set[bytes] = set()  # those that were guarded or written
        self._sorted_own_keys: list[bytes] = []
        self._unsorted_own_keys: list[bytes] = []
        self._read_count = 0

    # ------------------------------------------------------------------------------------------- fetching

    def fetch(self, keys: Sequence[bytes]) -> Steps[list[Row]]:
        """Return a row for each key. Only those that the transaction has not seen yet are read."""
        unknown_keys = [key for key in keys if key not in self.pending and not self.has_seen(key)]
        fresh: dict[bytes, bytes | None] = {}
        for start in range(0, len(unknown_keys), PAGE_ROWS_MAX):
            chunk = unknown_keys[start : start + PAGE_ROWS_MAX]
            records = yield from ops.get_many(self.database, chunk)
            fresh.update(zip(chunk, records, strict=True))
        return [self._remembered_row(key, fresh.get(key)) for key in keys]

    def row(self, key: bytes, stored: bytes | None) -> Row:
        """Return the row of a key that has this record in the store."""
        pending = self.pending.get(key)
        return Row(key, stored, stored if pending is None else pending.record)

    def rows_in(self, span: Span, stored: Mapping[bytes, bytes], forward: bool) -> list[Row]:
        """Return the rows of a span that has these records in the store, and the pending ones among them."""
        keys = sorted({*stored, *self._own_keys_in(span)}, reverse=not forward)
        return [self.row(key, stored.get(key)) for key in keys]

    def _remembered_row(self, key: bytes, fresh: bytes | None) -> Row:
        """Return the row of a key. ``fresh`` is what the store has now, which counts only at the first read."""
        if not self.has_seen(key):
            return self.row(key, fresh)
        self.has_repeated_reads = True
        return self.row(key, self._stored.get(key))

    def has_seen(self, key: bytes) -> bool:
        """Return whether :meth:`fetch` would answer from an earlier read."""
        return key in self._stored or bool(self._spans and self._overlapping(Span(key, key)))

    def _overlapping(self, span: Span) -> range:
        """Return the positions of the guarded spans that share a key with this one."""
        start = bisect_left(self._spans, span.low, key=itemgetter(1))
        stop = bisect_right(self._spans, span.high, key=itemgetter(0))
        return range(start, stop)

    def _own_keys_in(self, span: Span) -> list[bytes]:
        keys = self._sorted_own_keys
        if self._unsorted_own_keys:
            new_keys, self._unsorted_own_keys = self._unsorted_own_keys, []
            keys = self._sorted_own_keys = sorted(keys + new_keys)
        return keys[bisect_left(keys, span.low) : bisect_right(keys, span.high)]

    def _add_own_key(self, key: bytes) -> None:
        if key not in self._own_keys:
            self._own_keys.add(key)
            self._unsorted_own_keys.append(key)

    # ------------------------------------------------------------------------------------------- guarding

    def guard(self, rows: Sequence[Row], is_for_write: bool = False, into: Conditions | None = None) -> None:
        """Make the commit depend on the records of some keys.

        Arguments:
            is_for_write: the keys are about to be written, so they count for that limit instead.
            into: receives the conditions, if they are those of a count.
        """
        conditions = self.conditions if into is None else into
        rows = [row for row in rows if row.key not in self.pending]  # the write has guarded what it depends on
        if not is_for_write:
            self._count_reads(sum(row.key not in self._stored for row in rows))
        for row in rows:
            self._keep(row)
            conditions[unchanged(row.key, row.stored)] = None

    def guard_span(self, span: Span, rows: Sequence[Row], conditions: Conditions) -> None:
        """Make the commit depend on all keys of a span, including the absent ones. ``rows`` are the fetched ones."""
        stored_rows = sorted(row for row in rows if row.stored is not None)
        digest = digest_of_rows([(row.key, row.stored or b"") for row in stored_rows])
        condition = ("range", span.low, span.high, digest)
        if condition in conditions:
            return
        # An empty span needs a condition too, so it counts as one key.
        is_new = not self.has_seen(span.low)
        self._count_reads(sum(row.key not in self._stored for row in stored_rows) if stored_rows else is_new)
        positions = self._overlapping(span)
        if positions and any(row.key not in self._stored and self.has_seen(row.key) for row in stored_rows):
            self.has_seen_changes = True  # a key has appeared in an earlier span
        for row in rows:
            self._keep(row)
        conditions[condition] = None
        merged = [span, *self._spans[positions.start : positions.stop]]
        union = Span(min(part.low for part in merged), max(part.high for part in merged))
        self._spans[positions.start : positions.stop] = [union]

    def all_conditions(self) -> Conditions:
        """Return the conditions of everything that was guarded."""
        conditions = dict(self.conditions)
        for count in self.counts:
            conditions |= count.conditions
        return conditions

    def renew(self, failed_condition: Condition) -> Steps[bool]:
        """Replace a condition that only counts depend on. Returns False if others do, or if one of the counts has changed."""
        counts = [count for count in self.counts if failed_condition in count.conditions]
        if failed_condition in self.conditions or not counts:
            return False
        for count in counts:
            if not (yield from count.renew()):
                return False
        return True

    def _keep(self, row: Row) -> None:
        if self._stored.get(row.key, row.stored) != row.stored:
            self.has_seen_changes = True
        self._stored[row.key] = row.stored
        self._add_own_key(row.key)

    def _count_reads(self, key_count: int) -> None:
        _refuse_too_many_reads(self._read_count + key_count)
        self._read_count += key_count

    def refuse_long_query(self, row_count: int) -> None:
        """Raise InvalidArgument if a query has passed so many rows that they could never be guarded."""
        _refuse_too_many_reads(row_count - len(self._own_keys))

    # ------------------------------------------------------------------------------------------- writing

    def holds(self, condition: Condition) -> bool:
        """Return whether a writer's condition on a guarded key is true after the pending writes."""
        kind, key, *operands = condition
        record = self.pending[key].record if key in self.pending else self._stored.get(key)
        if kind == "value":
            _, payload = operands
            return record is not None and payload_of(record) == payload
        return unchanged(key, record) == condition

    def writes_of(self, calls: Iterable[Call]) -> dict[bytes, Pending]:
        """Return what a writer's calls would change. Raises InvalidArgument if the block would grow too large."""
        writes: dict[bytes, Pending] = {}
        for call in calls:
            match call:
                case "delete_many", _, keys:
                    writes.update(dict.fromkeys(keys, Pending()))
                case "set_many", _, pairs, expire:
                    revision = next(_pending_revisions)
                    deadline_ms = _deadline_ms(expire)
                    for key, value in pairs:
                        value_type, flags, payload = value
                        header = pack_header(value_type, flags, crc32(payload), revision, deadline_ms, 0)
                        writes[key] = Pending(value, header + payload, expire)
        if len(self.pending) + sum(key not in self.pending for key in writes) > WRITTEN_KEYS_MAX:
            raise InvalidArgument(
                f"A kv.atomic() block can write at most {WRITTEN_KEYS_MAX:,} objects and index entries, and is never "
                "split. Write fewer objects in each block."
            )
        return writes

    def write(self, writes: dict[bytes, Pending]) -> dict[bytes, Pending | None]:
        """Add pending writes. Returns the argument with which :meth:`restore` takes them back."""
        replaced = {key: self.pending.get(key) for key in writes}
        self.pending.update(writes)
        for key in writes:
            self._add_own_key(key)
        return replaced

    def restore(self, replaced: dict[bytes, Pending | None]) -> None:
        """Take back the latest :meth:`write`."""
        for key, pending in replaced.items():
            if pending is None:
                self.pending.pop(key, None)
            else:
                self.pending[key] = pending

    def original_expiry(self, key: bytes, expire: Expire) -> Expire:
        """Return the timeout of a pending record in place of its deadline, which is only this process's estimate.

        A second save keeps the record's deadline. With the estimate, it would expire apart from its unchanged entries.
        """
        pending = self.pending.get(key)
        if pending is not None and pending.record is not None and expire == ("at", *deadline_of(pending.record)):
            return pending.expire
        return expire

    def ttl(self, key: bytes) -> Steps[int | None]:
        """Return what the operation ``ttl`` would, and guard the key. A pending timeout begins at the commit."""
        (row,) = yield from self.fetch([key])
        self.guard([row])
        if row.visible is None:
            return None
        pending = self.pending.get(key)
        if pending is not None and isinstance(pending.expire, int):
            return pending.expire
        (deadline_ms,) = deadline_of(row.visible)
        if not deadline_ms:
            return -1
        if row.stored is not None and deadline_of(row.stored) == (deadline_ms,):  # only the store knows its clock
            return (yield from ops.ttl(self.database, key))
        return max(int(deadline_ms) - _now_ms(), 0)

    def final_calls(self) -> tuple[list[Call], dict[Expire, bytes]]:
        """Return the calls that give each written key its last state, and one of the keys for each expiry."""
        deleted_keys = []
        pairs_by_expiry: dict[Expire, list[tuple[bytes, Value]]] = {}
        for key in sorted(self.pending):  # sorted writes fill the store's pages best
            pending = self.pending[key]
            if pending.value is None:
                deleted_keys.append(key)
            else:
                pairs_by_expiry.setdefault(pending.expire, []).append((key, pending.value))
        calls: list[Call] = [("delete_many", self.database, deleted_keys)] if deleted_keys else []
        sample_keys = {}
        for expire, pairs in pairs_by_expiry.items():
            calls.append(("set_many", self.database, pairs, expire))
            sample_keys[expire], _ = pairs[0]
        return calls, sample_keys


def _refuse_too_many_reads(key_count: int) -> None:
    if key_count > READ_KEYS_MAX:
        raise InvalidArgument(
            f"A kv.atomic() block can read at most {READ_KEYS_MAX:,} objects and index entries. Counting reads all "
            "matches, and so does sorting without a fitting index. Narrow the query, or run it before the block."
        )


def _deadline_ms(expire: Expire) -> int:
    if expire is None:
        return 0
    if isinstance(expire, int):
        return _now_ms() + expire
    return int(expire[1])  # ("at", deadline)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
