"""Deletes log entries that snapshots cover, and compacts etcd's history."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.etcd.interfaces import Compare, Delete, Done, Etcd, EtcdError
from django_keyspace.node.etcd.keys import Keys
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.raft import Entry
from django_keyspace.node.replication.parts import NodeParts

if TYPE_CHECKING:
    from django_keyspace.node.etcd.driver import EtcdDriver

logger = logging.getLogger("django_keyspace.node")

EVERY_MS: Final = 10_000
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
LONG_BYTES: Final = 512 * 1024 * 1024
"""The leader warns when the log grows by this much without being pruned."""


class Pruner:
    """Tracks the log's size on every node, and prunes it on the leader."""

    def __init__(
        self, driver: EtcdDriver, etcd: Etcd, keys: Keys, parts: NodeParts, shared: SharedSnapshots | None
    ) -> None:
        self._driver = driver
        self._etcd = etcd
        self._keys = keys
        self._clock = parts.clock
        self._scheduler = parts.scheduler
        self._snapshots = parts.snapshots
        self._shared = shared
        self._shared_index = 0
        self._is_sharing = False
        self._has_run_before = parts.machine.applied_index > 0
        self._tail_entries = parts.settings.tail_entries
        self._next_ms = parts.clock.monotonic_ms() + EVERY_MS
        self._log = RateLimitedLog(logger, 600)
        self._marks: deque[tuple[int, int]] = deque()
        self._bytes = self._kept_bytes = self._compacted_bytes = self._pruned_index = self._revision = 0

    def applied(self, entries: Sequence[Entry]) -> None:
        """Add applied entries to the log's size."""
        for entry in entries:
            self._bytes += entry.size_bytes
            if self._marks:
                _, marked_bytes = self._marks[-1]
                if self._bytes - marked_bytes < STEP_BYTES:
                    continue
            self._marks.append((entry.index, self._bytes))

    def prune_if_due(self) -> None:
        """Prune the log if this node leads and the interval has passed."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_ms:
            return
        self._next_ms = now_ms + EVERY_MS
        index = min(self._covered_index(), self._tail_index())
        while self._marks:
            marked_index, _ = self._marks[0]
            if marked_index > index:
                break
            _, self._kept_bytes = self._marks.popleft()
        if not self._driver.term:
            return
        if self._bytes - self._kept_bytes > LONG_BYTES:
            self._log.log(
                logging.WARNING,
                ("long",),
                f"The log in etcd has grown by {(self._bytes - self._kept_bytes) >> 20:,} MiB. It is pruned only when "
                + (
                    f"{COPIES} running nodes have a snapshot: start another node, or give this one --shared-snapshots."
                    if self._shared is None
                    else "a snapshot is in the folder of --shared-snapshots: see the earlier warnings."
                ),
            )
        self._prune(index)
        self._share(self._shared)

    def _covered_index(self) -> int:
        """Return the last index that enough snapshots cover and no copying node needs.

        With a shared folder, one of the snapshots must be there, for a node that starts while no other runs.
        """
        nodes = self._driver.directory.nodes.values()
        indexes = sorted((facts.snapshot for facts in nodes), reverse=True)
        if self._shared is not None:
            indexes = sorted((self._shared_index, *indexes[:1]), reverse=True)
        needed = [facts.needs for facts in nodes if facts.needs]
        return min([indexes[COPIES - 1], *needed]) if len(indexes) >= COPIES else 0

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
        recent = next((index for index, size in self._marks if self._bytes - size <= TAIL_BYTES), 0)
        return max(recent - 1, self._driver.applied_index - self._tail_entries)

    def _prune(self, index: int) -> None:
        keys, deletes = self._keys, []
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
        if not self._revision:
            self._begin_compacting(revision)
        elif self._bytes - self._compacted_bytes >= COMPACT_BYTES or revision - self._revision >= COMPACT_REVISIONS:
            self._compacted_bytes = self._bytes
            before, self._revision = self._revision, revision
            if before <= revision:  # a restore can lower the revision
                self._etcd.compact(before, lambda error: None)

    def _begin_compacting(self, revision: int) -> None:
        """Make up for earlier processes, each of which may have stopped before a compaction was due."""
        self._revision = revision
        if self._pruned_index:  # deleted entries take up the quota, so compact in the next round
            self._compacted_bytes = self._bytes - COMPACT_BYTES
        elif revision > COMPACT_REVISIONS and self._has_run_before:
            self._etcd.compact(revision - COMPACT_REVISIONS, lambda error: None)
