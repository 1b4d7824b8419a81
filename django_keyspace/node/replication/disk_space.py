"""Disk space of a clustered node: store, snapshots and journal together keep to a multiple of ``max_bytes``.

=============  ============================================================================================================
store          ``max_bytes``, and the pages that LMDB needs to replace others
snapshots      two. The older one of a large store goes before the next one is made
journal        a quarter of ``max_bytes`` between two snapshots, and what is written while one is being made
=============  ============================================================================================================

On a disk that is nearly full, one finished snapshot has to do, and the journal begins right after it. The room for the next one
is kept free: without a snapshot the journal could never be shortened again.

A node whose log is elsewhere has no journal: see :class:`StoreSpace`. What a node does once its disk is full is in its driver:
see ``no_room`` and ``_store_is_full``.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.node.replication.parts import NodeParts, Parts

logger = logging.getLogger("django_keyspace.node")

_MIB: Final = 1024 * 1024
VOLUME_SHARE: Final = 5
"""A volume has to have so many times ``max_bytes``. On a smaller one the node keeps to a fifth of it."""
SNAPSHOT_SHARE: Final = 4
"""A snapshot is made when a quarter of ``max_bytes`` was written since the last one."""
SNAPSHOT_BYTES_LEAST: Final = _MIB // 4
SEGMENTS_PER_SNAPSHOT: Final = 4
SEGMENT_BYTES_LEAST: Final = _MIB
RESERVE_BYTES: Final = 4 * _MIB
"""A member that runs full leaves this much free, so that it can receive the snapshot of a cleared store."""
SPARE_SEGMENTS: Final = 4
"""So many files of the journal have to find room beside the next snapshot; otherwise the disk counts as nearly full."""


def segment_bytes_for(volume_bytes: int) -> int:
    """Return the largest size of the journal's files that suits a volume."""
    return max(volume_bytes // (VOLUME_SHARE * SNAPSHOT_SHARE * SEGMENTS_PER_SNAPSHOT), SEGMENT_BYTES_LEAST)


class Room(NamedTuple):
    """A measurement of the disk space.

    Attributes:
        is_short: there is hardly room for another snapshot, or none.
        keep_free_bytes: what the journal has to leave for the next snapshot.
        store_bytes_max: how large the store may become, so that the next snapshots find room as well.
        store_bytes: how large the store is.
        volume_bytes: the free space, and what the node has taken.
    """

    is_short: bool
    keep_free_bytes: int
    store_bytes_max: int
    store_bytes: int
    volume_bytes: int

    @property
    def steady_bytes_max(self) -> int:
        """Like :attr:`store_bytes_max`, without the dips that a burst of writes causes."""
        return max(self.store_bytes_max, self.volume_bytes * 3 // (4 * VOLUME_SHARE))


class StoreSpace:
    """The space of a node's store and its snapshots.

    Arguments:
        parts: of the node.

    Attributes:
        journal_bytes_max: what a journal may take besides.
        first_room: the space when the node started.
    """

    journal_bytes_max = 0

    def __init__(self, parts: NodeParts) -> None:
        self._machine = parts.machine
        self._snapshots = parts.snapshots
        self._log = RateLimitedLog(logger)
        volume_bytes = self._volume_bytes()
        share_bytes = volume_bytes // VOLUME_SHARE
        self._max_bytes = min(parts.machine.store.options.max_bytes, share_bytes)
        self.first_room = Room(False, 0, share_bytes, parts.machine.store.copy_bytes(), volume_bytes)
        parts.machine.store.limit_to(self._max_bytes)

    def _journal_bytes(self) -> int:
        """Return what the journal takes."""
        return 0

    def _spare_bytes(self) -> int:
        """Return what the journal needs beside the next snapshot."""
        return 0

    def _volume_bytes(self) -> int:
        """Return what the disk has for this node: what is free, and what the node has taken."""
        snapshots = self._snapshots
        taken_bytes = snapshots.size_of(snapshots.kept) + self._journal_bytes() + self._machine.store.copy_bytes()
        return snapshots.disk.free_bytes() + taken_bytes

    def measure(self, *, makes_snapshot: bool = False) -> Room:
        """Look at the disk, on the thread of the snapshots. If it is nearly full, drop all snapshots but the newest.

        Arguments:
            makes_snapshot: one is about to be made; the older one also goes if three would take more than their share.
        """
        snapshots, spare_bytes = self._snapshots, self._spare_bytes()
        needed_bytes = self._machine.store.copy_bytes()
        free_bytes = snapshots.disk.free_bytes()
        is_short = free_bytes < needed_bytes + spare_bytes
        all_bytes = 4 * needed_bytes + self._journal_bytes()  # with the store and three snapshots
        if is_short or (makes_snapshot and all_bytes > 4 * self._machine.store.options.max_bytes):
            snapshots.keep_newest()
            free_bytes = snapshots.disk.free_bytes()
        keep_free_bytes = needed_bytes
        if free_bytes < needed_bytes:  # no snapshot of this store fits in any case, but one of a smaller store may come
            keep_free_bytes = RESERVE_BYTES if needed_bytes > RESERVE_BYTES else 0
        others_bytes = (
            snapshots.size_of(snapshots.kept[:-1]) + self._journal_bytes() - self.journal_bytes_max - spare_bytes
        )
        left_bytes = free_bytes + others_bytes - needed_bytes
        # What the store grows by, it and both snapshots grow by. When it shrinks, only the next snapshot does.
        change_bytes = left_bytes // 4 if left_bytes > 0 else left_bytes
        return Room(is_short, keep_free_bytes, needed_bytes + change_bytes, needed_bytes, self._volume_bytes())

    def limit_store(self, room: Room) -> None:
        """Have this node, when it leads, keep the store to what its disk has room for."""
        self._machine.store.limit_to(room.store_bytes_max)
        self.warn_if_small(room)

    def warn_if_small(self, room: Room) -> None:
        """Log a warning if the disk has no room for a store of ``max_bytes``."""
        store = self._machine.store
        if room.store_bytes_max < store.options.max_bytes:
            self._log.say(
                logging.WARNING,
                ("limit",),
                f"The disk of {store.path} has room for a store of {max(room.store_bytes_max, 0):,} bytes, and max_bytes is "
                f"{store.options.max_bytes:,}: records are evicted earlier. Make room for five times max_bytes, or start the "
                "nodes with a smaller --max-bytes.",
            )


class DiskSpace(StoreSpace):
    """The space of a node with a journal.

    Arguments:
        parts: of the node.

    Attributes:
        snapshot_bytes: a snapshot is made when so many bytes were applied since the last one.
        journal_bytes_max: the leader takes no more writes while a snapshot is being made and the journal takes more than that.
    """

    def __init__(self, parts: Parts) -> None:
        self._journal = parts.journal
        super().__init__(parts)
        snapshot_bytes = max(self._max_bytes // SNAPSHOT_SHARE, SNAPSHOT_BYTES_LEAST)
        self.snapshot_bytes = min(parts.settings.snapshot_bytes, snapshot_bytes)
        self.journal_bytes_max = (SNAPSHOT_SHARE - 1) * self.snapshot_bytes
        segment_bytes = max(self.snapshot_bytes // SEGMENTS_PER_SNAPSHOT, SEGMENT_BYTES_LEAST)
        parts.journal.segment_bytes = min(parts.journal.segment_bytes, segment_bytes)

    def _journal_bytes(self) -> int:
        return sum(self._journal.file_sizes)

    def _spare_bytes(self) -> int:
        return max(SPARE_SEGMENTS * self._journal.segment_bytes, 2 * max(self._journal.file_sizes))

    def pieces_of(self, copy: Iterable[bytes]) -> Iterator[bytes]:
        """Hand the pieces of a copy on. The room that was kept free for a snapshot is that snapshot's, piece by piece."""
        journal = self._journal
        for piece in copy:
            yield piece
            journal.keep_free_bytes = max(journal.keep_free_bytes - len(piece), 0)

    @property
    def is_journal_long(self) -> bool:
        """Return whether the journal has files that another snapshot would make superfluous."""
        return len(self._journal.file_sizes) > 2

    @property
    def is_journal_full(self) -> bool:
        """Return whether the journal has outgrown its share of the disk."""
        return self._journal_bytes() > self.journal_bytes_max
