"""Chooses how much of the log a node reads with one request.

etcd limits a read by its number of keys, and an entry takes anything from a few bytes to a megabyte. So a batch that suited
the last entries can be far too large for its deadline. The node then has to ask for less, or it would never get past them.
"""

from typing import Final

ENTRIES_FIRST: Final = 8
ENTRIES_MAX: Final = 1_024
TARGET_BYTES_MAX: Final = 4_000_000
TARGET_BYTES_MIN: Final = 500_000
PIECES_MAX: Final = 4
RETRY_PARTS: Final = 32
"""The entries of a failed batch are read in at least this many parts."""


class ReadSizes:
    """The sizes of the next reads, for one period of catching up.

    Attributes:
        entries: how many entries to ask for.
        pieces: how many pieces of a large entry to ask for.
    """

    def __init__(self) -> None:
        self.entries = ENTRIES_FIRST
        self.pieces = PIECES_MAX
        self._target_bytes = TARGET_BYTES_MAX
        self._entries_max = ENTRIES_MAX
        self._failed_entries = 0  # those of the last failed batch that are still unread

    def batch_arrived(self, entries: int, size_bytes: int) -> None:
        """Size the next batch after a full one. It aims at the target size, with at most twice as many entries."""
        self._failed_entries = max(self._failed_entries - entries, 0)
        if not self._failed_entries:
            self._entries_max = ENTRIES_MAX
        entries_within_target = entries * self._target_bytes // max(size_bytes, 1)
        next_entries = min(entries_within_target, 2 * entries, self._entries_max)
        self.entries = max(next_entries, 1)

    def batch_failed(self) -> None:
        """Start again with a single entry after a failed read, and limit how far the following batches grow."""
        if self.entries == 1:
            return  # its size was not the cause, or cannot be helped
        # The failed batch may begin with small entries, which would let the batches grow and fail on the same large
        # ones again. So the number of entries stays low until all of that batch is read.
        self._failed_entries = self.entries
        self._entries_max = max(self.entries // RETRY_PARTS, 1)
        # The link may also be too slow for a batch of the target size.
        self._target_bytes = max(self._target_bytes // 2, TARGET_BYTES_MIN)
        self.entries = 1

    def pieces_failed(self) -> None:
        """Read pieces one at a time."""
        self.pieces = 1
