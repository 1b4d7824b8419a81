"""Makes room in a full store before operations are applied, by eviction, or refuses them.

The real fill of a store (the pages that hold data) costs a look at every database, so it is taken only after a process has
written some bytes: a 64th of the limit, and less when the store is nearly full. Over the limit, records are evicted, little at a
time so that no write waits long. If none may be evicted, growing operations are refused, and those that delete still pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import NoSpace
from django_keyspace.operations import OPERATIONS, Call, unwrap_once
from django_keyspace.operations.collections import command_of
from django_keyspace.store import collections
from django_keyspace.store.apply import apply, is_culling_write
from django_keyspace.store.errors import free_disk_bytes
from django_keyspace.store.record import unpack_header
from django_keyspace.store.retention.eviction import Address, Ahead, Evictor, has_evictable

if TYPE_CHECKING:
    from random import Random

    from django_keyspace.store.options import Counters, StoreOptions
    from django_keyspace.store.write_transaction import WriteContext

_HOLD_CALLS: Final = ("batch", "atomic")
_VALUE, _PAYLOAD = itemgetter(1), itemgetter(2)
PLAN_HOLDS_MS: Final = 5_000
"""An eviction that a leader has planned and that did not come back from the log for so long is forgotten."""
_ROUNDS_MAX: Final = 256
_ROUND_RECORDS_MAX: Final = 150
"""Of an eviction within a write: one to two milliseconds' work."""
_EVICTION_BYTES: Final = 2**23
"""Two evictions of that kind, one after the other, may write so many bytes of pages, by which the file of a large store grows."""
_SPREAD: Final = 16
"""Among free pages for so many values of one size, some lie side by side for one."""
_ROUNDS_AHEAD_MAX: Final = 64
"""Transactions, at most, that make room for a large write."""
_RECORD_BYTES_LEAST: Final = 64
_BESIDES_BYTES: Final = 256
"""About what one of many new records takes besides its payload: header, key, deadline, and room that stays free in its page."""
_STEP_BYTES: Final = 2**17
"""Near the limit, the fill is looked at after so many bytes, and evicted is down to so many below the limit."""


COMMIT_FIRST: Final = NoSpace("Room is being made. Nothing was written yet.")
"""Says that what was evicted has to be committed, and :meth:`Admission.admit` to be called again, before a large write."""


