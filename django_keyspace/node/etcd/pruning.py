"""Deletes log entries that snapshots cover, and compacts etcd's history.

An entry takes up etcd's quota until both have happened, and only an operator can lift the alarm of a full quota. So a long log
slows writes down, and a full one refuses them. If the quota is unknown, writes are only slowed down.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import KeyspaceError, NoSpace, UnknownOutcome
from django_keyspace.node.etcd.interfaces import Compare, Delete, Done, Etcd, EtcdError, EtcdUnknown, Put
from django_keyspace.node.etcd.keys import Keys, Span, pack_spans
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.raft import Entry
from django_keyspace.node.replication.parts import NodeParts
from django_keyspace.operations import Call, is_retry
from django_keyspace.store.writes.capacity import incoming_bytes

if TYPE_CHECKING:
    from django_keyspace.node.etcd.driver import EtcdDriver

logger = logging.getLogger("django_keyspace.node")

EVERY_MS: Final = 10_000
CHECKS: Final = 10
"""The leader saves the log's size, and prunes a long log, this many times as often."""
THREAD: Final = "shared snapshots"
"""Separate from the thread for local snapshots, because a file server may be slow."""
COPIES: Final = 2
"""The number of snapshots that must cover an entry before it is deleted. The shared folder counts as one."""
TAIL_BYTES: Final = 64 * 1024 * 1024
"""This much of the log is kept for nodes that are briefly down, even if snapshots cover it."""
STEP_BYTES: Final = 1024 * 1024
COMPACT_BYTES: Final = 64 * 1024 * 1024
COMPACT_REVISIONS: Final = 100_000
"""Compaction affects etcd's other users, so it waits for this many bytes or revisions: three hours when idle."""
QUOTA_BYTES: Final = 4 * 1024 * 1024 * 1024
"""The quota that the next three limits suit. Entries of a few kilobytes fill only about half of each page in etcd."""
LONG_BYTES: Final = 512 * 1024 * 1024
"""Above this size, the log is long, and writes are slowed down."""
FULL_BYTES: Final = 1280 * 1024 * 1024
"""Above this size, only small writes may add data. The rest of the quota is for them, and for gaps in etcd's pages."""
RESERVE_BYTES: Final = 128 * 1024 * 1024
"""How much small writes may add to a full log."""
CROWDED_SHARE: Final = 3 / 4
"""Once this much of the quota is in use, a large quota no longer raises the limits: other logs may count on it too."""
EXHAUSTED_SHARE: Final = 7 / 8
"""Once this much is in use, a long log takes no more data. A log that stalled earlier may hold more than its share."""
SMALL_WRITE_BYTES_MAX: Final = 4 * 1024
PACE_BYTES: Final = 2 * 1024 * 1024
"""What a connection may write per second, halfway between a long log and the end of the reserve."""
SPAN_BYTES: Final = 16 * 1024 * 1024
ENTRY_OVERHEAD: Final = 128
"""The bytes that etcd stores with each entry: its key, revisions and headers."""


