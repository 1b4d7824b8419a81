"""Keeps a cluster node's store, snapshots and journal together within a multiple of ``max_bytes``.

=============  ============================================================================================================
store          ``max_bytes``, plus the pages that LMDB needs for copy-on-write
snapshots      two. For a large store, the older one is removed before the next one is made
journal        half the store's size between two snapshots, plus the writes that arrive while one is being made
=============  ============================================================================================================

A snapshot copies the whole store, so only an interval that grows with the store keeps the cost of a write constant (section
5.1.2 of Ongaro's dissertation). The interval grows only into space that a full store does not need.

On a nearly full disk, the node keeps only one snapshot, and the journal starts right after it. Space for the next
snapshot stays reserved, because the journal cannot be compacted without one.

A node whose log is in etcd has no journal: see :class:`StoreSpace`. For a full disk, see ``replication/full_disk.py``.
"""

import logging
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.node.log.parts import NodeParts, Parts
from django_keyspace.node.settings.runtime_settings import Growing
from django_keyspace.node.state.identity import name_of

logger = logging.getLogger("django_keyspace.node")

_MIB: Final = 1024 * 1024
VOLUME_SHARE: Final = 5
"""A volume should hold this many times ``max_bytes``. On a smaller one, the store is limited to a fifth of it."""
SNAPSHOT_SHARE: Final = 4
"""The shortest interval between snapshots is a quarter of ``max_bytes``, or the ``snapshot_bytes`` setting if that is less."""
JOURNAL_INTERVALS: Final = 3
"""The journal's share of the disk: two intervals with their jitter, and the writes during a snapshot."""
SNAPSHOT_BYTES_LEAST: Final = _MIB // 4
SEGMENTS_PER_SNAPSHOT: Final = 4
SEGMENT_BYTES_LEAST: Final = _MIB
RESERVE_BYTES: Final = 4 * _MIB
"""A member whose disk fills up leaves this much free, so that it can receive the snapshot of a cleared store."""
SPARE_SEGMENTS: Final = 4
"""The disk counts as nearly full unless this many journal segments fit in addition to the next snapshot."""


