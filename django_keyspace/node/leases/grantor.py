"""The rules by which a node marks records, grants leases and revokes marks.

The node keeps nothing for each reader. It only knows when its last lease ends, and a write that revokes a mark waits
until then. The numbers refer to the rules in ``docs/internals/read-leases.md``.
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any, Final, Protocol

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.leases.jobs import Jobs
from django_keyspace.node.leases.marks import Mark, Marks
from django_keyspace.operations import Call
from django_keyspace.operations.leases import MARKS_MAX, WAIT_MS, Grant, Question
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    FLAGS_AT,
    HEADER_BYTES,
    TYPE_AT,
    Flag,
    deadline_of,
)
from django_keyspace.store.records.tag_records import CHECK_TAGS, LOG_KEY
from django_keyspace.store.writes.changed_keys import changes_of, entry_limit_of

AGING_MS: Final = 120_000
"""A mark is revoked after one to two such periods without a read."""
STORE_PARTS: Final = 8
"""Marked records take at most one part in this many of the store, since they are not evicted."""
ENTRIES_PARTS: Final = 4
"""Likewise for a database's ``MAX_ENTRIES``. A cull would otherwise find only the values that were just written."""
VERSION_BYTES: Final = HEADER_BYTES - 4
"""A record's header without its bucket, which a sweep changes without writing the key."""
_ROUNDING_MS: Final = 1
"""The clock is read in whole milliseconds."""
_USUAL_WRITES: Final = frozenset({"set", "incr", "delete"})
_EVICTABLE: Final = int(Flag.EVICTABLE)
_EVICTABLE_OR_LOCK: Final = int(Flag.EVICTABLE | Flag.LEASE)


class Host(Protocol):
    """What the grantor needs to know of its log and its store."""

    def may_grant(self) -> bool:
        """Return whether this node may grant leases now (rules 10 to 14)."""

    def log_time_ms(self) -> int:
        """Return the time by which records expire. Raises :class:`KeyspaceError` if the store cannot be read."""

    def store_limit_bytes(self) -> int:
        """Return how much data the store may hold."""


