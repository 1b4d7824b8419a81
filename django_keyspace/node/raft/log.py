"""The log: the entries in storage, and an in-memory tail of the newest ones.

The indexes are always in this order::

    applied <= handed <= min(commit, stable) <= flushed <= last

``stable`` is the last durable index, and ``handed`` the last one that was handed to the driver for applying.
The entries after ``flushed`` are light ones (``offers.py``), which are not to be written yet.

The *tail* holds the entries that are not durable yet. It also keeps those of the last finished write, because they are
about to be committed and applied, and the next append refers to their term. So it begins (``_tail_first``) at
``stable + 1`` or earlier.

A *pending snapshot* has been received from the leader, but the driver has yet to install it. Until then, the storage
still shows the log that the snapshot replaces.

:meth:`Log.take_writes` hands out entries for writing, and :meth:`Log.persisted` learns that they are durable. A new
leader may replace entries while they are being written. So writes are identified by the number of their `Ready` (a
batch of work for the driver), not by index and term: an entry can be written, replaced and written again, and the first
write's completion must not count for the third.
"""

from collections import deque
from collections.abc import Sequence

from .errors import require
from .messages import COMMANDS, Entry, SnapshotMeta, size_of
from .storage import LogStorage


class _Write:
    """The pending write of one `Ready`. Its completion makes the log durable up to `last_index`."""

    __slots__ = ("last_index", "number", "snapshot")

    def __init__(self, number: int, last_index: int, snapshot: SnapshotMeta | None) -> None:
        self.number = number
        self.last_index = last_index
        self.snapshot = snapshot