def segment_bytes_for(volume_bytes: int) -> int:
    """Return the largest segment size that suits a volume."""
    return max(volume_bytes // (VOLUME_SHARE * SNAPSHOT_SHARE * SEGMENTS_PER_SNAPSHOT), SEGMENT_BYTES_LEAST)


class Room(NamedTuple):
    """A measurement of the disk space.

    Attributes:
        is_short: whether there is little or no room for another snapshot.
        keep_free_bytes: the space that the journal must leave for the next snapshot.
        store_bytes_max: how large the store may become, while leaving room for its snapshots.
        store_bytes: how large the store is.
        volume_bytes: the free space plus the space that the node uses.
        is_crowded: whether other programs' files, not the size of the disk, leave too little room for ``max_bytes``.
        extra_bytes: by how much the interval between snapshots exceeds the shortest one.
    """

    is_short: bool
    keep_free_bytes: int
    store_bytes_max: int
    store_bytes: int
    volume_bytes: int
    is_crowded: bool = False
    extra_bytes: int = 0

    @property
    def steady_bytes_max(self) -> int:
        """Like :attr:`store_bytes_max`, without the dips that a burst of writes causes."""
        return max(self.store_bytes_max, self.volume_bytes * 3 // (4 * VOLUME_SHARE))


class StoreSpace:
    """Tracks the disk space of a node's store and its snapshots.

    Arguments:
        parts: the node's components.

    Attributes:
        journal_bytes_max: the additional space that a journal may use.
        first_room: the space when the node started.
        was_refused: whether the journal has refused entries since the last measurement. A batch can be larger than the
            spare space, so the disk then counts as nearly full, whatever is free.
    """

    journal_bytes_max = 0

    def __init__(self, parts: NodeParts) -> None:
        self._machine = parts.machine
        self._snapshots = parts.snapshots
        self._log = RateLimitedLog(logger)
        self.was_refused = False
        volume_bytes = self._volume_bytes()
        share_bytes = volume_bytes // VOLUME_SHARE
        self._max_bytes = min(parts.machine.store.options.max_bytes, share_bytes)
        self.first_room = self._describe_room(False, 0, share_bytes, parts.machine.store.copy_bytes())
        parts.machine.store.limit_to(self._max_bytes)

    def _journal_bytes(self) -> int:
        """Return the journal's size on disk."""
        return 0

    def _journal_headroom_bytes(self) -> int:
        """Return the space that the journal needs in addition to the next snapshot."""
        return 0

    def _extra_interval_bytes(self, store_bytes: int, surplus_bytes: int) -> int:
        """Return by how much the interval between snapshots may grow, given the result of :meth:`_surplus_bytes`."""
        return 0

    def _surplus_bytes(self, store_bytes: int) -> int:
        """Return the space beyond the store, the newest snapshot, the next one, and the journal's minimum share.

        The result is negative if they do not all fit.
        """
        snapshots = self._snapshots
        free_bytes = snapshots.disk.free_bytes()
        older_snapshots_bytes = snapshots.size_of(snapshots.kept[:-1])
        usable_bytes = free_bytes + older_snapshots_bytes + self._journal_bytes()
        next_snapshot_bytes = store_bytes
        return usable_bytes - next_snapshot_bytes - self.journal_bytes_max - self._journal_headroom_bytes()

    def _remaining_growth_bytes(self, store_bytes: int) -> int:
        """Return by how much the store and two snapshots may still grow."""
        return 3 * max(self._machine.store.options.max_bytes - store_bytes, 0)

    def _volume_bytes(self) -> int:
        """Return the disk space available to this node: the free space plus the space that it uses."""
        snapshots = self._snapshots
        used_bytes = snapshots.size_of(snapshots.kept) + self._journal_bytes() + self._machine.store.copy_bytes()
        return snapshots.disk.free_bytes() + used_bytes

    def measure(self, *, makes_snapshot: bool = False) -> Room:
        """Measure the disk, on the snapshot thread. Remove the older snapshot if its space is needed.

        A snapshot counts as being as large as the store. The older of the two snapshots is only a fallback for a
        damaged newest one, so two rules give it up:

        1. Its space will be needed: for the longer journal of a grown interval, and for the store's growth.
        2. Its space is needed now: the disk is nearly full, or a third snapshot would exceed the node's share.

        Arguments:
            makes_snapshot: whether a snapshot is about to be made.
        """
        snapshots = self._snapshots
        headroom_bytes = self._journal_headroom_bytes()
        store_bytes = self._machine.store.copy_bytes()
        # What is left beside the store, its newest snapshot, the next one and the journal. It may be negative.
        surplus_bytes = self._surplus_bytes(store_bytes)
        # How many more bytes than the minimum may be logged between two snapshots.
        extra_interval_bytes = self._extra_interval_bytes(store_bytes, surplus_bytes)
        older_snapshot_bytes = snapshots.size_of(snapshots.kept[:-1])
        planned_bytes = JOURNAL_INTERVALS * extra_interval_bytes + self._remaining_growth_bytes(store_bytes)
        if extra_interval_bytes and older_snapshot_bytes and older_snapshot_bytes + planned_bytes > surplus_bytes:
            snapshots.keep_newest()  # the first rule: early, so that the longer journal never finds the disk full
        free_bytes = snapshots.disk.free_bytes()
        is_short = self.was_refused or free_bytes < store_bytes + headroom_bytes
        self.was_refused = False
        peak_usage_bytes = 4 * store_bytes + self._journal_bytes()  # the store, three snapshots and the journal
        # The second rule. A volume should hold five times max_bytes, of which one part stays free for new writes.
        if is_short or (makes_snapshot and peak_usage_bytes > 4 * self._machine.store.options.max_bytes):
            snapshots.keep_newest()
            free_bytes = snapshots.disk.free_bytes()
        # The journal must leave room for the next snapshot, since it cannot be compacted without one.
        keep_free_bytes = store_bytes
        if free_bytes < store_bytes:  # no snapshot of this store fits, but the leader may send a smaller one
            keep_free_bytes = RESERVE_BYTES if store_bytes > RESERVE_BYTES else 0
        # A surplus is split in four: the store, its two snapshots, which grow with it, and a margin. A deficit is not
        # split: of the snapshots, only the next one shrinks with the store, so it must shrink by all that is missing.
        allowed_growth_bytes = surplus_bytes // 4 if surplus_bytes > 0 else surplus_bytes
        room = self._describe_room(is_short, keep_free_bytes, store_bytes + allowed_growth_bytes, store_bytes)
        return room._replace(extra_bytes=extra_interval_bytes)

    def _describe_room(self, is_short: bool, keep_free_bytes: int, store_bytes_max: int, store_bytes: int) -> Room:
        """Complete a measurement with the size of the volume, and with whether other files take the node's space."""
        max_bytes = self._machine.store.options.max_bytes
        volume_bytes = self._volume_bytes()
        disk_bytes = self._snapshots.disk.size_bytes()
        # Up to a quarter of a disk can be missing without other files: reserved blocks, and the store's free pages.
        is_small_disk = disk_bytes < VOLUME_SHARE * max_bytes and 4 * volume_bytes >= 3 * disk_bytes
        is_crowded = store_bytes_max < max_bytes and not is_small_disk
        return Room(is_short, keep_free_bytes, store_bytes_max, store_bytes, volume_bytes, is_crowded)

    def warn_if_small(self, room: Room) -> None:
        """Log a warning if the disk has no room for a store of ``max_bytes``."""
        store = self._machine.store
        if room.store_bytes_max < store.options.max_bytes:
            self._log.log(
                logging.WARNING,
                ("limit",),
                f"The disk of {store.path} has room for a store of {max(room.store_bytes_max, 0):,} bytes, and max_bytes is "
                f"{store.options.max_bytes:,}: records are evicted earlier, or the disk fills up. Make room for five times "
                "max_bytes, or start the nodes with a smaller --max-bytes.",
            )


class DiskSpace(StoreSpace):
    """Tracks the disk space of a node with a journal.

    Arguments:
        parts: the node's components.

    Attributes:
        snapshot_bytes: the least number of applied bytes between snapshots.
        journal_bytes_max: the journal's share of the disk at that interval.
    """

    def __init__(self, parts: Parts) -> None:
        """Derive the interval between snapshots, and the size of the journal's files, from the store's limit."""
        # Set first, because the base class measures the journal.
        self._journal = parts.journal
        super().__init__(parts)
        snapshot_bytes = max(self._max_bytes // SNAPSHOT_SHARE, SNAPSHOT_BYTES_LEAST)
        self.snapshot_bytes = min(parts.settings.snapshot_bytes, snapshot_bytes)
        self.journal_bytes_max = JOURNAL_INTERVALS * self.snapshot_bytes
        # Only the default interval grows with the store, and not one that an operator has chosen.
        self._interval_may_grow = isinstance(parts.settings.snapshot_bytes, Growing)
        # By how much the journal may exceed its share, to keep entries for a peer that was sent a snapshot.
        self._backlog_bytes_max = max(self._max_bytes, SNAPSHOT_SHARE * parts.settings.snapshot_bytes)
        segment_bytes = max(self.snapshot_bytes // SEGMENTS_PER_SNAPSHOT, SEGMENT_BYTES_LEAST)
        parts.journal.segment_bytes = min(parts.journal.segment_bytes, segment_bytes)
        # The base class could not compute the interval's growth, which depends on the values above.
        store_bytes = self.first_room.store_bytes
        extra_bytes = self._extra_interval_bytes(store_bytes, self._surplus_bytes(store_bytes))
        self.first_room = self.first_room._replace(extra_bytes=extra_bytes)

    def _journal_bytes(self) -> int:
        return sum(self._journal.file_sizes)

    def _journal_headroom_bytes(self) -> int:
        return max(SPARE_SEGMENTS * self._journal.segment_bytes, 2 * max(self._journal.file_sizes))

    def _extra_interval_bytes(self, store_bytes: int, surplus_bytes: int) -> int:
        """Return what extends the interval to half of the store's size, as far as a full store leaves room."""
        desired_bytes = store_bytes // 2 - self.snapshot_bytes if self._interval_may_grow else 0
        return max(
            min(desired_bytes, (surplus_bytes - self._remaining_growth_bytes(store_bytes)) // JOURNAL_INTERVALS), 0
        )

    def pieces_of(self, copy: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the pieces of a copy, and shrink the space reserved for the snapshot as they are written."""
        journal = self._journal
        for piece in copy:
            yield piece
            journal.keep_free_bytes = max(journal.keep_free_bytes - len(piece), 0)

    @property
    def is_journal_long(self) -> bool:
        """Whether another snapshot would let the journal remove segments."""
        return len(self._journal.file_sizes) > 2

    @property
    def is_journal_full(self) -> bool:
        """Whether the journal has outgrown its share of the disk, and the disk has little more to give."""
        return self._journal_bytes() > self.journal_bytes_max and not self._has_free(self.snapshot_bytes)

    def may_keep_backlog(self, room: Room) -> bool:
        """Whether the journal may keep old entries for a peer. This ends well before writes would have to wait."""
        share_bytes = self.journal_bytes_max + JOURNAL_INTERVALS * room.extra_bytes
        is_bounded = self._journal_bytes() <= share_bytes + self._backlog_bytes_max
        return is_bounded and self._has_free(2 * self.snapshot_bytes)

    def _has_free(self, size_bytes: int) -> bool:
        """Return whether this much is free beside the space that is reserved."""
        return (
            self._snapshots.disk.free_bytes()
            >= self._journal.keep_free_bytes + self._journal_headroom_bytes() + size_bytes
        )


def full_disks(members: Collection[str]) -> str:
    """Return the start of a sentence that names the members whose disks are full."""
    names = ", ".join(sorted(map(name_of, members)))
    return f"The disk of node {names} is full" if len(members) == 1 else f"The disks of nodes {names} are full"
