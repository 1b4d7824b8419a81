"""Estimates the memory, space and processor time that a call needs, before it is applied.

A small request can be expensive: it may return large records, rewrite them, or store a union of large sets. The estimate follows
the bounds that each operation and command declares in ``operations/``, and the sizes in the headers of the records.

Where these cannot tell, a read or a command is *rehearsed*: it runs on the present state, and its changes are discarded. When
the time for rehearsals is used up, a command counts like the rehearsed ones of its name, or like a spot check, within the
bounds of its own collections. A combination counts at its upper bound then, and also if an earlier write has changed its
sources. So does any command whose rehearsal would take too long.

The estimate of time is coarse and generous, since it only keeps one call from blocking all writes for minutes. It counts what
a block can repeat without limit: reading and comparing. Members are removed only once, and writing them counts as copies.

A *command* is one of Redis' commands on collections, and its *words* are its arguments. Its call is
``(operation, database, command name, words, ...)``. A *combination* stores a union, intersection, difference or
range. A *spot check* is an occasional rehearsal after their time is used up. A *size* is a tuple
``(record_bytes, member_bytes, members)``, of which the last two are 0 unless the record is a collection.
"""

from __future__ import annotations

from collections import ChainMap, defaultdict
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import repeat
from math import inf
from time import thread_time_ns
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import KeyspaceError, ValueTooLarge
from django_keyspace.operations import BLOCKS, BY_KEY, OPERATIONS, Call, named_keys, presence_of, unwrap_once
from django_keyspace.operations import collections as commands
from django_keyspace.store import collections
from django_keyspace.store.collections.tree import PAGE_BYTES
from django_keyspace.store.collections.words import span_of
from django_keyspace.store.reads.queries import READS, range_digest
from django_keyspace.store.records.plain_values import plain_bytes
from django_keyspace.store.records.record import FLAGS_AT, HEADER_BYTES, TYPE_AT, Flag, ValueType
from django_keyspace.store.replies import NO_LIMIT, reply_too_large, size_of
from django_keyspace.store.tables import expiry_by_name, pieces
from django_keyspace.store.writes.apply import is_culling_write

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.space.eviction import Address
    from django_keyspace.store.tables.write_transaction import WriteContext


WORK_US_MAX: Final = 10_000_000
"""The limit for the time that one call spends on stored data, besides its longest operation."""
REHEARSAL_US: Final = 150_000
"""A node rehearses on its event loop, while other clients wait."""
_OPERATION_US: Final = 200
"""Any operation may take this long, whatever is stored. The limits on the size of a request bound that time."""
_SPOT_CHECK_INTERVAL: Final = 23
"""A spot check stands for this many operations. It is a prime, so that checks reach each step of a repeated pattern."""
_BYTES_PER_US: Final = 2_000
_MEMBERS_READ_PER_US: Final = 10
_MEMBERS_COMPARED_PER_US: Final = 2
_QUEUED_BYTES_PER_US: Final = 32
"""Time counts as size in a node's queue of writes, so that a group of calls takes about a quarter of a second at most."""
_PAGE_BYTES: Final = 4096
_RESULT_BYTES: Final = 16
_EXPIRY_BYTES: Final = 1024
"""Counted for the index pages that removing one key's expiry changes."""
_SCORE_BYTES: Final = 20

type _Size = tuple[int, int, int]
"""The bytes of a record; and for a collection, the bytes and the number of its members."""
_MISSING: Final[_Size] = (0, 0, 0)


@dataclass(slots=True)
class _Rehearsals:
    """The rehearsals of one operation or command: their sums, and the latest one, which may be a spot check."""

    count: int = 0
    reply_bytes: int = 0
    written_bytes: int = 0
    latest_us: int = NO_LIMIT
    spot_check_reply_bytes: int | None = None
    calls_until_spot_check: int = 0


