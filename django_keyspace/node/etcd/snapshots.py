"""Makes snapshots of a node's store, so that a power cut costs it little, and the log in etcd can begin later.

It also keeps the store and the snapshots to what the disk has room for.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from django_keyspace.exceptions import DiskFailed, KeyspaceError
from django_keyspace.node.raft import make_membership
from django_keyspace.node.replication.disk_space import Room, StoreSpace
from django_keyspace.node.replication.parts import NodeParts
from django_keyspace.node.state.snapshot_files import Snapshot

logger = logging.getLogger("django_keyspace.node")

THREAD: Final = "snapshot"
JITTER: Final = 0.25
"""By so much, as a share, nodes differ in when they make a snapshot."""


class SnapshotMaker:
    """Makes a snapshot when enough has been applied since the last one.

    Arguments:
        cluster: the cluster's id.
        parts: of the node.
        made: told of the last entry of each snapshot.
        failed: told of a disk that fails.

    Attributes:
        applied_bytes: bytes applied since the last snapshot.
        is_installing: the store is being replaced: nothing is made meanwhile.
    """

    def __init__(
        self, cluster: str, parts: NodeParts, made: Callable[[int], None], failed: Callable[[BaseException], None]
    ) -> None:
        luck = parts.random.random()
        share = 1 + JITTER * luck  # not all nodes at the same entry
        self._entries_max = int(parts.settings.snapshot_entries * share)
        self._bytes_max = int(parts.settings.snapshot_bytes * share)
        self._cluster = cluster
        self._machine = parts.machine
        self._snapshots = parts.snapshots
        self._scheduler = parts.scheduler
        self._told = made
        self._failed = failed
        self._space = StoreSpace(parts)
        self._is_making = self._is_measuring = False
        self.is_installing = False
        # The first one comes early, so that nodes that were started together spread theirs over the whole interval.
        self.applied_bytes = int(parts.settings.snapshot_bytes * (1 - luck))

    def look(self) -> None:
        """Make a snapshot, if it is time, and look at the disk."""
        latest = self._snapshots.latest
        entries = self._machine.applied_index - (latest.place if latest is not None else 0)
        if entries >= self._entries_max or (entries > 0 and self.applied_bytes >= self._bytes_max):
            self.make()
        if not self._is_making and not self._is_measuring and not self.is_installing:
            self._is_measuring = True
            self._scheduler.in_thread(THREAD, self._space.look, self._measured)

    def _measured(self, room: Room | Exception) -> None:
        self._is_measuring = False
        if isinstance(room, Exception):
            self._not_possible("The room on the disk could not be looked at", room)
        else:
            self._space.limit_store(room)

    def make(self) -> None:
        """Make a snapshot of the store as it is in a moment, unless one is being made."""
        if self._is_making or self.is_installing:
            return
        self._is_making = True
        self._scheduler.in_thread(THREAD, lambda: self._space.look(makes_snapshot=True), self._prepared)

    def _prepared(self, room: Room | Exception) -> None:
        self._measured(room)
        self._is_making = False
        if not isinstance(room, Exception) and not self.is_installing:
            self._copy()

    def _copy(self) -> None:
        copy = self._machine.copy()
        try:
            copy.__enter__()
        except KeyspaceError as error:
            logger.warning("No snapshot was made: %s", error)
            return
        self._is_making = True
        self.applied_bytes = 0
        snapshot = Snapshot(copy.index, 0, make_membership(()), copy.log_ms, self._cluster)

        def write() -> None:
            try:
                self._snapshots.build(snapshot, copy)
            finally:
                copy.__exit__(None, None, None)

        self._scheduler.in_thread(THREAD, write, lambda error: self._made(snapshot, error))

    def _made(self, snapshot: Snapshot, error: Exception | None) -> None:
        self._is_making = False
        if error is None:
            self._told(snapshot.place)
        else:
            self._not_possible("No snapshot was made", error)

    def _not_possible(self, what: str, error: Exception) -> None:
        """A full disk and a copy that was given up pass; a failed disk ends the node."""
        if isinstance(error, KeyspaceError) and not isinstance(error, DiskFailed):
            logger.warning("%s: %s It is tried again.", what, error)
        else:
            self._failed(error)
