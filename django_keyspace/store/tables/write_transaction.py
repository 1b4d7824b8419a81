"""A write transaction as operations see it: log time, revision, storing and deleting records."""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import TYPE_CHECKING, Any, Protocol

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.operations import KEEP, MODELS_BASE, Call, Expire
from django_keyspace.store.records.record import (
    FLAGS_AT,
    HEADER_BYTES,
    Flag,
    deadline_of,
    flags_and_bucket,
    pack_header,
)
from django_keyspace.store.tables import expiry, expiry_by_name, leftovers, pieces
from django_keyspace.store.tables.expiry import BUCKET_SHIFT
from django_keyspace.store.tables.sequences import enters_block

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.tables.deduplication import Sessions

_EVICTABLE = int(Flag.EVICTABLE)
_LEASE = int(Flag.LEASE)
"""Uses of such records are not counted. A placeholder's would make the value that replaces it look popular."""
_PAGED = int(Flag.PAGED)
_PAGES_PER_COMMIT = 7
"""About how many pages a commit writes besides the leaves with its records."""


class Culler(Protocol):
    """What operations need of ``eviction.Evictor``."""

    def cull(
        self, context: WriteContext, database: int, keys: Sequence[bytes], records_max: int, frequency: int
    ) -> list[tuple[int, bytes]]:
        """Return the databases and keys of the records that the operation ``cull`` deletes."""


class Committer(Protocol):
    """What operations need of ``large_entries.PartialCommits``."""

    def between_operations(self, context: WriteContext) -> None:
        """Commit if the transaction has grown large."""

    def is_large(self, context: WriteContext, calls: Sequence[Call]) -> bool:
        """Return whether an atomic block needs :meth:`apply_atomic` instead of a child transaction."""

    def apply_atomic(self, context: WriteContext, calls: Sequence[Call]) -> list[Any] | UnknownOutcome:
        """Apply the calls of a large atomic block, and return their results."""