class Grantor:
    """Decides on the leases of one node. Every write must pass :meth:`accept` before it enters the log.

    Arguments:
        now_ms: a monotonic clock.
        random: names the epochs.
    """

    def __init__(self, host: Host, now_ms: Callable[[], int], random: Random) -> None:
        self._host = host
        self._now_ms = now_ms
        self._random = random
        self._by_database: dict[int, Marks] = {}
        self._mark_count = self._marked_bytes = 0
        self._jobs = Jobs()
        self._last_write = 0
        self._unfinished_writes: dict[int, int] = {}  # the number of each, by its identity, oldest first
        self._all_writes_wait_until_ms = 0
        self._next_aging_ms = 0
        self._needs_room = False

    def begin_epoch(self) -> None:
        """Start without marks, and make writes wait for the leases of any earlier leader or run (rule 10)."""
        self._by_database = {}
        self._mark_count = self._marked_bytes = 0
        self._all_writes_wait_until_ms = self._now_ms() + WAIT_MS + _ROUNDING_MS

    def may_be_copied(self, database: int, key: bytes) -> bool:
        """Return whether eviction must pass over a record (rule 7). Any thread may call this."""
        marks = self._by_database.get(database)
        if marks is None:
            return False
        if key in marks.by_key:
            return True
        # Only a write to the same database forgets an ended lease, but any write may need the room.
        until_ms = marks.leased_until_ms.get(key)
        return until_ms is not None and until_ms > self._now_ms()

    def ask_for_room(self) -> None:
        """Make the next write revoke all marks, since the store has nothing else to evict (rule 7). Any thread may call this."""
        self._needs_room = True

    # --- Reads --------------------------------------------------------------------------------------------------------

    def before_read(self, read: Call) -> Call:
        """Return a read without its fingerprint if the client could not make a copy from the record that it holds.

        The fingerprint of a conditional ``get`` also matches the same value with another deadline.
        """
        if read[0] != "get" or len(read) != 4:
            return read
        _, database, key, held = read
        marks = self._by_database.get(database)
        mark = None if marks is None else marks.by_key.get(key)
        held_version = held.removeprefix(CHECK_TAGS)[:VERSION_BYTES]
        return read if mark is None or mark.version == held_version else read[:3]

    def note_uses(self, database: int, keys: Iterable[bytes]) -> None:
        """Keep the marks of the keys that a client has read from its memory."""
        marks = self._by_database.get(database)
        if marks is not None:
            for mark in filter(None, map(marks.by_key.get, keys)):
                mark.is_used = True

    def after_read(self, question: Question, read: Call, result: Any) -> Grant | None:
        """Return the grant for the reply to a safe read, which has run in this iteration of the event loop, or None."""
        name = read[0]
        _, database, _, _, wants_renewal, _ = question
        if name == "get" and result is not None and read[1] == database:
            held = read[3].removeprefix(CHECK_TAGS) if len(read) == 4 else b""
            return self._grant(question, (read[2],), (result,), held)
        if name == "get_many" and read[1] == database and any(result):
            return self._grant(question, read[2], result)
        return self._grant(question) if wants_renewal else None

    def after_write(self, question: Question) -> Grant | None:
        """Return the grant for the reply to a committed write, or None."""
        return self._grant(question)

    def _grant(
        self,
        question: Question,
        keys: Sequence[bytes] = (),
        records: Sequence[bytes | None] = (),
        held: bytes = b"",
    ) -> Grant | None:
        """Return a grant, unless the node may not give one or the client has no use for it (rule 3).

        Arguments:
            keys, records: what a read has found.
            held: the fingerprint of a conditional ``get``, whose record may be ``UNCHANGED``.
        """
        _, database, epoch, position, wants_renewal, _ = question
        if not self._host.may_grant():
            return None
        now_ms = self._now_ms()
        if now_ms >= self._next_aging_ms:
            self._age(now_ms)
        if now_ms < self._jobs.paused_until_ms:
            return None
        marks = self._by_database.get(database)
        if marks is None:
            marks = self._by_database[database] = Marks(epoch=1 + self._random.getrandbits(62))
        marked_indexes = self._mark_popular(marks, keys, records, held, now_ms) if keys else ()
        if not marked_indexes and not wants_renewal:
            return None
        log_ms = self._log_time_ms()
        if not log_ms:
            return None
        marks.leases_end_ms = now_ms + WAIT_MS + _ROUNDING_MS
        return marks.epoch, marks.position, marks.revoked_since(epoch, position), log_ms, marked_indexes

    def _mark_popular(
        self, marks: Marks, keys: Sequence[bytes], records: Sequence[bytes | None], held: bytes, now_ms: int
    ) -> list[int]:
        """Count the reads of some records, and return the indexes of those that the client may copy."""
        marked_indexes = []
        for index, record in enumerate(records):
            if record is None:
                continue
            key = keys[index]
            mark = marks.by_key.get(key)
            if mark is None:
                is_cached_value = _is_cached_value(key, record or held)
                if not is_cached_value or not marks.popularity.count_read(key, now_ms):
                    continue
                if self._mark_count >= MARKS_MAX or len(marks.by_key) >= marks.count_max:
                    continue
                mark = marks.by_key[key] = Mark(self._last_write)
                self._mark_count += 1
            mark.is_used = True
            if not record and mark.version != held[:VERSION_BYTES]:
                continue  # the client lacks the marked record, and its next read will fetch it
            if mark.version or self._hand_out_first(marks, key, record):
                marked_indexes.append(index)
        return marked_indexes

    def _hand_out_first(self, marks: Marks, key: bytes, record: bytes) -> bool:
        """Complete a new mark from its record, and return whether it may be handed out."""
        mark = marks.by_key[key]
        if not self._has_finished(mark.last_write):
            return False
        # An earlier write may have replaced the record that was counted.
        size_bytes = len(key) + len(record)
        has_room = self._marked_bytes + size_bytes <= self._host.store_limit_bytes() // STORE_PARTS
        if not has_room or not _is_cached_value(key, record):
            self._revoke(marks, key, may_be_in_use=False)
            marks.popularity.count_write(key, self._now_ms(), was_marked=True)  # so that it is seldom tried again
            return False
        mark.version = record[:VERSION_BYTES]
        (mark.deadline_ms,) = deadline_of(record)
        mark.size_bytes = size_bytes
        self._marked_bytes += size_bytes
        return True

    def _has_finished(self, last_write: int) -> bool:
        """Return whether all writes up to this number have finished. Those did not see the mark to revoke it (rule 2)."""
        oldest_unfinished = next(iter(self._unfinished_writes.values()), None)
        return oldest_unfinished is None or oldest_unfinished > last_write

    # --- Writes -------------------------------------------------------------------------------------------------------

    def accept(self, identity: int, calls: Sequence[Call], writer: int) -> int:
        """Like :meth:`revoke`, for a write that stays unfinished until :meth:`finish` gets its ``identity``."""
        self._last_write += 1
        self._unfinished_writes[identity] = self._last_write
        return self.revoke(calls, writer)

    def finish(self, identity: int) -> None:
        """Note that a write was applied or refused."""
        self._unfinished_writes.pop(identity, None)

    def revoke(self, calls: Sequence[Call], writer: int) -> int:
        """Revoke the marks of the keys that a write changes (rule 4).

        Returns:
            The time before which the write must not enter the log, or 0 if it need not wait.
        """
        if self._needs_room:
            self._make_room()
        if not self._by_database and not self._all_writes_wait_until_ms:
            return 0  # Fast path: no client asks for leases.
        if len(calls) == 1 and not self._all_writes_wait_until_ms and self._writes_one_unread_key(calls[0]):
            self._jobs.count_write(writer)
            return 0
        now_ms = self._now_ms()
        if now_ms >= self._next_aging_ms:
            self._age(now_ms)
        if now_ms >= self._all_writes_wait_until_ms:
            self._all_writes_wait_until_ms = 0
        ready_ms = self._all_writes_wait_until_ms
        has_revoked = False
        for call in calls:
            if call[0] in ("batch", "once") and (entry_limit := entry_limit_of(call)):
                self._limit_marks(*entry_limit, now_ms)
            for database, keys, prefix in changes_of(call):
                marks = self._by_database.get(database)
                if marks is None:
                    continue
                position = marks.position
                self._revoke_keys(marks, keys, now_ms)
                if prefix is not None:
                    self._revoke_prefix(marks, prefix, now_ms)
                has_revoked = has_revoked or marks.position != position
                if marks.leased_until_ms:
                    ready_ms = max(ready_ms, _last_lease_end_ms(marks, keys, prefix, now_ms))
        if has_revoked:
            self._jobs.count_revocation(writer, now_ms, ready_ms)
        else:
            self._jobs.count_write(writer)
        return ready_ms

    def _make_room(self) -> None:
        """Revoke all marks, and make all writes wait until eviction may take their records."""
        self._needs_room = False
        now_ms = self._now_ms()
        for marks in self._by_database.values():
            # They count as rewritten, or a few reads would mark them again during the wait.
            self._revoke_keys(marks, list(marks.by_key), now_ms)
            self._all_writes_wait_until_ms = max(self._all_writes_wait_until_ms, marks.leases_end_ms)

    def _writes_one_unread_key(self, call: Call) -> bool:
        """Fast path: return whether a write is one of the usual ones, and its key is neither marked nor counted."""
        write = call[5] if call[0] == "once" else call
        if write[0] not in _USUAL_WRITES:
            return False
        marks = self._by_database.get(write[1])
        if marks is None:
            return True
        key = write[2]
        return key not in marks.by_key and not marks.leased_until_ms and not marks.popularity.knows(key)

    def _limit_marks(self, database: int, records_max: int, now_ms: int) -> None:
        """Keep a database's marks to a share of its ``MAX_ENTRIES``, and revoke the newest of any others (rule 8)."""
        marks = self._by_database.get(database)
        if marks is None:
            return
        marks.count_max = records_max // ENTRIES_PARTS
        while len(marks.by_key) > marks.count_max:
            self._revoke(marks, next(reversed(marks.by_key)), may_be_in_use=marks.leases_end_ms > now_ms)

    def _revoke_keys(self, marks: Marks, keys: Sequence[bytes], now_ms: int) -> None:
        for key in keys:
            mark = marks.by_key.get(key)
            # Clients stop using a copy before its deadline. Filling such a key again does not count as rewriting it.
            is_live = mark is not None and not self._has_expired(mark)
            if mark is not None:
                self._revoke(marks, key, may_be_in_use=is_live and marks.leases_end_ms > now_ms)
            marks.popularity.count_write(key, now_ms, was_marked=is_live)

    def _revoke_prefix(self, marks: Marks, prefix: bytes, now_ms: int) -> None:
        for key in [key for key in marks.by_key if key.startswith(prefix)]:
            self._revoke(marks, key, may_be_in_use=marks.leases_end_ms > now_ms)

    def _revoke(self, marks: Marks, key: bytes, *, may_be_in_use: bool) -> None:
        mark = marks.revoke(key, may_be_in_use=may_be_in_use)
        self._mark_count -= 1
        self._marked_bytes -= mark.size_bytes

    def _has_expired(self, mark: Mark) -> bool:
        return 0 < mark.deadline_ms <= self._log_time_ms()

    def _log_time_ms(self) -> int:
        """Return the log time, or 0 if the store cannot be read."""
        try:
            return self._host.log_time_ms()
        except KeyspaceError:
            return 0

    def _age(self, now_ms: int) -> None:
        """Revoke the marks that were not used since the last call (rule 8)."""
        self._next_aging_ms = now_ms + AGING_MS
        for marks in self._by_database.values():
            marks.popularity.age(now_ms)
            marks.forget_ended_leases(now_ms)
            for key, mark in list(marks.by_key.items()):
                if mark.is_used:
                    mark.is_used = False
                else:
                    self._revoke(marks, key, may_be_in_use=marks.leases_end_ms > now_ms)


def _is_cached_value(key: bytes, record: bytes) -> bool:
    """Return whether a record, of which the header is enough, may be marked (rule 1).

    Durable records, locks, placeholders and collections are not, so that their writers never wait.
    """
    if len(record) <= FLAGS_AT or record[FLAGS_AT] & _EVICTABLE_OR_LOCK != _EVICTABLE:
        return False
    return record[TYPE_AT] not in COLLECTION_TYPES and key != LOG_KEY


def _last_lease_end_ms(marks: Marks, keys: Sequence[bytes], prefix: bytes | None, now_ms: int) -> int:
    """Return when the last lease on a revoked copy of these keys ends, or 0. Another write may have revoked it (rule 5)."""
    marks.forget_ended_leases(now_ms)
    leased_until_ms = marks.leased_until_ms
    if prefix is not None:
        keys = [*keys, *(key for key in leased_until_ms if key.startswith(prefix))]
    last_end_ms = 0
    for until_ms in filter(None, map(leased_until_ms.get, keys)):
        last_end_ms = max(last_end_ms, until_ms)
    return last_end_ms