class Estimate:
    """The costs of one call, or of several in a row.

    Arguments:
        limit_bytes: the limit of the reply, and of the copies.
        pending: by address, the estimate of the last pending call that writes it.
        decompresses: whether the reply will hold decompressed values.
        rehearsal_us: the processor time for rehearsals, besides spot checks. With 0, nothing is rehearsed.

    Attributes:
        reply_bytes: the size of the reply.
        copied_bytes: the size of the stored data that is written again. LMDB holds it in memory until the commit.
        added_bytes: the part of that by which the store grows.
        work_us: the processor time that depends on stored data, not on the size of the request. The first
            ``_OPERATION_US`` of each operation do not count.
        has_decompressed: whether any of these sizes is that of a decompressed value.
        written: the size of each record after the call.
        now_ms: the log time by which keys expire, if it is later than that of the last write. The caller may set it.
    """

    def __init__(
        self,
        limit_bytes: int = NO_LIMIT,
        pending: Mapping[Address, Estimate] | None = None,
        *,
        decompresses: bool = False,
        rehearsal_us: float = REHEARSAL_US,
    ) -> None:
        self.reply_bytes = self.copied_bytes = self.added_bytes = self.work_us = self.now_ms = 0
        self.has_decompressed = self._has_deleted_range = False
        self.written: MutableMapping[Address, _Size] = {}
        self._limit_bytes = limit_bytes
        self._pending = pending or {}
        self._decompresses = decompresses
        self._rehearsal_us_left = rehearsal_us
        self._makes_spot_checks = rehearsal_us > 0 and limit_bytes != NO_LIMIT
        self._stored_sizes: dict[Address, _Size] = {}
        # The bytes that the present transaction has written, of records and of the pages of collections. LMDB reuses
        # those pages, but not the pages of an outer transaction.
        self._dirty_record_bytes: dict[Address, int] = {}
        self._dirty_page_bytes: dict[Address, int] = {}
        self._combination_bytes: dict[Address, int] = {}  # the space for the results of combining commands
        self._rehearsals_by_name: defaultdict[str, _Rehearsals] = defaultdict(_Rehearsals)
        # The most that one command has written, and the longest time of one operation. Neither counts against a limit.
        self._largest_command_bytes = self._longest_us = 0

    @property
    def total_bytes(self) -> int:
        """What the call counts for among the pending writes of a node, besides its own size."""
        time_us = min(self.work_us, WORK_US_MAX // 5)  # more would fill the queue, and other writes would be refused
        return self.reply_bytes + self.copied_bytes + _QUEUED_BYTES_PER_US * time_us

    @property
    def copies_too_much(self) -> bool:
        """Whether the copies exceed the limit. One command on a collection is exempt, since it has limits of its own."""
        return self.copied_bytes - self._largest_command_bytes > self._limit_bytes

    @property
    def takes_too_long(self) -> bool:
        """Whether the call exceeds :data:`WORK_US_MAX`."""
        return self.work_us - self._longest_us > WORK_US_MAX

    def refusal(self) -> ValueTooLarge | None:
        """Return the error for a call that exceeds a limit."""
        if self.copies_too_much:
            return ValueTooLarge(
                f"The call would write more than {self._limit_bytes:,} bytes of stored data again, by combining collections, "
                "appending, renaming or changing expiries. Nothing was changed. Split it into smaller calls."
            )
        if self.reply_bytes > self._limit_bytes:
            return reply_too_large(self._limit_bytes)
        if self.takes_too_long:
            return ValueTooLarge(
                f"The call could work on stored data for more than {WORK_US_MAX / 1e6:g} seconds, during which no other write "
                "would run. Nothing was changed. Split it into smaller calls."
            )
        return None

    def add(self, call: Call, txn: Any, store: Environment) -> None:
        """Add an operation's costs. With a limit, stops early once the call is certain to be refused."""
        call = unwrap_once(call)
        name = call[0]
        self.reply_bytes += _RESULT_BYTES
        if name in BY_KEY:
            self._add_by_key(call, txn, store)
        elif name in BLOCKS:
            self._add_block(call, txn, store)
        elif name in commands.OPERATIONS:
            self._add_command(call, txn, store)
        # A read of limited size, such as a page of a listing. Running it tells its time and the size of its reply.
        elif OPERATIONS[name].bounds.reads == "slice":
            result = self._rehearse_scan(name, READS[name], call[1:], txn, store)
            self.reply_bytes += size_of(result)
        # A forget names no database, copies nothing, and is never refused.
        elif OPERATIONS[name].bounds.reads == "database" and name != "forget":
            self._add_scan(call, txn, store)

    def _until_refused[T](self, parts: Iterable[T]) -> Iterable[T]:
        for part in parts:
            if self._limit_bytes != NO_LIMIT and self._exceeds_limit():
                return
            yield part

    def _exceeds_limit(self) -> bool:
        return self.reply_bytes > self._limit_bytes or self.copies_too_much or self.takes_too_long

    def _count_work(self, time_us: int) -> None:
        """Count the time that one operation takes beyond ``_OPERATION_US``."""
        if time_us > _OPERATION_US:
            self.work_us += time_us - _OPERATION_US
            self._longest_us = max(self._longest_us, time_us - _OPERATION_US)

    def _rehearse[T](self, name: str, bound_us: int, run: Callable[[int], T], txn: Any, store: Environment) -> T | None:
        """Rehearse an operation if there is time left or a spot check is due, and count its time either way.

        An upper bound is far too high for a short range of a large collection. So when the time for rehearsals is used
        up, an operation counts like the latest one of its name, and spot checks notice if the operations become larger.

        Arguments:
            name: of the operation or command.
            bound_us: an upper bound for its time.
            run: runs it, given the log time.
        Returns:
            The result of ``run``, or None if that failed or was not called.
        """
        rehearsals = self._rehearsals_by_name[name]
        if self._rehearsal_us_left <= 0:
            rehearsals.calls_until_spot_check -= 1
            # Skip the rehearsal if the next spot check is not due yet, if the operation is too quick to count in any
            # case, or if spot checks are disabled.
            if rehearsals.calls_until_spot_check > 0 or bound_us <= _OPERATION_US or not self._makes_spot_checks:
                self._count_work(min(bound_us, rehearsals.latest_us))
                return None
            rehearsals.calls_until_spot_check = _SPOT_CHECK_INTERVAL
        result = None
        began_ns = thread_time_ns()
        with suppress(KeyspaceError):  # the call itself will report it
            result = run(max(store.read_meta(txn).log_ms, self.now_ms))
        time_us = (thread_time_ns() - began_ns) // 1000
        self._rehearsal_us_left -= time_us
        # ``run`` returns a TooLong if it has given up a long command. The time then says too little, so the bound
        # counts.
        rehearsals.latest_us = max(time_us, bound_us) if isinstance(result, collections.TooLong) else time_us
        self._count_work(rehearsals.latest_us)
        return result

    # --- blocks and scans

    def add_part(self, call: Call, txn: Any, store: Environment) -> None:
        """Count a call that others follow. An atomic block may have no effect, so its records keep the larger size."""
        if unwrap_once(call)[0] != "atomic":
            self.add(call, txn, store)
            return
        sizes_before = self.written
        block_sizes: dict[Any, _Size] = {}
        # The block sees the earlier sizes, but its own are collected separately.
        self.written = ChainMap(block_sizes, sizes_before)
        self.add(call, txn, store)
        self.written = sizes_before
        for address, size in block_sizes.items():
            sizes_before[address] = max(size, self._current_size(address, txn, store), key=sum)

    def _add_block(self, call: Call, txn: Any, store: Environment) -> None:
        """Count a batch or an atomic block, with its conditions."""
        calls = call[-1]
        if call[0] == "atomic":
            # The block runs in a child transaction, which cannot reuse the pages that the outer one has written.
            self._dirty_record_bytes = {}
            self._dirty_page_bytes = {}
            for database, condition in self._until_refused(call[1]):
                self._add_condition(database, condition, txn, store)
        elif is_culling_write(calls):
            # The cull of a cache with MAX_ENTRIES is not counted. It reads the records only if there are too many.
            calls = calls[1:]
        for inner in self._until_refused(calls):
            if inner[0] in commands.OPERATIONS:  # Fast path: saves four calls for each command of a pipeline
                self.reply_bytes += _RESULT_BYTES
                self._add_command(inner, txn, store)
            else:
                self.add_part(inner, txn, store)

    def _add_condition(self, database: int, condition: Sequence[Any], txn: Any, store: Environment) -> None:
        match condition:
            case "range", low, high, _:
                self._rehearse_scan("range", range_digest, (database, low, high), txn, store)
            case (_, key, *_):
                record_bytes, _, _ = self._current_size((database, key), txn, store)
                self._count_work(record_bytes // _BYTES_PER_US)

    def _rehearse_scan(self, name: str, read: Callable[..., Any], arguments: Call, txn: Any, store: Environment) -> Any:
        bound_us = _scan_us(arguments[0], txn, store)
        return self._rehearse(name, bound_us, lambda now_ms: read(txn, store, now_ms, *arguments), txn, store)

    def _add_scan(self, call: Call, txn: Any, store: Environment) -> None:
        """Count an operation that may visit a whole database, such as ``clear``, ``prune`` or ``clear_expiries``."""
        name, database = call[:2]
        self._has_deleted_range = True
        if name != "prune":  # which deletes all that it visits, so that repeating it costs nothing
            self._count_work(_scan_us(database, txn, store))
        if OPERATIONS[name].bounds.stores == "copy":
            for key, _, _ in self._until_refused(expiry_by_name.entries(txn, store, database)):
                record_bytes, _, _ = self._current_size((database, key), txn, store)
                self.copied_bytes += _EXPIRY_BYTES + record_bytes

    # --- records

    def _add_by_key(self, call: Call, txn: Any, store: Environment) -> None:
        """Count an operation on named keys: first the records that it reads, then their new sizes."""
        operation = OPERATIONS[call[0]]
        database = call[1]
        # An unconditional set only replaces its record, so reading that does not count.
        if operation.bounds.reads == "records" and presence_of(call) != "always":
            for key in self._until_refused(named_keys(call) or ()):
                record_bytes, _, _ = self._current_size(
                    (database, key), txn, store, inflates=operation.bounds.stores == "expansion"
                )
                self._count_work(record_bytes // _BYTES_PER_US)
                if operation.bounds.returns == "records":
                    self.reply_bytes += _RESULT_BYTES + record_bytes
        match call:
            case ("set" | "set_tagged", _, key, (_, _, payload), *_) | ("cas", _, (_, key, *_), (_, _, payload), _):
                old = _MISSING if presence_of(call) == "always" else self._current_size((database, key), txn, store)
                old_bytes, member_bytes, members = old
                new_bytes = HEADER_BYTES + len(payload)
                self._dirty_record_bytes[database, key] = new_bytes
                # A conditional write may have no effect, so the record keeps the larger size.
                self.written[database, key] = max(new_bytes, old_bytes), member_bytes, members
            case "set_many", _, pairs, _:
                self.written.update(
                    {(database, key): (HEADER_BYTES + len(payload), 0, 0) for key, (_, _, payload) in pairs}
                )
            case ("delete" | "remove" | "delete_many", *_):
                for key in named_keys(call) or ():
                    self._note_deletion((database, key))
            # A conditional delete may have no effect, so the record keeps its size.
            case "cas", _, (_, key, *_), None, _:
                self.written[database, key] = self._current_size((database, key), txn, store)
            case "rename", _, key, new_key:
                if (moved := self._current_size((database, key), txn, store)) != _MISSING:
                    self._note_deletion((database, key))
                    self._combination_bytes.pop((database, key), None)
                    self._add_copy((database, new_key), moved)
            case "append", _, key, (_, _, payload), _:
                old_bytes, _, _ = self._current_size((database, key), txn, store)
                self._add_copy((database, key), ((old_bytes or HEADER_BYTES) + len(payload), 0, 0))
            # Any other write that stores its record again, such as touch.
            case _, _, key, *_ if operation.bounds.stores == "copy":
                self._add_copy((database, key), self._current_size((database, key), txn, store))

    def _note_deletion(self, address: Address) -> None:
        self.written[address] = _MISSING
        # LMDB keeps the pages of a large record in memory, even after it is deleted.
        self._dirty_record_bytes.pop(address, None)

    def _add_copy(self, address: Address, size: _Size) -> None:
        """Count a record that is written again from stored data, and note its new size."""
        record_bytes, _, _ = size
        # LMDB overwrites a record in place if this transaction wrote it, and it needs no more pages.
        if record_bytes // _PAGE_BYTES > self._dirty_record_bytes.get(address, 0) // _PAGE_BYTES:
            self.copied_bytes += record_bytes
        self.written[address] = size
        self._dirty_record_bytes[address] = record_bytes

    def _current_size(self, address: Address, txn: Any, store: Environment, *, inflates: bool = False) -> _Size:
        """Return the size that a record has at this point of the call.

        Arguments:
            inflates: whether the write stores a compressed value as it was before compression.
        """
        if address in self.written:
            return self.written[address]
        if address in self._pending:
            return self._pending[address].written[address]
        return self._stored_size(address, txn, store, inflates)

    def _stored_size(self, address: Address, txn: Any, store: Environment, inflates: bool = False) -> _Size:
        """Return the size that a record has in the store, before this call and any pending ones.

        A compressed value counts as decompressed if the reply holds it so, or if ``inflates`` says that the write
        stores it so. In the second case, the difference is also added to ``added_bytes``.
        """
        if address in self._stored_sizes and not inflates:
            return self._stored_sizes[address]
        database, key = address
        record = txn.get(key, b"", store.databases[database])
        needs_plain_size = bool(record) and (inflates or self._decompresses)
        if needs_plain_size:
            record = pieces.whole(txn, store, database, record)
        size = _size_of(record)
        _, _, members = size
        if needs_plain_size and not members and record[FLAGS_AT] & Flag.COMPRESSED:
            with suppress(KeyspaceError):  # the call itself will report it
                size = len(plain_bytes(record, store.limits.value_bytes_max)), 0, 0
            record_bytes, _, _ = size
            if inflates:
                self.added_bytes += max(record_bytes - len(record), 0)
            else:
                self.has_decompressed = True
        self._stored_sizes[address] = size
        return size

    # --- collections

    def _add_command(self, call: Call, txn: Any, store: Environment) -> None:
        """Count a command on collections, and note the sizes that it leaves them with."""
        command = commands.command_of(call)
        words = call[3]
        added_bytes = added_members = 0
        if command.stores == "words":
            added_bytes = sum(map(len, words[1:]))
            added_members = (len(words) - 1) // command.words_per_member
        # A command such as HSET or SISMEMBER touches only the members that it names, so it needs no rehearsal.
        if command.reads == "members" and command.returns == "summary":
            # Its keys come first. keys[1] is the position of the last one, counted from 1.
            for key in words[: command.keys[1]]:
                address = call[1], key
                record_bytes, member_bytes, members = self._current_size(address, txn, store)
                if member_bytes > _OPERATION_US * _BYTES_PER_US:  # Fast path: anything less would not count
                    average_bytes = member_bytes // max(members, 1)
                    self._count_work(max(record_bytes, average_bytes) // _BYTES_PER_US)
                if command.writes:
                    self._add_copy(address, (record_bytes, member_bytes + added_bytes, members + added_members))
            return
        addresses = [(call[1], key) for key in command.keys_of(words)]
        if not addresses:
            return  # the number of keys is invalid, which the command will report
        if command.name in commands.COMBINING:
            self._add_combination(call, addresses[0], addresses[1:], txn, store)
            return
        sizes = [self._current_size(address, txn, store) for address in addresses]
        self._add_range(call, addresses, sizes, txn, store)
        if not command.writes:
            return
        additions: Iterable[_Size] = repeat((0, added_bytes, added_members))
        if _moves_item(command):  # the source gains nothing, and the target an average item of the source
            _, item_bytes, items = _part_of(sizes[0], 1)
            additions = [_MISSING, (0, item_bytes, items)]
        size_by_address = dict(zip(addresses, sizes, strict=True))  # a key that is named twice counts once
        for (address, size), addition in zip(size_by_address.items(), additions, strict=False):
            self._add_copy(address, _sum_sizes([size, addition]))

    def _add_range(
        self, call: Call, addresses: list[Address], sizes: list[_Size], txn: Any, store: Environment
    ) -> None:
        """Count the time, the reply and the written pages of a command that searches or returns members.

        The sizes come from the best source available: the command's own rehearsal, else earlier ones of its name, else
        the part of its collections that its words let it read.

        Arguments:
            addresses, sizes: the command's keys, and the sizes of their collections at this point of the call.
        """
        command = commands.command_of(call)
        rehearsals = self._rehearsals_by_name[call[2]]
        total_size = _sum_sizes(sizes)
        read_size = _part_of(sizes[0], 1) if _moves_item(command) else _part_read(call, total_size)
        _, total_bytes, _ = total_size
        _, part_bytes, _ = read_size
        removes = command.writes and command.span != "all"  # members are removed only once, so that time does not count
        bound_us = 0 if removes else _time_us(read_size, compares=len(sizes) > 1)
        if bound_us > _OPERATION_US:
            # A rehearsal sees only what is stored, so add the time for the members that earlier writes have added.
            stored_size = _sum_sizes([self._stored_size(address, txn, store) for address in addresses])
            self._count_work(bound_us - _time_us(stored_size, compares=len(sizes) > 1))
        # Noted beforehand, because the rehearsal itself uses up time.
        is_spot_check = self._rehearsal_us_left <= 0
        rehearsal = self._rehearse_command(call, bound_us, txn, store)
        if isinstance(rehearsal, collections.TooLong):
            reply_bytes, written_bytes = _upper_bounds(command, total_size, read_size, rehearsal.members)
        elif rehearsal is not None:
            reply_bytes, written_bytes, _ = rehearsal
        elif rehearsals.count:  # no time is left, so it counts like the average of its name
            reply_bytes = min(rehearsals.reply_bytes // rehearsals.count, total_bytes)
            written_bytes = min(rehearsals.written_bytes // rehearsals.count, total_bytes)
        else:
            reply_bytes = part_bytes if command.returns == "members" else 0
            written_bytes = part_bytes
        # Without a rehearsal, prefer the latest spot check, which is more recent than the average.
        # With one, save its sizes for later commands of this name.
        if rehearsal is None:
            if bound_us > _OPERATION_US and rehearsals.spot_check_reply_bytes is not None:
                reply_bytes = min(rehearsals.spot_check_reply_bytes, part_bytes)
        elif is_spot_check:
            rehearsals.spot_check_reply_bytes = reply_bytes
        else:
            rehearsals.count += 1
            rehearsals.reply_bytes += reply_bytes
            rehearsals.written_bytes += written_bytes
        self.reply_bytes += reply_bytes
        if _moves_item(command):
            written_bytes = max(written_bytes, part_bytes)  # the next item may be larger than the first
        if command.writes and written_bytes:
            dirty_bytes = self._dirty_page_bytes.get(addresses[0], 0)
            # However many commands change a collection, memory holds each page once. A sorted set has two trees.
            self._note_dirty_pages(addresses[0], min(dirty_bytes + written_bytes, 2 * total_bytes))

    def _add_combination(
        self, call: Call, target: Address, sources: list[Address], txn: Any, store: Environment
    ) -> None:
        """Count a command that stores a union, intersection, difference or range of its sources.

        It first computes upper bounds from the sizes of the sources. A rehearsal, where possible, replaces them.
        """
        command = commands.command_of(call)
        sizes = [self._current_size(address, txn, store) for address in sources]
        total_size = result_size = _sum_sizes(sizes)
        if command.stores == "range":
            total_size = result_size = _part_read(call, total_size)
        elif sizes and command.stores == "difference":  # at most the first source
            result_size = sizes[0]
        elif sizes and command.stores != "union":  # an intersection is at most the smallest source
            result_size = min(sizes, key=_member_bytes)
        _, total_bytes, total_members = total_size
        _, result_bytes, result_members = result_size
        member_bytes = min(result_bytes, commands.REPLY_BYTES_MAX)
        members = min(result_members, commands.MEMBERS_STORED_MAX)
        if command.type == "zset":  # each of its two trees has every member and score
            copies = 2
            written_bytes = copies * (member_bytes + _SCORE_BYTES * members)
        else:
            copies = 1
            written_bytes = member_bytes
        # At most, each member of the result is compared once for each source.
        compared_members = min(total_members, result_members * len(sizes))
        bound_us = _time_us((0, total_bytes, compared_members), compares=True)
        rehearsal = None
        # A rehearsal sees the stored sources, so it tells nothing once an earlier write may have changed them.
        if self._has_deleted_range or any(source in self.written or source in self._pending for source in sources):
            self._count_work(bound_us)
        else:
            rehearsal = self._rehearse_command(call, bound_us, txn, store)
        if isinstance(rehearsal, collections.Rehearsal):
            if rehearsal.length is None:
                return  # the target stays as it is
            written_bytes = rehearsal.written_bytes
            members = rehearsal.length
            member_bytes = written_bytes // copies
        self.written[target] = 0, member_bytes, members
        self._dirty_page_bytes.pop(target, None)  # an earlier result frees its space, but not its memory
        self._note_dirty_pages(target, written_bytes)
        # Results under the same key replace each other, so the store grows only by the largest.
        earlier_bytes = self._combination_bytes.get(target, 0)
        self._combination_bytes[target] = max(written_bytes, earlier_bytes)
        self.added_bytes += self._combination_bytes[target] - earlier_bytes

    def _rehearse_command(
        self, call: Call, bound_us: int, txn: Any, store: Environment
    ) -> collections.Rehearsal | collections.TooLong | None:
        return self._rehearse(
            call[2],
            bound_us,
            lambda now_ms: collections.rehearse(txn, store, now_ms, call, is_brief=self._rehearsal_us_left != inf),
            txn,
            store,
        )

    def _note_dirty_pages(self, address: Address, size_bytes: int) -> None:
        """Note that this many bytes of a collection's pages are now in memory."""
        new_bytes = max(size_bytes - self._dirty_page_bytes.get(address, 0), 0)
        self._dirty_page_bytes[address] = self._dirty_page_bytes.get(address, 0) + new_bytes
        self.copied_bytes += new_bytes
        self._largest_command_bytes = max(self._largest_command_bytes, new_bytes)


class _Copies(Estimate):
    """An estimate that stops early only for its copies."""

    def _exceeds_limit(self) -> bool:
        return self.copied_bytes > self._limit_bytes


def _member_bytes(size: _Size) -> int:
    _, member_bytes, _ = size
    return member_bytes


def _upper_bounds(command: commands.Command, total: _Size, part: _Size, members: int | None) -> tuple[int, int]:
    """Return the most bytes that a command returns and writes, when its rehearsal was given up.

    Arguments:
        total, part: the size of its collections, and of what it may read of them.
        members: how many members it was about to handle, if the rehearsal could tell.
    """
    reply_bytes = 0
    if command.returns == "members":
        _, part_bytes, part_members = part
        reply_bytes = min(part_bytes + _RESULT_BYTES * part_members, commands.REPLY_BYTES_MAX)
    _, handled_bytes, handled_members = part if members is None else _part_of(total, members)
    changed_bytes = handled_bytes + PAGE_BYTES * handled_members  # each member may lie in another page
    return reply_bytes, min(_member_bytes(total), changed_bytes)


def _sum_sizes(sizes: Sequence[_Size]) -> _Size:
    all_record_bytes = all_member_bytes = all_members = 0
    for record_bytes, member_bytes, members in sizes:
        all_record_bytes += record_bytes
        all_member_bytes += member_bytes
        all_members += members
    return all_record_bytes, all_member_bytes, all_members


def _size_of(record: bytes) -> _Size:
    """Return the size of a record, which is empty for a missing key."""
    if not record:
        return _MISSING
    members = collections.length_of(record)
    if not members:
        return pieces.size_of(record), 0, 0
    copies = 2 if record[TYPE_AT] == ValueType.ZSET else 1  # a sorted set stores each member twice
    return len(record), collections.size_of(record) // copies, members


def _moves_item(command: commands.Command) -> bool:
    """Return whether a command moves a stored item from its first key to its second."""
    return command.stores == "words" and command.returns == "members"


def _part_of(size: _Size, members: int) -> _Size:
    """Return the size of so many average members."""
    record_bytes, member_bytes, all_members = size
    return record_bytes, member_bytes * members // max(all_members, 1), members


def _part_read(call: Call, size: _Size) -> _Size:
    """Return how much of its collections, whose total is ``size``, a command may read, as far as its words tell.

    For example, ``LRANGE key 0 9`` reads ten average members. Where the words set no bound, the result is ``size``.
    """
    command = commands.command_of(call)
    words = call[3]
    # It reads only the members that it names, at most one for each word after the key.
    if command.reads == "members":
        return _part_of(size, len(words) - 1)
    if command.span == "all":
        return size
    if command.stores == "range":
        words = words[1:]  # without the target, the words are those of the command that only reads
    options = [word.lower() for word in words[3:]]
    _, _, members = size
    with suppress(ValueError, IndexError):  # the command itself will report it
        if command.span == "count":
            count = _count_of(command, words)
            if count < 0:  # random members, which may repeat
                return _part_of(size, min(-count, commands.MEMBERS_PER_CALL_MAX))
            return _part_of(size, min(count, members))
        # LIMIT offset count. The members before the offset count as read.
        if options.count(b"limit") == 1:
            limit_index = options.index(b"limit")
            offset = int(options[limit_index + 1])
            count = int(options[limit_index + 2])
            if count < 0:  # no limit
                return size
            return _part_of(size, min(abs(offset) + count, members))
        if command.span == "ranks" and b"byscore" not in options and b"bylex" not in options:
            start, stop = span_of(int(words[1]), int(words[2]), members)
            return _part_of(size, stop - start)
    return size


def _count_of(command: commands.Command, words: Sequence[bytes]) -> int:
    """Return how many members a command asks for. Raises ValueError or IndexError if its words are malformed."""
    if command.count_at is None:  # such as LPOP key [count]
        return int(words[1]) if len(words) > 1 else 1
    has_count = words[-2].lower() == b"count"  # such as LMPOP numkeys key ... LEFT [COUNT count]
    return int(words[-1]) if has_count else 1


def _time_us(size: _Size, *, compares: bool) -> int:
    """Return roughly how long it takes to read these members, or to compare them with others."""
    _, member_bytes, members = size
    return member_bytes // _BYTES_PER_US + members // (_MEMBERS_COMPARED_PER_US if compares else _MEMBERS_READ_PER_US)


def _scan_us(database: int, txn: Any, store: Environment) -> int:
    return _time_us((0, 0, txn.stat(store.databases[database])["entries"]), compares=True)


def is_short_read(call: Call, txn: Any, store: Environment, members_max: int = 200) -> bool:
    """Return whether a ``collection_read`` reads so little that an event loop may wait for it. A kilobyte counts as a member."""
    keys = commands.command_of(call).keys_of(call[3])
    database = store.databases[call[1]]
    sizes = [_size_of(txn.get(key, b"", database)) for key in keys]
    record_bytes, member_bytes, members = _part_read(call, _sum_sizes(sizes))
    return (record_bytes + member_bytes) // 1000 + members <= members_max


def estimate_of(calls: Sequence[Call], context: WriteContext, rehearsal_us: float = REHEARSAL_US) -> Estimate:
    """Estimate calls that are applied one after the other, without a limit."""
    return _add_all(Estimate(rehearsal_us=rehearsal_us), calls, context)


def copies_exceed(limit_bytes: int, calls: Sequence[Call], context: WriteContext, rehearsal_us: float) -> bool:
    """Return whether calls that are applied one after the other write more than this much stored data again."""
    return _add_all(_Copies(limit_bytes, rehearsal_us=rehearsal_us), calls, context).copied_bytes > limit_bytes


def _add_all(estimate: Estimate, calls: Sequence[Call], context: WriteContext) -> Estimate:
    estimate.now_ms = context.log_time_ms
    for call in calls:
        estimate.add_part(call, context.txn, context.environment)
    return estimate