class Log:
    """Entries, and how far they are durable, committed and applied.

    Arguments:
        storage: the durable part.
        commit: the commit index of the hard state.
        applied: how far the state machine has applied; not beyond what is durable.
    """

    def __init__(self, storage: LogStorage, commit: int, applied: int) -> None:
        self._storage = storage
        first = storage.first_index()
        last = storage.last_index()
        require(
            first - 1 <= applied <= last, f"The store has applied {applied}, but the log holds only {first} to {last}."
        )
        require(
            commit <= last, f"The log was committed up to {commit} and ends at {last}: acknowledged entries are lost."
        )
        self._tail: list[Entry] = []
        self._tail_first = last + 1
        self.last_index = last
        """The newest index."""
        self.flushed = last
        self._last_handed_to_disk = last
        # The writes that were handed out and are not durable yet, oldest first.
        self._writes: deque[_Write] = deque()
        # The last index and the size of each group of entries that was handed out for applying, and is not applied yet.
        self._handed_sizes: deque[tuple[int, int]] = deque()
        self._handed_bytes = 0
        self.stable = last
        # The stored commit index may lag, but only committed entries can have been applied.
        self.commit = max(commit, applied)
        self.handed = applied
        self.applied = applied
        self.pending_snapshot: SnapshotMeta | None = None

    # --- Reading ------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The oldest index whose entry can be read."""
        return self.pending_snapshot.index + 1 if self.pending_snapshot else self._storage.first_index()

    @property
    def last_term(self) -> int:
        """The term of the newest index."""
        return self.term(self.last_index) or 0

    @property
    def synced_end(self) -> tuple[int, int]:
        """The term and index of the last durable entry."""
        return self.term(self.stable) or 0, self.stable

    def term(self, index: int) -> int | None:
        """Return the term of an index, or None if that entry is compacted or does not exist yet."""
        if index >= self._tail_first:
            offset = index - self._tail_first
            return self._tail[offset].term if offset < len(self._tail) else None
        if self.pending_snapshot is not None:
            return self.pending_snapshot.term if index == self.pending_snapshot.index else None
        if index == 0:
            return 0
        # The storage still knows the term of the last compacted entry.
        if index < self._storage.first_index() - 1:
            return None
        return self._storage.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the entry at `index` has that term. If so, all earlier entries match too."""
        return self.term(index) == term

    def entries(self, low: int, bytes_max: int, count_max: int, high: int | None = None) -> tuple[Entry, ...]:
        """Return the entries from index `low` to `high` inclusive, or to the end of the log if `high` is None.

        The result ends early at the limits on count and bytes, but the first entry is returned whatever its size. Older
        entries come from the storage, and the rest from the tail.
        """
        last_index = min(self.last_index if high is None else high, low + count_max - 1)
        if low == last_index >= self._tail_first:
            return (self._tail[low - self._tail_first],)  # Fast path: the usual request needs no count of bytes
        entries: list[Entry] = []
        if low > last_index:
            return ()
        # First, the entries that precede the tail.
        if low < self._tail_first:
            last_stored_index = min(last_index, self._tail_first - 1)
            entries.extend(self._storage.entries(low, last_stored_index, bytes_max))
            if not entries or entries[0].index != low:
                require(False, f"The storage did not return entry {low}, which it holds.")
            # Either the storage has reached the byte limit, or no entry of the tail was requested.
            if entries[-1].index < last_stored_index or last_stored_index == last_index:
                return tuple(entries)
        # Then those of the tail, where the entry with index i is at position i - _tail_first.
        room_bytes = bytes_max - size_of(entries)
        tail_offset = max(low, self._tail_first) - self._tail_first
        for entry in self._tail[tail_offset : last_index - self._tail_first + 1]:
            room_bytes -= entry.size_bytes
            if room_bytes < 0 and entries:
                break
            entries.append(entry)
        return tuple(entries)

    def unstable_entries(self) -> Sequence[Entry]:
        """Return the entries that are not known to be durable yet."""
        return self._tail[max(self.stable + 1 - self._tail_first, 0) :]

    def newest_commands(self) -> Entry | None:
        """Return the last unapplied COMMANDS entry, or None if there is none."""
        for index in range(self.last_index, self.applied, -1):
            (entry,) = self.entries(index, 0, 1)
            if entry.kind == COMMANDS:
                return entry
        return None

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is at least as up to date as this one (rule 4)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def last_possible_match(self, index: int, term: int) -> tuple[int, int]:
        """Return the index and term of the last entry at or before `index` whose term is at most `term`.

        Two logs can match only up to such an entry, so whole terms are skipped at once (rule 18). The compacted part is
        committed and needs no search; the result then has term 0.
        """
        index = min(index, self.last_index)
        while (own_term := self.term(index)) is not None and own_term > term:
            index -= 1
        return index, own_term or 0

    # --- Changing -----------------------------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        """Append an entry."""
        if entry.index != self.last_index + 1:
            require(False, f"Entry {entry.index} does not follow {self.last_index}.")
        self._tail.append(entry)
        self.last_index = self.flushed = entry.index

    def append_light(self, entry: Entry) -> None:
        """Append the next entry, and keep it from the disk until it is flushed."""
        self._tail.append(entry)
        self.last_index = entry.index

    def first_conflict(self, entries: Sequence[Entry]) -> int | None:
        """Return the position in `entries` of the first one that this log lacks, or None if it has all (rule 11)."""
        for position, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                return position
        return None

    def truncate_from(self, index: int) -> None:
        """Drop the entries from `index` on, which conflict with the leader's (rule 12: never committed ones)."""
        require(
            index > self.commit,
            f"The leader's entry {index} conflicts with one that is committed (up to {self.commit}).",
        )
        if index > self._tail_first:
            del self._tail[index - self._tail_first :]
        else:
            self._tail.clear()
            self._tail_first = index
        self.stable = min(self.stable, index - 1)
        self.last_index = index - 1
        self.flushed = min(self.flushed, index - 1)
        self._last_handed_to_disk = min(self._last_handed_to_disk, index - 1)
        # Writes in progress may hold the dropped entries. Their completion must not count for the replacements.
        for write in self._writes:
            write.last_index = min(write.last_index, index - 1)

    def commit_to(self, index: int) -> bool:
        """Raise the commit index, which never decreases. Returns True if it grew."""
        if index <= self.commit:
            return False
        if index > self.last_index:
            require(
                False,
                f"The leader has committed {index}, counting this node, and the log ends at {self.last_index}: "
                "acknowledged entries are lost.",
            )
        self.commit = index
        return True

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Discard the log, and restart it after a snapshot that the driver has received and will install."""
        require(snapshot.index > self.commit, "A snapshot that is not newer than the log must not replace it.")
        self._tail.clear()
        self._tail_first = snapshot.index + 1
        self.last_index = self.flushed = snapshot.index
        self._last_handed_to_disk = snapshot.index
        self._handed_sizes.clear()
        self._handed_bytes = 0
        # Writes in progress belong to the discarded log. Nothing counts as durable until the snapshot is installed.
        for write in self._writes:
            write.last_index = 0
        self.stable = 0
        self.commit = self.handed = snapshot.index
        self.pending_snapshot = snapshot

    # --- Output for the disk and the state machine --------------------------------------------------------------------

    def take_writes(self, number: int, snapshot: SnapshotMeta | None) -> tuple[Entry, ...]:
        """Return the flushed entries that were not handed out yet, and remember them as the write of a `Ready`.

        Arguments:
            number: the number of the `Ready` that must make them durable.
            snapshot: the snapshot that it installs, if any.
        """
        if snapshot is None and self._last_handed_to_disk >= self.flushed:
            return ()
        first_index = max(self._last_handed_to_disk + 1, self._tail_first)
        entries = tuple(self._tail[first_index - self._tail_first : self.flushed + 1 - self._tail_first])
        if entries or snapshot is not None:
            self._last_handed_to_disk = self.flushed
            self._writes.append(_Write(number, self.flushed, snapshot))
        return entries

    def persisted(self, number: int) -> None:
        """Record that all writes up to the `Ready` of this number are durable."""
        while self._writes and self._writes[0].number <= number:
            write = self._writes.popleft()
            # A newer snapshot may have become the pending one since this write was handed out.
            if write.snapshot is not None and write.snapshot is self.pending_snapshot:
                self.pending_snapshot = None
                self.stable = self.applied = write.snapshot.index
            # Replaced entries do not count: truncate_from() and restore() have lowered the last_index of their write.
            if self.pending_snapshot is None and write.last_index > self.stable:
                # The tail keeps the entries of this write, and drops those of earlier ones.
                first_written = self.stable + 1
                del self._tail[: first_written - self._tail_first]
                self._tail_first = first_written
                self.stable = write.last_index

    def compact(self, index: int) -> None:
        """Drop the entries up to `index` from memory, because the storage has compacted them."""
        if index >= self._tail_first:
            del self._tail[: index + 1 - self._tail_first]
            self._tail_first = index + 1

    def take_committed(self, bytes_max: int) -> tuple[Entry, ...]:
        """Return the next entries to apply, while fewer than `bytes_max` bytes are handed out and unapplied.

        Only durable entries are applied: the state machine must not be ahead of its own log after a crash.
        """
        if not self.can_take_committed(bytes_max):
            return ()
        room_bytes = bytes_max - self._handed_bytes
        last_index = min(self.commit, self.stable)
        entries = self.entries(self.handed + 1, room_bytes, last_index - self.handed, last_index)
        size_bytes = size_of(entries)
        self.handed = entries[-1].index
        self._handed_sizes.append((self.handed, size_bytes))
        self._handed_bytes += size_bytes
        return entries

    def applied_to(self, index: int) -> None:
        """Record that the state machine has applied everything up to `index`.

        The applied entries no longer count towards the byte limit of :meth:`take_committed`.
        """
        if index > self.handed:
            require(False, f"Entry {index} was reported as applied, and {self.handed} was the last one handed out.")
        self.applied = max(self.applied, index)
        while self._handed_sizes:
            last_index, size_bytes = self._handed_sizes[0]
            if last_index > index:
                break
            self._handed_sizes.popleft()
            self._handed_bytes -= size_bytes

    def can_take_committed(self, bytes_max: int) -> bool:
        """Return whether :meth:`take_committed` would return something."""
        has_entries = self.handed < self.commit and self.handed < self.stable
        return has_entries and self.pending_snapshot is None and self._handed_bytes < bytes_max
