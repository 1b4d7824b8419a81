"""Counts the commits that write or delete non-evictable records, so that their writers know when to sync."""

from threading import get_ident


class NonEvictableCommits:
    """Such commits of one store in this process.

    Attributes:
        count: how many there have been. A writer reads it before its write, and passes it to :meth:`has_own_since`.
    """

    __slots__ = ("_count_by_thread", "count")

    def __init__(self) -> None:
        self.count = 0
        self._count_by_thread: dict[int, int] = {}  # the count after each thread's latest one

    def note(self) -> None:
        """Count a commit of this thread, which holds the writer lock."""
        self.count += 1
        self._count_by_thread[get_ident()] = self.count

    def has_own_since(self, count: int) -> bool:
        """Return whether this thread has made such a commit since :attr:`count` had the given value."""
        return self._count_by_thread.get(get_ident(), 0) > count
