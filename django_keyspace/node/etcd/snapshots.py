"""Takes snapshots of a node's store, for recovery after a power cut and for pruning the log. Also measures the disk."""

import logging
from collections.abc import Callable
from typing import Final

from django_keyspace.exceptions import DiskFailed, KeyspaceError
from django_keyspace.node.log.disk_space import Room, StoreSpace
from django_keyspace.node.log.parts import NodeParts
from django_keyspace.node.raft import make_membership
from django_keyspace.node.state.snapshot_files import THREAD, Snapshot

logger = logging.getLogger("django_keyspace.node")

SAMPLE_SHARE: Final = 256
"""The average size of an entry is trusted after one part in this many of the snapshot interval."""
JITTER: Final = 0.25
"""The fraction by which the snapshot interval varies between nodes."""


class SnapshotMaker:
    """Takes a snapshot when enough has been applied. Calls ``made`` with its index, or ``failed`` if the disk fails.

    ``measured`` receives each measurement of the disk.

    Attributes:
        applied_bytes: bytes that this process has applied since the last snapshot.
        is_installing: whether the store is being replaced, which suspends snapshots.
    """

    def __init__(
        self,
        cluster: str,
        parts: NodeParts,
        made: Callable[[int], None],
        measured: Callable[[Room], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        jitter = parts.random.random()
        interval_factor = 1 + JITTER * jitter  # so that nodes do not all take a snapshot at the same entry
        self._entries_max = int(parts.settings.snapshot_entries * interval_factor)
        self._bytes_max = int(parts.settings.snapshot_bytes * interval_factor)
        self._cluster = cluster
        self._machine = parts.machine
        self._snapshots = parts.snapshots
        self._scheduler = parts.scheduler
        self._on_made = made
        self._on_measured = measured
        self._on_failed = failed
        self._space = StoreSpace(parts)
        self._is_making = self._is_measuring = False
        self.is_installing = False
        # These bytes count as applied already. So the first snapshot comes early, by a random amount, and nodes that
        # start together spread their snapshots over the interval.
        self._head_start_bytes = int(parts.settings.snapshot_bytes * (1 - jitter))
        self._index_at_start = parts.machine.applied_index
        self.applied_bytes = 0

    def snapshot_if_due(self) -> None:
        """Take a snapshot if one is due, and check the free disk space."""
        latest = self._snapshots.latest
        new_entries = self._machine.applied_index - (latest.last_index if latest is not None else 0)
        if new_entries >= self._entries_max or (
            new_entries > 0 and self._estimate_log_bytes(new_entries) >= self._bytes_max
        ):
            self.make()
        if not self._is_making and not self._is_measuring and not self.is_installing:
            self._is_measuring = True
            self._scheduler.in_thread(THREAD, self._space.measure, self._on_disk_measured)

    def _estimate_log_bytes(self, entries: int) -> int:
        """Estimate the size of the ``entries`` entries since the last snapshot.

        Only those since this process started were measured. Earlier ones are assumed to have the same average size.
        """
        entries_since_start = self._machine.applied_index - self._index_at_start
        can_extrapolate = 0 < entries_since_start < entries and self.applied_bytes * SAMPLE_SHARE >= self._bytes_max
        earlier_bytes = (
            self.applied_bytes * (entries - entries_since_start) // entries_since_start if can_extrapolate else 0
        )
        return self.applied_bytes + max(earlier_bytes, self._head_start_bytes)

    def _on_disk_measured(self, room: Room | Exception) -> None:
        self._is_measuring = False
        if self._snapshots.cancelled.is_set():
            return
        if isinstance(room, Exception):
            self._handle_error("The free disk space could not be measured", room)
        else:
            self._space.warn_if_small(room)
            self._on_measured(room)

    def make(self) -> None:
        """Start a snapshot unless one is in progress."""
        if self._is_making or self.is_installing:
            return
        self._is_making = True
        self._scheduler.in_thread(THREAD, lambda: self._space.measure(makes_snapshot=True), self._copy_after_measuring)

    def _copy_after_measuring(self, room: Room | Exception) -> None:
        """Start the copy for a snapshot, now that measuring the disk has made room for it if necessary."""
        self._on_disk_measured(room)
        self._is_making = False
        if isinstance(room, Exception):
            return
        # An installation or a shutdown may have begun while the disk was being measured.
        if not self.is_installing and not self._snapshots.cancelled.is_set():
            self._copy_store()

    def _copy_store(self) -> None:
        """Open a consistent copy of the store, and write it to a snapshot file in the snapshot thread."""
        copy = self._machine.copy()
        try:
            # No "with": the copy is opened here, which fixes its index, and closed by the thread that writes it.
            copy.__enter__()
        except KeyspaceError as error:
            logger.warning("No snapshot was made: %s", error)
            return
        self._is_making = True
        # The interval until the next snapshot starts now.
        self.applied_bytes = self._head_start_bytes = 0
        # With etcd, a snapshot records no term and no members.
        snapshot = Snapshot(copy.index, 0, make_membership(()), copy.log_ms, self._cluster)

        def write() -> None:
            try:
                self._snapshots.build(snapshot, copy)
            finally:
                copy.__exit__(None, None, None)

        self._scheduler.in_thread(THREAD, write, lambda error: self._on_copied(snapshot, error))

    def _on_copied(self, snapshot: Snapshot, error: Exception | None) -> None:
        self._is_making = False
        if error is None:
            self._on_made(snapshot.last_index)
        else:
            self._handle_error("No snapshot was made", error)

    def _handle_error(self, message: str, error: Exception) -> None:
        """Log a temporary error such as a full disk. Stop the node on any other."""
        if self._snapshots.cancelled.is_set():
            return
        if isinstance(error, KeyspaceError) and not isinstance(error, DiskFailed):
            logger.warning("%s: %s Retrying.", message, error)
        else:
            self._on_failed(error)
