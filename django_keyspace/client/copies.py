"""A process's copies of popular records, and the lease under which it may read them. Sans-IO.

See ``operations/leases.py``. The numbers refer to the rules in ``docs/internals/read-leases.md``.

Reads take no lock, and nothing waits for one, because a signal handler may use the cache at any line. An update that is
interrupted, or ignored altogether, only leaves the lease unrenewed.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from django_keyspace._platform import boot_ns, real_time_ns
from django_keyspace.client.copy_memory import Copy, CopyMemory, CopyTable
from django_keyspace.operations.leases import LEASE_MS, WAIT_MS, Grant, Question, Uses
from django_keyspace.protocol.frames import LEASE_EXTRA
from django_keyspace.store.records.record import deadline_of
from django_keyspace.store.records.tag_records import Copied, is_tagged

_MS: Final = 1_000_000
RENEWAL_NS: Final = LEASE_MS * _MS // 8
"""A lease that is younger than this is not worth renewing, which saves most replies their grant."""
REPORT_INTERVAL_NS: Final = 200 * _MS
_STUCK_NS: Final = 1_000 * _MS
_NO_DEADLINE: Final = 2**64

type _Lease = tuple[int, int, int]
"""When it ends by the boot clock and by the wall clock, and the log time that the deadline of a usable copy exceeds."""


class _Epoch(CopyTable):
    """The copies that follow one list of revoked keys."""

    __slots__ = ("lease", "lock", "name", "position")

    def __init__(self, name: int) -> None:
        super().__init__()
        self.name = name
        self.position = 0
        self.lease: _Lease = (0, 0, 0)
        self.lock = threading.Lock()


type Asked = tuple[_Epoch, int, int]
"""The epoch that a question was about, and the boot clock and the wall clock before its call began."""


class Copies:
    """The copies of one database's records.

    Arguments:
        memory: limits their size.
        boot_ns: a clock that never goes back, and counts while the machine sleeps.
        wall_ns: the wall clock. A host that freezes its sites between requests may correct only this one.

    Attributes:
        hits: the reads from memory that count in the hit ratio, and are not reported yet. The caller adds to it,
            except for tagged values.
    """

    def __init__(
        self,
        database: int,
        memory: CopyMemory,
        boot_ns: Callable[[], int] = boot_ns,
        wall_ns: Callable[[], int] = real_time_ns,
    ) -> None:
        self._database = database
        self._memory = memory
        self._boot_ns = boot_ns
        self._wall_ns = wall_ns
        self._epoch = _Epoch(0)
        self._reads_by_key: dict[bytes, int] = {}
        self._next_renewal_ns = self._next_report_ns = 0
        self.hits = self._misses = 0

    def get(self, key: bytes) -> bytes | None:
        """Return a key's current record, or None if the node has to be asked. Fast path: :meth:`get_many` for one key."""
        epoch = self._epoch
        ends_ns, ends_wall_ns, horizon_ms = epoch.lease
        copy = epoch.copies.get(key)
        if copy is None:
            return None
        record, deadline_ms = copy
        if deadline_ms <= horizon_ms or self._boot_ns() >= ends_ns or self._wall_ns() >= ends_wall_ns:
            return None
        reads_by_key = self._reads_by_key
        reads_by_key[key] = reads_by_key.get(key, 0) + 1
        return record

    def get_many(self, keys: Sequence[bytes]) -> list[bytes] | None:
        """Return the current records of all the keys, or None if the node has to be asked for all of them.

        It takes the lease, then the copies, and then the time (rule 17). In any other order, a new lease could cover a
        copy that its own grant has revoked.
        """
        epoch = self._epoch
        ends_ns, ends_wall_ns, horizon_ms = epoch.lease
        records = []
        for copy in map(epoch.copies.get, keys):
            if copy is None:
                return None
            record, deadline_ms = copy
            if deadline_ms <= horizon_ms:  # it could expire during the lease (rule 18)
                return None
            records.append(record)
        if self._boot_ns() >= ends_ns or self._wall_ns() >= ends_wall_ns:
            return None
        reads_by_key = self._reads_by_key
        for key in keys:
            reads_by_key[key] = reads_by_key.get(key, 0) + 1
        return records

    def wants_renewal(self) -> bool:
        """Return whether the next call should ask for a lease, even if it cannot bring a new copy."""
        return self._boot_ns() >= self._next_renewal_ns and bool(self._epoch.copies)

    @property
    def has_unreported_reads(self) -> bool:
        """Whether the node has yet to learn of some reads from memory."""
        return bool(self._reads_by_key)

    def ask(self, *, must_report: bool = False) -> tuple[Question, Asked]:
        """Return the question for a call that is about to begin, and what :meth:`apply` needs besides its grant.

        The lease counts from now, since the node may confirm it at any moment of the call (rule 15).
        """
        now_ns = self._boot_ns()
        epoch = self._epoch
        wants_renewal = now_ns >= self._next_renewal_ns and bool(epoch.copies)
        uses = None
        if self._reads_by_key and (must_report or now_ns >= self._next_report_ns):
            uses = self._take_uses(now_ns)
        question = LEASE_EXTRA, self._database, epoch.name, epoch.position, wants_renewal, uses
        return question, (epoch, now_ns, self._wall_ns())

    def _take_uses(self, now_ns: int) -> Uses:
        """Return and reset the reads from memory. The node would otherwise take their keys for idle (rule 20)."""
        self._next_report_ns = now_ns + REPORT_INTERVAL_NS
        # Each is taken and reset in one statement, because other threads keep counting.
        hits, self.hits = self.hits, 0
        misses, self._misses = self._misses, 0
        counted, self._reads_by_key = self._reads_by_key, {}
        reads_by_key = counted.copy()  # another thread may still add one
        self._memory.note_uses(self._epoch, reads_by_key)
        uses = hits, list(reads_by_key), list(reads_by_key.values())
        return (*uses, misses) if misses else uses

    def _count_tagged_read(self, key: bytes, is_hit: bool) -> None:
        if is_hit:
            self.hits += 1
        else:
            self._misses += 1
        # The read of its tag records may have reported the key already, and a report needs at least one.
        self._reads_by_key.setdefault(key, 0)

    def apply(
        self, asked: Asked, grant: Grant, keys: Sequence[bytes] = (), records: Sequence[bytes | None] = ()
    ) -> None:
        """Drop the revoked copies, keep the marked records, and extend the lease, in that order (rule 16).

        Arguments:
            keys, records: the keys that the call has read, and its result.
        """
        epoch, asked_ns, asked_wall_ns = asked
        name, position, revoked_keys, log_ms, marked_indexes = grant
        if revoked_keys is None:
            epoch = self._replace_epoch(name)
        if not epoch.lock.acquire(blocking=False):
            # An interrupt or a fork may have left the lock held for good.
            if asked_ns > epoch.lease[0] + _STUCK_NS:
                self._replace_epoch(0)
            return
        try:
            # A later reply has overtaken this one, and may have listed the revocation of one of its records.
            if position < epoch.position or epoch is not self._epoch:
                return
            copies = epoch.copies
            for key in revoked_keys or ():
                if key in copies:
                    self._memory.revoke(epoch, key)
            for index in marked_indexes:
                key = keys[index]
                if key not in copies and (record := records[index]):
                    self._memory.offer(epoch, key, self._copy_of(key, record))
            epoch.position = position
            ends_ns = asked_ns + LEASE_MS * _MS
            if ends_ns > epoch.lease[0]:
                epoch.lease = ends_ns, asked_wall_ns + LEASE_MS * _MS, log_ms + WAIT_MS
                self._next_renewal_ns = asked_ns + RENEWAL_NS
        finally:
            epoch.lock.release()

    def _replace_epoch(self, name: int) -> _Epoch:
        """Drop all copies, and start to follow another list of revoked keys."""
        former = self._epoch
        epoch = self._epoch = _Epoch(name)
        self._memory.forget(former)
        return epoch

    def _copy_of(self, key: bytes, record: bytes) -> Copy:
        """Return the copy of a record. It is never ``Current``, so that each read checks the tags of a tagged value (rule 19)."""
        (deadline_ms,) = deadline_of(record)
        if not is_tagged(record):
            return bytes(record), deadline_ms or _NO_DEADLINE
        copied = Copied(record)
        copied.count_read = partial(self._count_tagged_read, key)
        return copied, deadline_ms or _NO_DEADLINE