class Pruner:
    """Tracks the log's size on every node, and prunes it on the leader. Calls ``make_snapshot`` if pruning awaits one."""

    def __init__(
        self,
        driver: EtcdDriver,
        etcd: Etcd,
        keys: Keys,
        parts: NodeParts,
        shared: SharedSnapshots | None,
        make_snapshot: Callable[[], None] = lambda: None,
    ) -> None:
        self._make_snapshot = make_snapshot
        self._driver = driver
        self._etcd = etcd
        self._keys = keys
        self._clock = parts.clock
        self._scheduler = parts.scheduler
        self._snapshots = parts.snapshots
        self._machine = parts.machine
        self._shared = shared
        self._shared_index = 0
        self._is_sharing = self._is_compacting = False
        self._has_run_before = parts.machine.applied_index > 0
        self._tail_entries = parts.settings.tail_entries
        self._next_ms = parts.clock.monotonic_ms() + EVERY_MS
        self._log = RateLimitedLog(logger, 600)
        self._marks: deque[tuple[int, int]] = deque()
        self._bytes = self._kept_bytes = self._compacted_bytes = self._pruned_index = self._revision = 0
        self._revision_index = 0  # the log was pruned up to here at that revision
        self._freed_index = 0  # etcd has compacted the deletions up to here
        self._size_bytes = self._next_check_ms = 0

    @property
    def _scaled_bytes(self) -> int:
        """The log's size, scaled down by the factor by which etcd's quota exceeds :data:`QUOTA_BYTES`.

        A smaller quota does not lower the limits, because a healthy log would then reach them between two snapshots.
        """
        if self._is_used_beyond(CROWDED_SHARE):
            return self._size_bytes
        return self._size_bytes * QUOTA_BYTES // max(self._etcd.quota_bytes or 0, QUOTA_BYTES)

    def _is_used_beyond(self, share: float) -> bool:
        """Return whether all of etcd's users together take more than this share of its quota."""
        quota_bytes = self._etcd.quota_bytes
        return quota_bytes is not None and self._etcd.used_bytes > share * quota_bytes

    def _exceeds(self, limit_bytes: int) -> bool:
        """Return whether the log is too long for the writes that this limit applies to."""
        if self._size_bytes <= LONG_BYTES or self._etcd.quota_bytes is None:
            return False
        return self._scaled_bytes > limit_bytes or self._is_used_beyond(EXHAUSTED_SHARE)

    def delay_ms(self, size_bytes: int) -> float:
        """Return how long to delay the reply to a write. The delay rises steeply, so that it also slows many writers."""
        log_bytes = min(self._scaled_bytes, FULL_BYTES)
        if log_bytes <= LONG_BYTES:
            return 0
        pressure = (log_bytes - LONG_BYTES) / (FULL_BYTES + RESERVE_BYTES - log_bytes)
        return 1000 * pressure**2 * size_bytes / PACE_BYTES

    def require_room(self, calls: Sequence[Call]) -> None:
        """Raise :class:`NoSpace` if the log is too long for these writes. Deletes always pass."""
        if not self.is_full:
            return
        is_small = sum(map(incoming_bytes, calls)) <= SMALL_WRITE_BYTES_MAX
        if is_small and not self._exceeds(FULL_BYTES + RESERVE_BYTES):
            return
        if any(self._machine.growing(calls)):
            if any(map(is_retry, calls)):
                raise UnknownOutcome(
                    f"The log in etcd is full, and an earlier attempt may have been applied. {self._obstacle()}"
                )
            raise NoSpace(f"The log in etcd is full. Nothing was written. {self._obstacle()}")

    @property
    def is_full(self) -> bool:
        """Whether the log is too long for large writes."""
        return self._exceeds(FULL_BYTES)

    @property
    def warning(self) -> str | None:
        """Why writes are slowed down or refused, if they are. Only the leader knows."""
        if self._scaled_bytes <= LONG_BYTES or not self._driver.term:
            return None
        writes = "all writes that add data" if self._exceeds(FULL_BYTES + RESERVE_BYTES) else "large writes"
        effect = "refused" if self.is_full else "slowed down"
        quota_bytes = self._etcd.quota_bytes
        quota = f"a quota of {quota_bytes >> 20:,} MiB" if quota_bytes else "an unknown quota"
        if self._is_used_beyond(CROWDED_SHARE):
            quota += f", of which {self._etcd.used_bytes >> 20:,} MiB are in use"
        return (
            f"The log in etcd takes {self._size_bytes >> 20:,} MiB, so {writes} are {effect}. {self._obstacle()} "
            f"etcd has {quota}."
        )

    def _obstacle(self) -> str:
        """Return what keeps the log from being pruned, and the remedy."""
        nodes = self._driver.directory.nodes
        if copying := sorted(name for name, facts in nodes.items() if facts.needs):
            return f"Pruning waits for node {copying[0]} to catch up. Stop that node if it makes no progress."
        if self._shared is None and len(nodes) < COPIES:
            return f"Pruning needs {COPIES} running nodes: start another node, or give this one --shared-snapshots."
        if self._is_compacting and self._freed_index < self._pruned_index:
            return "etcd is still compacting. If this lasts, raise its compaction batch limit."
        where = f"on {COPIES} nodes" if self._shared is None else "in the folder of --shared-snapshots"
        return f"Pruning waits for a newer snapshot {where}. If this lasts, see the nodes' warnings."

    def applied(self, entries: Sequence[Entry]) -> None:
        """Add applied entries to the log's size."""
        for entry in entries:
            size_bytes = entry.size_bytes + ENTRY_OVERHEAD
            self._bytes += size_bytes
            self._size_bytes += size_bytes
            if self._marks:
                _, marked_bytes = self._marks[-1]
                if self._bytes - marked_bytes < STEP_BYTES:
                    continue
            self._marks.append((entry.index, self._bytes))

    def prune_if_due(self) -> None:
        """Prune the log if this node leads and the interval has passed."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_check_ms or not self._driver.directory.is_known:
            return
        self._next_check_ms = now_ms + EVERY_MS // CHECKS
        spans = self._measure()
        if now_ms >= self._next_ms:
            self._next_ms = now_ms + EVERY_MS
            latest = self._snapshots.latest
            # After a restart or a failed snapshot, the next one may be due only after writes that the log refuses.
            covered_bytes = _bytes_up_to(spans, latest.last_index if latest else 0)
            if _bytes_up_to(spans, self._driver.applied_index) - covered_bytes > LONG_BYTES:
                self._make_snapshot()
        elif self._size_bytes <= LONG_BYTES:
            return
        index = min(self._covered_index(), self._tail_index())
        while self._marks:
            marked_index, _ = self._marks[0]
            if marked_index > index:
                break
            _, self._kept_bytes = self._marks.popleft()
        if not self._driver.term:
            return
        if warning := self.warning:
            self._log.log(logging.WARNING, ("long", self.is_full), warning)
        self._prune(index)
        self._share(self._shared)

    def _measure(self) -> list[Span]:
        """Update the log's size, and return its spans. The leader saves them in etcd, for nodes that start later."""
        saved = self._driver.directory.spans or [Span()]
        saved_index = saved[-1].last_index
        spans = [span for span in saved if span.last_index > self._freed_index] or [Span(saved_index)]
        counted_bytes = self._kept_bytes
        for index, marked_bytes in self._marks:
            if index > saved_index and self._bytes >= STEP_BYTES:
                begun_bytes = spans.pop().size_bytes if spans[-1].size_bytes < SPAN_BYTES else 0
                spans.append(Span(index, begun_bytes + marked_bytes - counted_bytes))
            counted_bytes = marked_bytes
        self._size_bytes = sum(span.size_bytes for span in spans) + self._bytes - counted_bytes
        if self._driver.term and spans != saved:
            still_leads = Compare(self._keys.lead, create_revision=self._driver.term)
            self._etcd.transact([still_leads], [Put(self._keys.size, pack_spans(spans))], [], lambda answer: None)
        return spans

    def _covered_index(self) -> int:
        """Return the last index that enough snapshots cover and no copying node needs.

        With a shared folder, one of the snapshots must be there, for a node that starts while no other runs.
        """
        nodes = self._driver.directory.nodes.values()
        indexes = sorted((facts.snapshot for facts in nodes), reverse=True)
        if self._shared is not None:
            indexes = sorted((self._shared_index, *indexes[:1]), reverse=True)
        if len(indexes) < COPIES:
            return 0
        covered = indexes[COPIES - 1]
        needed = [facts.needs for facts in nodes if facts.needs]
        return min([covered, *needed])

    def _share(self, shared: SharedSnapshots | None) -> None:
        """Copy the newest snapshot to the shared folder if it is missing there."""
        if shared is None or self._is_sharing:
            return
        self._is_sharing = True

        def done(result: int | Exception) -> None:
            self._is_sharing = False
            if isinstance(result, int):
                self._shared_index = result
            elif isinstance(result, KeyspaceError):
                self._log.log(
                    logging.WARNING,
                    ("shared",),
                    f"No snapshot was copied to the folder of --shared-snapshots: {result} Retrying.",
                )
            else:
                self._driver.fail(result)

        self._scheduler.in_thread(THREAD, lambda: shared.put(self._snapshots, lambda: self._driver.is_over), done)

    def _tail_index(self) -> int:
        """Return the index after which entries are kept for lagging nodes."""
        if not self._marks and self._size_bytes > LONG_BYTES:  # after a restart, no write may come to set a mark
            return self._driver.applied_index
        recent = next((index for index, size in self._marks if self._bytes - size <= TAIL_BYTES), 0)
        return max(recent - 1, self._driver.applied_index - self._tail_entries)

    def _prune(self, index: int) -> None:
        keys = self._keys
        deletes = []
        if index > self._pruned_index:
            # The entry at the index stays: a node that starts from a snapshot there verifies its history against it.
            deletes = [Delete(keys.entry(0), keys.entry(index)), Delete(keys.parts(0), keys.parts(index))]
        still_leads = Compare(keys.lead, create_revision=self._driver.term)

        def done(answer: Done | EtcdError) -> None:
            if isinstance(answer, Done) and answer.succeeded:
                self._pruned_index = max(self._pruned_index, index)
                self._compact(answer.revision)

        self._etcd.transact([still_leads], deletes, [], done)

    def _compact(self, revision: int) -> None:
        """Compact up to the revision of the previous round, so that lagging watches can continue."""
        spans = self._driver.directory.spans
        deleted_bytes = _bytes_up_to(spans, self._pruned_index) - _bytes_up_to(spans, self._freed_index)
        waiting_bytes = max(self._bytes - self._compacted_bytes, deleted_bytes)
        if not self._revision:
            self._begin_compacting(revision)
        elif self._is_compacting:
            self._revision = revision
            self._revision_index = self._pruned_index
        elif waiting_bytes >= COMPACT_BYTES or revision - self._revision >= COMPACT_REVISIONS:
            self._compacted_bytes = self._bytes
            before = self._revision
            self._revision = revision
            index = self._revision_index
            self._revision_index = self._pruned_index
            if before <= revision:  # a restore can lower the revision
                self._is_compacting = True
                self._etcd.compact(before, lambda error: self._compacted(index, error))

    def _compacted(self, index: int, error: EtcdError | None) -> None:
        self._is_compacting = False
        if not isinstance(error, EtcdUnknown):  # an etcd that refuses has to compact by itself
            self._freed_index = max(self._freed_index, index)

    def _begin_compacting(self, revision: int) -> None:
        """Make up for earlier processes, each of which may have stopped before a compaction was due."""
        self._revision = revision
        self._revision_index = self._pruned_index
        if self._pruned_index:  # deleted entries take up the quota, so compact in the next round
            self._compacted_bytes = self._bytes - COMPACT_BYTES
        elif revision > COMPACT_REVISIONS and self._has_run_before:
            self._etcd.compact(revision - COMPACT_REVISIONS, lambda error: None)


def _bytes_up_to(spans: Sequence[Span], index: int) -> int:
    return sum(span.size_bytes for span in spans if span.last_index <= index)
