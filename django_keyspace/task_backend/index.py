"""Finds tasks in the index, at a cost that does not depend on their number.

A *lane* is the entries with one status, backend, queue and rank, in the order of ``due_us``. A query that filters by
``due_us`` would pass every deferred task of a higher priority. This module reads only the beginning of each lane.
"""

import random
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.committed import PAGE_ROWS
from django_keyspace.operations import AFTER, ops
from django_keyspace.operations.ordered_encoding import end_of_prefix, ordered, read_ordered, read_ordered_all
from django_keyspace.operations.range_scans import RangeCount
from django_keyspace.task_backend.models import INDEX_FIELDS, READY, now_us

_PAGE_ROWS_MIN: Final = 8
_READ_AHEAD_BYTES: Final = 4096
_WINDOW_MAX: Final = 128
_WINDOW_SHRINKAGE: Final = 0.95
"""With this factor, about one claim in fifteen is lost, however many workers race."""


class Lane(NamedTuple):
    """The first entries of a lane.

    Attributes:
        prefix: what they begin with. After it, each has the task's ``due_us`` and its key.
    """

    prefix: bytes
    rank: int
    entries: list[bytes]

    def due_us_of(self, entry: bytes) -> int:
        due_us: int = read_ordered(entry, len(self.prefix))[0]
        return due_us

    def key_of(self, entry: bytes) -> bytes:
        _, key_position = read_ordered(entry, len(self.prefix))
        return entry[key_position:]

    def due_entries(self, moment_us: int) -> list[bytes]:
        return self.entries[: bisect_left(self.entries, self.after(moment_us))]

    def after(self, moment_us: int) -> bytes:
        """Return a key between the entries that are due by a moment and the later ones."""
        return self.prefix + ordered(moment_us + 1)


class TaskIndex:
    """The committed entries of the tasks' index."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._prefix = storage.meta.indexes[",".join(INDEX_FIELDS)].prefix

    def lanes(self, values: Sequence[str], rows: int, due_by_us: int | None = None) -> Iterator[Lane]:
        """Yield the lanes whose first fields have some values, each with its first entries, and at most ``rows`` of them.

        With ``due_by_us``, yield only the first lane of each queue that has an entry due by then, with its due entries.
        """
        prefix = self._prefix + b"".join(map(ordered, values))
        start = prefix
        has_more = True
        while has_more:
            page = ops.list_page(self._storage.database, prefix, start, False, True, rows, False)
            entries, has_more = self._storage._run(page)
            position = 0
            while position < len(entries):
                queue_prefix, lane = self._lane_at(entries, position, rows)
                if due_by_us is not None:
                    lane = lane._replace(entries=lane.due_entries(due_by_us))
                if lane.entries:
                    yield lane
                skips_queue = due_by_us is not None and lane.entries
                start = _end_of(queue_prefix if skips_queue else lane.prefix)
                position = bisect_left(entries, start)
            # A queue's prefix may be all that was asked for.
            has_more = has_more and start.startswith(prefix)

    def queue_name_of(self, lane: Lane) -> str:
        values, _ = read_ordered_all(lane.prefix, INDEX_FIELDS.index("rank"), len(self._prefix))
        return str(values[INDEX_FIELDS.index("queue_name")])

    def count_due(self, lane: Lane, moment_us: int) -> int:
        """Return how many entries of a lane have a ``due_us`` up to a moment. Counting takes longer with their number."""
        return self._count(RangeCount(self._storage.database, lane.prefix, lane.after(moment_us), forward=False))

    def count_later(self, lane: Lane, moment_us: int) -> int:
        """Return how many entries of a lane have a ``due_us`` after a moment."""
        return self._count(RangeCount(self._storage.database, lane.prefix, lane.after(moment_us)))

    def _count(self, count: RangeCount) -> int:
        for call in count:
            count.take(self._storage._send_operation(*call))
        return count.number

    def last_due_us(self, lane: Lane) -> int:
        """Return the latest ``due_us`` of a lane, or 0 if it has become empty."""
        entries, _ = self._storage._run(ops.list_page(self._storage.database, lane.prefix, b"", False, False, 1, False))
        return lane.due_us_of(entries[0]) if entries else 0

    def entries_after(self, lane: Lane, entry: bytes, rows: int) -> list[bytes]:
        """Return the entries of a lane that follow one, or its first entries if that is empty."""
        page = ops.list_page(self._storage.database, lane.prefix, entry, AFTER if entry else False, True, rows, False)
        entries: list[bytes] = self._storage._run(page)[0]
        return entries

    def records(self, values: Sequence[str]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and the record of each task whose first fields have some values. It may have changed since."""
        for lane in self.lanes(values, 1):
            last_entry = b""
            while entries := self.entries_after(lane, last_entry, PAGE_ROWS):
                keys = list(map(lane.key_of, entries))
                yield from read_existing(self._storage, keys)
                last_entry = entries[-1]

    def _lane_at(self, entries: list[bytes], position: int, rows: int) -> tuple[bytes, Lane]:
        """Return the lane that begins at a position of a page, after the prefix of its queue."""
        entry = entries[position]
        _, queue_end = read_ordered_all(entry, INDEX_FIELDS.index("rank"), len(self._prefix))
        rank, lane_end = read_ordered(entry, queue_end)
        lane_prefix = entry[:lane_end]
        end = min(bisect_left(entries, _end_of(lane_prefix)), position + rows)
        return entry[:queue_end], Lane(lane_prefix, rank, entries[position:end])