class Admission:
    """The soft limit of one store, as one process keeps it.

    Arguments:
        path: the store's folder, for messages.
        options: with ``max_bytes``, the limit.
        counters: counts what was evicted and refused.

    Attributes:
        room_bytes: how much this process may write before it looks at the fill again. Each commit lowers it.
    """

    def __init__(self, path: str, options: StoreOptions, counters: Counters) -> None:
        self.room_bytes = self._step_bytes = options.max_bytes >> 6
        self._evictor = Evictor()
        self._limit = self._goal = self._max_bytes = options.max_bytes
        self._file_bytes = 0
        self._is_full = False
        self._round_records = _ROUND_RECORDS_MAX
        self._rounds_ahead = 0
        self._has_aged = False
        self._planned: dict[Address, int] = {}
        self._planned_ms = self._planned_revision = 0
        self._path = path
        self._counters = counters

    def limit_to(self, limit_bytes: int) -> None:
        """Keep the store below what the disk has room for, and look at the fill with the next write.

        Arguments:
            limit_bytes: the new limit; ``max_bytes`` is never exceeded.
        """
        self._limit = self._goal = min(limit_bytes, self._max_bytes)
        self.room_bytes = self._step_bytes = 0

    def shorten_eviction_rounds(self) -> None:
        """Shorten the rounds of eviction after the disk has refused a commit. They grow again slowly.

        Each evicted record takes a fresh page, and the pages that the last two commits have freed become usable only after
        further commits. So a small commit may fit where a larger one is refused forever.
        """
        self._round_records = max(self._round_records // 2, 1)

    @property
    def limit_bytes(self) -> int:
        """How much data the store may hold: ``max_bytes``, or less on a small disk."""
        return self._limit

    def admit(self, context: WriteContext, calls: Sequence[Call]) -> NoSpace | None:
        """Make room for growing operations, by eviction if need be.

        Arguments:
            context: the write transaction that the operations are about to be applied in.
            calls: the operations.
        Returns:
            None, or the error for each growing operation: there is no room, and nothing may be evicted. Or :data:`COMMIT_FIRST`.
        """
        context.evictor = self._evictor
        limit, incoming = self._limit, 0  # another thread may lower the limit meanwhile: that is for the next write
        for call in calls:
            incoming += len(call[3][2]) if call[0] == "set" else incoming_bytes(call)
        if incoming < self.room_bytes:
            return None  # nearly every write ends here; needs_plan() asks the same
        incoming = max(incoming, context.store.page_bytes)
        used = self._measure_fill(context, incoming)
        if limit >> 6 <= incoming < limit:
            refusal = self._disk_refuses(used, incoming)
            if refusal is not None:
                return refusal
            if self._evict_ahead(context, calls, used, incoming):
                return COMMIT_FIRST
        if not self._is_full or not any(map(grows, calls)):
            return None
        has_more = False
        if incoming < limit:  # what can never fit must not push anything out
            used, has_more = self._evict(context, used, incoming, limit)
        return self._judge(context, used, incoming, limit, has_more)

    def settle_culls(self, context: WriteContext, calls: Sequence[Call]) -> Sequence[Call]:
        """Decide what is culled before writes, for the leader of a log: an ``evict`` takes the place of each ``cull``.

        Arguments:
            context: a transaction that sees the store before the operations.
            calls: the operations. Those that :func:`culls` is not true for stay as they are.
        """
        ahead = Ahead()
        return [self._settled(context, call, ahead) for call in calls]

    def _settled(self, context: WriteContext, call: Call, ahead: Ahead) -> Call:
        name = call[0]
        if name == "once":
            return (*call[:5], self._settled(context, call[5], ahead), *call[6:])
        if name not in _HOLD_CALLS:
            return call
        inner = call[-1]
        if name == "batch" and is_culling_write(inner):
            _, database, keys, records_max, frequency = inner[0]
            chosen = self._evictor.cull(context, database, keys, records_max, frequency, ahead)
            return ("batch", [("evict", chosen), *inner[1:]])
        return (*call[:-1], [self._settled(context, each, ahead) for each in inner])

    def needs_plan(self, calls: Sequence[Call]) -> bool:
        """Return whether :meth:`plan` has to look at the store. Nearly always it need not."""
        return sum(map(incoming_bytes, calls)) >= self.room_bytes

    def plan(
        self, context: WriteContext, calls: Sequence[Call], generator: Random, refuse_bytes: int
    ) -> tuple[list[Address], NoSpace | None]:
        """Return what :meth:`admit` would do, by a transaction that only reads: for the leader of a log, who has it logged.

        How much an eviction frees is estimated from the records' sizes. What was planned counts as done for
        :data:`PLAN_HOLDS_MS` by the log clock, since it takes its time until the log has brought it here, if it ever does.

        Arguments:
            context: a transaction that sees what was applied so far, at the log time of the operations.
            calls: the operations.
            generator: draws the samples.
            refuse_bytes: the fill above which operations are refused; not below the limit.
        Returns:
            The addresses for an ``evict`` before the operations, and as :meth:`admit`.
        """
        incoming = max(sum(map(incoming_bytes, calls)), context.store.page_bytes)
        used = self._measure_fill(context, incoming)
        if not self._is_full or not any(map(grows, calls)):
            return [], None
        now_ms = context.log_time_ms
        if not self._planned_ms <= now_ms < self._planned_ms + PLAN_HOLDS_MS:
            self._planned = {}
        # Those that have gone, or gone and come again, are in the fill already.
        self._planned = {
            address: size for address, size in self._planned.items() if self._is_on_its_way(context, address)
        }
        used -= sum(self._planned.values())
        chosen: dict[Address, int] = {}
        has_more = False
        if self._goal < used + incoming and incoming < self._limit:
            chosen, has_more = self._choose(context, used, incoming, generator)
            self._planned_ms = now_ms
            self._planned_revision = context.store.read_meta(context.txn).revision
        return list(chosen), self._judge(context, used - sum(chosen.values()), incoming, refuse_bytes, has_more)

    def _is_on_its_way(self, context: WriteContext, address: Address) -> bool:
        """Return whether what was planned to be evicted is still the record that it was."""
        stored = context.txn.get(address[1], None, context.databases[address[0]])
        return stored is not None and unpack_header(stored)[3] <= self._planned_revision

    def _measure_fill(self, context: WriteContext, incoming: int) -> int:
        """The fill of the store in bytes; notes whether it leaves too little room."""
        used = context.store.used_bytes(context.txn, has_written=context.changed)
        self._watch_file(context.store.file_bytes)
        # Others write, too: by a quarter of the room that is left, this process looks again.
        self._step_bytes = min(max((self._goal - used) >> 2, _STEP_BYTES), self._limit >> 6)
        self._note_fill(used + incoming)
        context.store.usage.begin(used, context.log_time_ms)
        return used

    def _note_fill(self, used: int) -> None:
        self._is_full = used > self._goal
        self.room_bytes = 0 if self._is_full else self._step_bytes

    def _watch_file(self, file_bytes: int) -> None:
        """Keep less data while the file grows beyond the limit.

        A large value needs pages that lie side by side. Where sizes differ, free pages are scattered, and LMDB lengthens the file
        instead. With more of them free, some do lie side by side.
        """
        grown, self._file_bytes = file_bytes - (self._file_bytes or file_bytes), file_bytes
        spare = self._limit - self._goal
        evictions_own = min(self._limit >> 3, _EVICTION_BYTES) - (_EVICTION_BYTES >> 2)
        if grown > 0 and file_bytes > self._limit + self._limit // 12 + max(evictions_own, 0):
            spare = min(spare + 4 * grown, self._limit // 7)
        self._goal = self._limit - spare + (spare >> 10)

    def _disk_refuses(self, used: int, incoming: int) -> NoSpace | None:
        """Return the error for a large write that could fill a small disk, None if there is room.

        It needs pages that lie side by side. Where the file has not many free ones, it gets them at its end. The last part of the
        disk has to stay free for deletes and for smaller writes: the file never gives it back.
        """
        if self._limit == self._max_bytes or used + min(_SPREAD * incoming, used) < self._file_bytes:
            return None
        free_bytes = free_disk_bytes(self._path)
        if free_bytes >= incoming + (self._limit >> 4):
            return None
        self._counters.no_space += 1
        return NoSpace(
            f"The disk of {self._path} has {free_bytes:,} bytes left, which is too little to write {incoming:,} bytes at once. "
            "Nothing was written. Make room on the disk, or store less."
        )

    def _judge(self, context: WriteContext, used: int, incoming: int, limit: int, has_more: bool) -> NoSpace | None:
        """The answer to growing operations, after what was evicted; if there is more of that, the next write goes on with it."""
        self._note_fill(used + incoming)
        if used + incoming <= limit + (limit >> 5 if has_more else 0):
            return None
        self._counters.no_space += 1
        what = "No evictable records are left."
        if any(has_evictable(context, number) for number in context.store.databases):
            what = "The remaining evictable records are held locks, which are never evicted."
        if limit < self._max_bytes:
            return NoSpace(
                f"The disk of {self._path} is full: the store has room for {limit:,} bytes and uses "
                f"{used:,}. {what} Nothing was written. Delete records, or make room on the disk."
            )
        return NoSpace(
            f"The store {self._path} is full: its data takes {used:,} bytes, and the limit max_bytes is {limit:,}. {what} "
            "Nothing was written. Delete records, or raise max_bytes."
        )

    def _choose(
        self, context: WriteContext, used: int, incoming: int, generator: Random
    ) -> tuple[dict[Address, int], bool]:
        """Choose what to evict, in rounds as :meth:`_evict` does them; and whether there is more."""
        tolerance = self._limit >> 5
        target = self._goal - min(tolerance, _STEP_BYTES)
        chosen: dict[Address, int] = {}
        for _ in range(_ROUNDS_MAX):
            more = self._evictor.choose(context, used + incoming - target, generator, self._planned)
            if not more:
                return chosen, False
            chosen |= more
            self._planned |= more
            used -= sum(more.values())
            if used + incoming <= self._limit + tolerance:  # as in _evict
                break
        return chosen, True

    def _evict_ahead(self, context: WriteContext, calls: Sequence[Call], used: int, incoming: int) -> bool:
        """Make room for a large write in transactions before it. Return False if there is enough, or nothing to evict.

        LMDB uses no page again in the transaction that frees it, nor in the next. So a large write needs other pages for all that
        it adds and changes, and the file would grow by them.
        """
        # A record lies in one page, and its deadline in another that it shares with many.
        changed = sum(map(written_keys, calls)) * context.store.page_bytes * 3 // 2
        target = max(
            _fill_before(self._limit + self._limit // 7 - incoming * 3 // 2, changed), (self._limit - incoming) // 4
        )
        if used > target and self._rounds_ahead < _ROUNDS_AHEAD_MAX:
            step = min(used - target, max(self._limit >> 7, _STEP_BYTES))
            chosen = self._evictor.choose(context, step, records_max=step // _RECORD_BYTES_LEAST)
            if chosen:
                self._counters.evicted += int(apply(context, ("evict", list(chosen))))
                context.touched += len(chosen)
                self._rounds_ahead += 1
                return True
        # One commit more, and the pages that the last write has freed may be used, too.
        self._has_aged, self._rounds_ahead = not self._has_aged, 0
        return self._has_aged

    def _evict(self, context: WriteContext, used: int, incoming: int, limit: int) -> tuple[int, bool]:
        """Evict in short rounds until the store is at most a little too full. The next writes go on with it.

        Returns:
            The fill after it, and whether there is more to evict.
        """
        # Each round writes pages, too: where the goal was lowered, many in one transaction would lengthen the file further.
        target, enough = self._goal - min(limit >> 5, _STEP_BYTES), limit + (limit >> 5)
        records_max, self._round_records = self._round_records, min(self._round_records + 1, _ROUND_RECORDS_MAX)
        for _ in range(_ROUNDS_MAX):
            chosen = self._evictor.choose(context, used + incoming - target, records_max=records_max)
            if not chosen:
                return used, False
            self._counters.evicted += int(apply(context, ("evict", list(chosen))))
            context.touched += len(chosen)
            used -= sum(chosen.values())  # about; the next look is exact
            if used + incoming > enough:
                used = context.store.used_bytes(context.txn)
            if used + incoming <= enough:
                break
        return used, True


def _fill_before(room: int, changed: int) -> int:
    """How full a store may be before a write that changes so many pages at random, if their copies have to fit into a room."""
    low, high = 0, max(room, 1)
    while high - low > _STEP_BYTES:
        middle = (low + high) // 2
        copies = middle * (1 - exp(-changed / middle))  # some records lie in the same page
        low, high = (low, middle) if middle + copies > room else (middle, high)
    return low


def culls(call: Call) -> bool:
    """Return whether an operation is a write that culls, or has one inside of it."""
    name = call[0]
    if name == "once":
        return culls(unwrap_once(call))
    return name in _HOLD_CALLS and ((name == "batch" and is_culling_write(call[-1])) or any(map(culls, call[-1])))


def grows(call: Call) -> bool:
    """Return whether an operation, or one inside of it, may need new space."""
    if call[0] in ("batch", "atomic"):
        return any(grows(inner) for inner in call[-1])
    if call[0] == "once":
        return grows(unwrap_once(call))
    if call[0] == "collection_write":
        return command_of(call).grows
    return OPERATIONS[call[0]].grows and not (call[0] == "cas" and call[3] is None)  # releasing a lock frees space


def incoming_bytes(call: Call) -> int:
    """About how many bytes an operation will add."""
    name = call[0]
    if name in ("set", "append", "cas"):
        return 0 if call[3] is None else len(call[3][2])
    if name == "set_many":
        return sum(map(len, map(_PAYLOAD, map(_VALUE, call[2])))) + _BESIDES_BYTES * len(call[2])
    if name in ("batch", "atomic"):
        return sum(incoming_bytes(inner) for inner in call[-1])
    if name == "once":
        return incoming_bytes(unwrap_once(call))
    if name == "collection_write" and command_of(call).grows:
        return collections.incoming_bytes(call[2], call[3])
    return 0


def written_keys(call: Call) -> int:
    """Return how many records an operation may write."""
    name = call[0]
    if name == "set_many":
        return len(call[2])
    if name in ("batch", "atomic"):
        return sum(written_keys(inner) for inner in call[-1])
    return written_keys(unwrap_once(call)) if name == "once" else 1
