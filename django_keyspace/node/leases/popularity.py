"""Decides which keys are read often enough, and written seldom enough, to be marked (rule 1)."""

from typing import Final

FIRST_READS: Final = 8
"""A key is popular after this many reads without a write."""
LATER_READS: Final = 64
UNCHANGED_MS: Final = 1_000
"""A key that was rewritten while it was being read needs more reads, and must stay unchanged for this long."""
FORGET_MS: Final = 600_000
"""After this long without a write, a key no longer counts as rewritten."""
KEYS_MAX: Final = 20_000
"""The most keys whose reads are counted, and the most that are remembered as rewritten."""


class Popularity:
    """Counts the reads of one database's unmarked keys."""

    def __init__(self) -> None:
        self._reads: dict[bytes, int] = {}
        self._rewritten_ms: dict[bytes, int] = {}  # oldest first

    def count_read(self, key: bytes, now_ms: int) -> bool:
        """Count a read. Returns True if the key has become popular, and then starts its count again."""
        reads = self._reads.pop(key, 0) + 1
        if reads >= FIRST_READS:
            rewritten_ms = self._rewritten_ms.get(key)
            if rewritten_ms is None or (reads >= LATER_READS and now_ms - rewritten_ms >= UNCHANGED_MS):
                return True
        elif len(self._reads) >= KEYS_MAX:
            self._reads.clear()  # popular keys soon make up for it
        self._reads[key] = reads
        return False

    def knows(self, key: bytes) -> bool:
        """Return whether :meth:`count_write` has anything to do for a key."""
        return key in self._reads or key in self._rewritten_ms

    def count_write(self, key: bytes, now_ms: int, *, was_marked: bool) -> None:
        """Start a key's count again, and remember it as rewritten if it was being read."""
        was_counted = self._reads.pop(key, None) is not None
        was_rewritten = self._rewritten_ms.pop(key, None) is not None
        if was_marked or was_counted or was_rewritten:
            self._rewritten_ms[key] = now_ms
            if len(self._rewritten_ms) > KEYS_MAX:
                self._rewritten_ms = dict(list(self._rewritten_ms.items())[KEYS_MAX // 2 :])

    def age(self, now_ms: int) -> None:
        """Forget all counts, so that rare reads never add up, and forget old writes."""
        self._reads.clear()
        oldest_ms = now_ms - FORGET_MS
        self._rewritten_ms = {key: when_ms for key, when_ms in self._rewritten_ms.items() if when_ms > oldest_ms}