def read_existing(storage: Storage, keys: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the keys and the committed records of those tasks that still exist."""
    records = storage._run(storage.committed.read_many(keys))
    return [(key, record) for key, record in zip(keys, records, strict=True) if record is not None]


def _end_of(prefix: bytes) -> bytes:
    return end_of_prefix(prefix) or b"\xff"  # never None, since entries begin with a letter


class Picker:
    """Chooses the task that a worker tries to claim next.

    Workers that all chose the oldest task would mostly lose it to each other. So the choice is random within a *window*
    of the oldest tasks of the highest priority. The window grows with each loss, and a lone worker keeps the order.

    Arguments:
        queue_names: the queues to serve, or None for all.
        allowed_names: the entry's ``QUEUES``.
    """

    def __init__(
        self, storage: Storage, backend: str, queue_names: Sequence[str] | None, allowed_names: Collection[str]
    ) -> None:
        self._storage = storage
        self._index = TaskIndex(storage)
        self._records: dict[bytes, bytes | None] = {}
        self._are_tasks_small = False
        self._scopes = [(READY, backend)] if queue_names is None else [(READY, backend, name) for name in queue_names]
        # Fast path: an entry with one queue saves a read. Queues that a deploy has removed wait until that one is empty.
        has_one_queue = queue_names is None and len(allowed_names) == 1
        self._first_scopes = [(READY, backend, *allowed_names)] if has_one_queue else []
        self._window = 1.0
        self._random = random.Random()  # tasks may seed the global generator

    def pick(self) -> tuple[bytes, bytes | None] | None:
        """Return the key of a due task and its record, which may be outdated or gone. Returns None if no task is due."""
        lanes = self._due_lanes(self._first_scopes) or self._due_lanes(self._scopes)
        if not lanes:
            self._window = 1.0
            return None
        lane = min(lanes, key=lambda lane: (lane.rank, lane.due_us_of(lane.entries[0])))
        key = lane.key_of(self._random.choice(lane.entries[: int(self._window)]))
        if key not in self._records:
            # Fast path: a worker without rivals reads the next tasks too. Its claims check that they are unchanged.
            reads_ahead = self._window < 2 and self._are_tasks_small
            keys = list(map(lane.key_of, lane.entries)) if reads_ahead else [key]
            self._records = dict(zip(keys, self._storage._run(self._storage.committed.read_many(keys)), strict=True))
        record = self._records.pop(key)
        self._are_tasks_small = len(record or b"") <= _READ_AHEAD_BYTES
        return key, record

    def _due_lanes(self, scopes: Sequence[Sequence[str]]) -> list[Lane]:
        rows = max(int(self._window), _PAGE_ROWS_MIN)
        return [lane for scope in scopes for lane in self._index.lanes(scope, rows, now_us())]

    def note_win(self) -> None:
        self._window = max(self._window * _WINDOW_SHRINKAGE, 1.0)

    def note_loss(self) -> None:
        self._window = min(self._window * 2, _WINDOW_MAX)