class WriteContext:
    """One write transaction, and the state that its operations share.

    In its methods, ``stored`` is the record under a key, and ``live`` the same record, or None if it has expired. A
    record's *bucket* locates its entry in the deadline index, which may be too early but never too late: see
    ``tables/expiry.py``. ``PAGED``, the highest flag, marks a record whose value lies in pieces or pages.

    Attributes:
        txn: the LMDB transaction.
        environment: handles and limits; ``databases`` are its handles.
        log_time_ms: the time of this transaction for all deadlines in it.
        revision: the number of this transaction; each record that it writes carries it.
        changed: whether anything was written; otherwise there is nothing to commit.
        written_bytes: payload bytes written so far, for the soft limit.
        touched: about how many records were written or deleted, for the budget between checkpoints.
        needs_checkpoint: a power cut must not undo this transaction: see ``sequences.py``.
        kept: change of the number of non-evictable records, for each database in which one was written or deleted.
        non_evictable_writes: grows with each such write or deletion, which tells the operations of a group apart.
        has_overlay: whether keys may have expiries of their own; otherwise the overlay is skipped.
        is_old_entry: whether earlier releases apply the entry too, so that limits, listings and messages must be theirs.
        uses_pieces: False if releases without ``pieces.py`` apply the entry too. Then no value is split, and no stub is resolved.
        allowance_bytes: how much deletions may still free at once: see ``leftovers.py``. None if they must free everything.
        sessions: the current state of the client sessions that were read.
        used_sessions: the sessions whose records must be written before the commit.
        evictor: chooses what a ``cull`` deletes, in a store without a log.
        ends_s: when a step of the upkeep has to end, by ``time.monotonic()``. It is always None in a store with a log,
            whose members must all reach the same result.
        partial_commits: commits in between, while an entry is applied that is too large for one transaction.
    """

    __slots__ = (
        "allowance_bytes",
        "changed",
        "databases",
        "ends_s",
        "environment",
        "evictor",
        "has_overlay",
        "is_old_entry",
        "kept",
        "log_time_ms",
        "needs_checkpoint",
        "non_evictable_writes",
        "partial_commits",
        "revision",
        "sessions",
        "touched",
        "txn",
        "used_sessions",
        "uses_pieces",
        "written_bytes",
    )

    def __init__(
        self, txn: Any, environment: Environment, log_time_ms: int, revision: int, has_overlay: bool = True
    ) -> None:
        self.txn = txn
        self.environment = environment
        self.databases = environment.databases
        self.log_time_ms = log_time_ms
        self.revision = revision
        self.changed = self.needs_checkpoint = self.is_old_entry = False
        self.uses_pieces = True
        self.allowance_bytes: int | None = None
        self.written_bytes = self.touched = self.non_evictable_writes = 0
        self.kept: dict[int, int] = {}
        self.has_overlay = has_overlay
        self.sessions: Sessions = {}
        self.used_sessions: set[bytes] = set()
        self.evictor: Culler | None = None
        self.ends_s: float | None = None
        self.partial_commits: Committer | None = None

    def is_out_of_time(self) -> bool:
        """Return whether a step of the upkeep should leave the rest of its work to the next step."""
        return self.ends_s is not None and monotonic() >= self.ends_s

    def find(self, database: int, key: bytes) -> tuple[bytes | None, bytes | None]:
        """Return ``(stored, live)``: the stored record, and the same record or None if it has expired.

        Either may be a stub, so call :meth:`whole` before using the value.
        """
        stored = self.txn.get(key, None, self.databases[database])
        if stored is None:
            return None, None
        (deadline_ms,) = deadline_of(stored)
        if deadline_ms and deadline_ms <= self.log_time_ms:
            return stored, None
        if self.environment.usage.scores is not None and not stored[FLAGS_AT] & _LEASE:
            self.environment.usage.note_read(database, key)
        return stored, stored

    def whole(self, database: int, record: bytes) -> bytes:
        """Return a stored record with its value, which may be in pieces."""
        return pieces.whole(self.txn, self.environment, database, record) if self.uses_pieces else record

    def deadline(self, expire: Expire) -> int:
        """Return the deadline for an ``expire`` argument, 0 for none. The caller handles ``KEEP``."""
        if expire is None:
            return 0
        if isinstance(expire, int):
            return self.log_time_ms + expire
        return max(int(expire[1]), 1)

    def own_deadline(self, database: int, key: bytes, live: bytes | None) -> int:
        """Return a live record's own deadline, ignoring its key's expiry; 0 if it has none or there is no record."""
        if live is None:
            return 0
        if self.has_overlay:
            return expiry_by_name.own_deadline(self, database, key, live)
        (deadline_ms,) = deadline_of(live)
        return int(deadline_ms)

    def new_deadline(self, expire: Expire, database: int, key: bytes, live: bytes | None) -> int:
        """Return the deadline for a write that replaces ``live``: the one given, or the old one for ``KEEP``."""
        return self.own_deadline(database, key, live) if isinstance(expire, str) else self.deadline(expire)

    def kept_deadline(self, expire: Any, database: int, key: bytes, live: bytes | None) -> int:
        """Return the deadline for a write that modifies ``live``: the old one, unless ``expire`` sets another."""
        if isinstance(expire, (list, tuple)) and expire[0] == "set":
            return self.deadline(expire[1])
        if live is not None or expire == KEEP:
            return self.own_deadline(database, key, live)
        return self.deadline(expire)

    def put(
        self,
        database: int,
        key: bytes,
        value_type: int,
        flags: int,
        payload: bytes,
        deadline_ms: int,
        stored: bytes | None,
    ) -> None:
        """Write a record over ``stored``, the existing one. If the deadline has passed, only delete ``stored``."""
        if deadline_ms and deadline_ms <= self.log_time_ms:
            if stored is not None:
                self.drop(database, key, stored)
            return
        if self.has_overlay:
            # If the key has an expiry too, the header gets the earlier deadline.
            flags, deadline_ms = expiry_by_name.fold(self, database, key, flags, deadline_ms)
        old_flags, bucket = flags_and_bucket(stored) if stored is not None else (0, 0)
        if old_flags >= _PAGED and stored is not None:
            keeps_pages = flags & _PAGED and stored[HEADER_BYTES:] == payload  # only the header changes
            if not keeps_pages:
                leftovers.release_value(self, database, key, stored, len(payload))
        stays_evictable = old_flags & flags & _EVICTABLE
        # Fast path: inlines replace() for the usual overwrite, with the same kind of record and an early index entry.
        if stays_evictable and deadline_ms and 0 < bucket <= (deadline_ms >> BUCKET_SHIFT) + 1:
            self.changed = True
        else:
            bucket = self.replace(database, key, flags, deadline_ms, stored)
        # After a power cut, a model's automatic ids must not be handed out again.
        if database >= MODELS_BASE and enters_block(key, value_type, payload, stored):
            self.needs_checkpoint = True
        if len(payload) > pieces.WHOLE_BYTES_MAX:
            value_type, flags, payload = pieces.split(self, database, key, (value_type, flags, payload))
        record = pack_header(value_type, flags, crc32(payload), self.revision, deadline_ms, bucket) + payload
        # Fast path: keywords are slow. The flags are dupdata, overwrite and append, with their defaults.
        self.txn.put(key, record, True, True, False, self.databases[database])
        self.written_bytes += len(record) + len(key)
        if self.environment.usage.scores is not None and not flags & _LEASE:
            self.environment.usage.note(database, key)

    def replace(self, database: int, key: bytes, flags: int, deadline_ms: int, stored: bytes | None) -> int:
        """Update the count of non-evictable records and the deadline index, before a record is written over ``stored``.

        Returns:
            The bucket for the new record's header.
        """
        self.changed = True
        bucket = 0
        if stored is not None:
            old_flags, bucket = flags_and_bucket(stored)
            if not old_flags & flags & _EVICTABLE:
                # +1 if the record becomes non-evictable, -1 if it becomes evictable, and 0 if it stays non-evictable.
                self.count_non_evictable(database, bool(old_flags & _EVICTABLE) - bool(flags & _EVICTABLE))
        elif not flags & _EVICTABLE:
            self.count_non_evictable(database, 1)
        if deadline_ms and 0 < bucket <= (deadline_ms >> BUCKET_SHIFT) + 1:
            return bucket  # the usual overwrite: the existing index entry is early enough
        if bucket:
            expiry.forget(self, database, key, bucket)
        return expiry.index_deadline(self, database, key, deadline_ms) if deadline_ms else 0

    def drop(self, database: int, key: bytes, stored: bytes) -> None:
        """Delete a record."""
        self.account_drop(database, key, stored)
        self.txn.delete(key, db=self.databases[database])

    def account_drop(self, database: int, key: bytes, stored: bytes) -> None:
        """Account for a record that is being deleted, delete its deadline index entry, and release its pages."""
        flags, bucket = flags_and_bucket(stored)
        if not flags & _EVICTABLE:
            self.count_non_evictable(database, -1)
        if flags >= _PAGED:
            leftovers.release_value(self, database, key, stored)
        if bucket:
            expiry.forget(self, database, key, bucket)
        self.touched += 1
        self.changed = True

    def dirtied_bytes(self) -> int:
        """Estimate the size of the pages that the commit writes."""
        return self.written_bytes + (_PAGES_PER_COMMIT + self.touched) * self.environment.page_bytes

    def count_non_evictable(self, database: int, change: int) -> None:
        """Record a write of non-evictable records, and the change in their number."""
        self.kept[database] = self.kept.get(database, 0) + change
        self.non_evictable_writes += 1
