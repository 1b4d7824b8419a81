"""Lets the log in etcd forget what snapshots cover, and etcd forget what was overwritten."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.etcd.interfaces import Compare, Delete, Done, Etcd, EtcdError
from django_keyspace.node.etcd.keys import Keys
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.raft import Entry
from django_keyspace.node.replication.parts import NodeParts
from django_keyspace.rate_limited_log import RateLimitedLog

if TYPE_CHECKING:
    from django_keyspace.node.etcd.driver import EtcdDriver

logger = logging.getLogger("django_keyspace.node")

EVERY_MS: Final = 10_000
THREAD: Final = "shared snapshots"
"""Not the one of the node's own snapshots: a file server may take its time."""
COPIES: Final = 2
"""So many nodes have to have a snapshot before the log forgets what it covers; or one node and the shared folder."""
TAIL_BYTES: Final = 64 * 1024 * 1024
"""So much is kept for nodes that are away for a moment, although snapshots cover it."""
STEP_BYTES: Final = 1024 * 1024
COMPACT_BYTES: Final = 64 * 1024 * 1024
COMPACT_REVISIONS: Final = 100_000
"""After so much of new entries, or so many changes of whatever kind, etcd forgets its history. That affects its other users, so
it is not done more often. The time that an idle leader publishes makes so many changes in three hours."""
LONG_BYTES: Final = 512 * 1024 * 1024
"""A log that has grown so much without being shortened is worth a warning."""


class Pruner:
    """The leader's work on the beginning of the log.

    Arguments:
        core: the runtime.
        etcd: the client.
        keys: of the log.
        parts: of the node.
        shared: the snapshots in a folder that all nodes reach, if there is one.
    """

    def __init__(
        self, core: EtcdDriver, etcd: Etcd, keys: Keys, parts: NodeParts, shared: SharedSnapshots | None
    ) -> None:
        self._core = core
        self._etcd = etcd
        self._keys = keys
        self._clock = parts.clock
        self._scheduler = parts.scheduler
        self._snapshots = parts.snapshots
        self._shared = shared
        self._shared_index = 0
        self._is_sharing = False
        self._tail_entries = parts.settings.tail_entries
        self._next_ms = parts.clock.monotonic_ms() + EVERY_MS
        self._log = RateLimitedLog(logger, 600)
        self._marks: deque[tuple[int, int]] = deque()
        self._bytes = self._kept_bytes = self._compacted_bytes = self._pruned_index = self._revision = 0

    def applied(self, entries: Sequence[Entry]) -> None:
        """Note how large the log has become."""
        for entry in entries:
            self._bytes += entry.size_bytes
            if not self._marks or self._bytes - self._marks[-1][1] >= STEP_BYTES:
                self._marks.append((entry.index, self._bytes))

    def look(self) -> None:
        """Shorten the log, if this node leads and it is time."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_ms:
            return
        self._next_ms = now_ms + EVERY_MS
        index = min(self._covered_index(), self._tail_index())
        while self._marks and self._marks[0][0] <= index:
            self._kept_bytes = self._marks.popleft()[1]
        if not self._core.term:
            return
        if self._bytes - self._kept_bytes > LONG_BYTES:
            self._log.say(
                logging.WARNING,
                ("long",),
                f"The log in etcd has grown by {(self._bytes - self._kept_bytes) >> 20:,} MiB. It is shortened only when "
                + (
                    f"{COPIES} nodes that run have a snapshot: start another node, or give this one --shared-snapshots."
                    if self._shared is None
                    else "a snapshot is in the folder of --shared-snapshots: look at the warnings about it."
                ),
            )
        self._prune(index)
        self._share(self._shared)

    def _covered_index(self) -> int:
        """Up to where there are so many snapshots that the loss of one loses nothing, and nobody needs the log.

        With a shared folder, one of them is there: whoever comes when no node runs has to find it.
        """
        nodes = self._core.directory.nodes.values()
        places = sorted((facts.snapshot for facts in nodes), reverse=True)
        if self._shared is not None:
            places = sorted((self._shared_index, *places[:1]), reverse=True)
        needed = [facts.needs for facts in nodes if facts.needs]
        return min([places[COPIES - 1], *needed]) if len(places) >= COPIES else 0

    def _share(self, shared: SharedSnapshots | None) -> None:
        """Bring the newest snapshot to the shared folder, if that does not have it."""
        if shared is None or self._is_sharing:
            return
        self._is_sharing = True

        def done(result: int | Exception) -> None:
            self._is_sharing = False
            if isinstance(result, int):
                self._shared_index = result
            elif isinstance(result, KeyspaceError):
                self._log.say(
                    logging.WARNING,
                    ("shared",),
                    f"No snapshot was copied to the folder of --shared-snapshots: {result} It is tried again.",
                )
            else:
                self._core.fail(result)

        self._scheduler.in_thread(THREAD, lambda: shared.put(self._snapshots, lambda: self._core.is_over), done)

    def _tail_index(self) -> int:
        """What comes after it is kept for nodes that are a little behind."""
        recent = next((index for index, size in self._marks if self._bytes - size <= TAIL_BYTES), 0)
        return max(recent - 1, self._core.applied_index - self._tail_entries)

    def _prune(self, index: int) -> None:
        keys, deletes = self._keys, []
        if index > self._pruned_index:
            # The entry at the index stays: a node that starts from a snapshot there verifies its history against it.
            deletes = [Delete(keys.entry(0), keys.entry(index)), Delete(keys.parts(0), keys.parts(index))]
        still_leads = Compare(keys.lead, create_revision=self._core.term)

        def done(answer: Done | EtcdError) -> None:
            if isinstance(answer, Done) and answer.succeeded:
                self._pruned_index = max(self._pruned_index, index)
                self._compact(answer.revision)

        self._etcd.transact([still_leads], deletes, [], done)

    def _compact(self, revision: int) -> None:
        """Have etcd forget what was overwritten before the last time: nodes that are a moment late still find it."""
        if self._bytes - self._compacted_bytes < COMPACT_BYTES and revision - self._revision < COMPACT_REVISIONS:
            return
        self._compacted_bytes = self._bytes
        before, self._revision = self._revision, revision
        if 0 < before <= revision:  # a restore takes the revision back
            self._etcd.compact(before, lambda error: None)
