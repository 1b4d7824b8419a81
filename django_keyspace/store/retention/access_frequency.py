"""Counts how often records are used, for all processes that have a store open. Eviction decides by it.

A small file beside the data is mapped into each process, so that noting a use takes neither a lock nor a system call. It holds
a table of scores, two tables of read marks and, in its last page, figures. A hash of the key says where its score is,
so keys that were evicted are remembered, too.

**A score** is the logarithm of the number of uses, in which a use counts half after each half-life. The present stands on the
same scale. A use raises a score, nothing lowers one, and of two records the one with the lower score is worth less. Time
passes with eviction: :data:`TICKS` for a turnover of the whole store. So a quiet night ages nothing. A score well above the
present is not raised any further, which keeps reads of popular keys short.

**A read mark** says that a key was read, which a score cannot: writes raise scores too, and several keys share one. The marks
are a Bloom filter with three bits for a key. One table is for this turnover and one for the last, so a mark lasts between one
and two turnovers. Format 1 of the file had no marks; the first writer that finds one converts it.

Lost updates do no harm. A file that is missing, damaged or not writable means that no uses are known; eviction then goes by
the age of the records. The table is made once the store begins to fill. Its blocks are allocated before it is mapped, and it is
replaced instead of resized: the system kills a process that touches a mapped page without a block.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import struct
from collections import deque
from collections.abc import Callable, Sequence
from itertools import combinations
from threading import get_ident
from typing import Any, Final

from django_keyspace._platform import NO_FOLLOW, has_holes, open_file, replace_mapped_file
from django_keyspace._utils.checksum import crc32
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.operations.arguments import KEY_SCORES_MAX
from django_keyspace.operations.results import UsageStats
from django_keyspace.store.files.closed_descriptors import map_file
from django_keyspace.store.files.file_ownership import create_file

logger = logging.getLogger("django_keyspace.store")

USAGE_FILE: Final = "keyspace.usage"
TICKS: Final = 34
HALF_LIFE: Final = 16
"""In ticks. One use more of a key whose score is the present raises it by as much."""
_HEADROOM: Final = HALF_LIFE
"""How far above the present a score may begin to be raised."""
_NEWS_MAX: Final = _HEADROOM + 2 * HALF_LIFE
"""The highest score that one node tells another, above the present less one half-life."""
_LARGER_MAX: Final = 8
"""A table learns from one that has at least one score for so many of its own."""
_GAINS: Final = tuple(round(HALF_LIFE * math.log2(1 + 2 ** (-ticks / HALF_LIFE))) for ticks in range(6 * HALF_LIFE))
"""By the distance between a score and the present: how far a use raises the greater of both."""
_BEGINNING: Final = 1024
"""The present of a new table. Places that were never used are 0."""
_PRESENT_MAX: Final = 2**31

_PAGE_BYTES: Final = 4096
_BYTES_PER_SCORE: Final = 256
"""The table has a score for each so many bytes of ``max_bytes``."""
_SCORES_MAX: Final = 2**24
_NOTED_FROM: Final = 8
"""The table is made when the data takes one part in so many of ``max_bytes``."""
_PAUSE: Final = 1000.0
"""So many attempts are left out after a file could not be made."""
_SCORE: Final = struct.Struct("=I")
_SCORE_BYTES: Final = _SCORE.size

_MARK_BYTES: Final = 2
_SLOT_BYTES: Final = _SCORE_BYTES + 2 * _MARK_BYTES
_MARKS: Final = tuple(sum(1 << bit for bit in bits) for bits in combinations(range(16), 3))
"""The marks that a key can have. Its hash modulo :data:`_MARK_KINDS` selects one."""
_MARK_KINDS: Final = 557
_MARKS_SENT_BELOW: Final = 32
"""A ``size`` below this announces marks, and is the logarithm of the table's size. Nodes without marks ignore such a part."""
_GRACE_TICKS: Final = 1
"""A record counts as new for one to two times this long after its write."""
_WRITTEN_MAX: Final = 48

_FORMAT_1: Final = int.from_bytes(b"keyspc1\0", "little")
_FORMAT_2: Final = int.from_bytes(b"keyspc2\0", "little")
_HITS, _MISSES, _EVICTED, _IDLE_MS, _GRACE_ENDS, _NEW_AFTER, _NEW_AFTER_NEXT, _MOMENTS = 1, 2, 3, 4, 5, 6, 7, 16
"""Places in the last page, in numbers of eight bytes after the magic one."""
_MOMENTS_KEPT: Final = 256
"""The log time at which each of the last ticks began, by the tick's number."""
_FIGURES: Final = struct.Struct(f"={_MOMENTS + _MOMENTS_KEPT}Q")

UNKNOWN: Final = -(2**31)
"""The score of every key while there is no table."""
Scores = tuple[Any, int]
"""The table as a sequence of numbers, and the mask for the hash of a key. The last number is the highest score to be raised."""


class Usage:
    """The usage file of one store, as one process has it mapped.

    Arguments:
        folder: the store's.
        max_bytes: the store's soft limit.
        makes_file: False for a process that only visits the store: it uses the file that is there.

    Attributes:
        scores: None while there is no table. Readers look here before they call :meth:`note`.
        hits, misses: reads of this process that found a record, or none.
        written: database and key of this process's latest writes, where eviction starts its search.
    """

    __slots__ = (
        "_evicted_bytes",
        "_figures",
        "_format_1",
        "_identity",
        "_tables",
        "written",
        "_pause",
        "_max_bytes",
        "_path",
        "_told",
        "hits",
        "misses",
        "scores",
    )

    def __init__(self, folder: str, max_bytes: int, makes_file: bool = True) -> None:
        self.scores: Scores | None = None
        self.hits = self.misses = 0
        self.written: deque[tuple[int, bytes]] = deque(maxlen=_WRITTEN_MAX)
        self._tables: tuple[Any, int, Any] | None = None
        self._format_1: memoryview | None = None
        self._told = (0, 0)
        self._path = os.path.join(folder, USAGE_FILE)
        self._max_bytes = max_bytes
        self._pause: float = 0 if makes_file else math.inf
        self._evicted_bytes = 0
        self._figures: Any = None
        self._identity: tuple[int, int] | None = None
        self._attach()

    # ------------------------------------------------------------------------------------------------ scores

    @property
    def size(self) -> int:
        """Return how many scores there are: none while there is no table."""
        return self.scores[1] + 1 if self.scores is not None else 0

    def note(self, database: int, key: bytes) -> None:
        """Record a write of a key."""
        tables = self._tables
        if tables is not None:
            table, mask, _ = tables
            place = crc32(key, database) & mask
            if table[place] < table[-1]:
                _raise_score(table, place)
                self.written.append((database, key))

    def note_read(self, database: int, key: bytes) -> None:
        """Record a read of a live record."""
        tables = self._tables
        if tables is not None:
            table, mask, marks = tables
            hashed = crc32(key, database)
            place, mark = hashed & mask, _MARKS[hashed % _MARK_KINDS]
            if marks[place] & mark != mark:  # Fast path: reading a popular key dirties no shared page.
                marks[place] |= mark
            if table[place] < table[-1]:
                _raise_score(table, place)

    def was_read(self, database: int, key: bytes) -> bool:
        """Return whether a key has a read mark. Rarely true for an unread key, never false for a recently read one."""
        tables = self._tables
        if tables is None:
            return False
        _, mask, marks = tables
        hashed = crc32(key, database)
        place, mark = hashed & mask, _MARKS[hashed % _MARK_KINDS]
        is_marked: bool = marks[place] & mark == mark or marks[place + mask + 1] & mark == mark
        return is_marked

    def new_after(self, revision: int, records: int) -> int:
        """Return the revision after which records are too new to be judged by their reads.

        Arguments:
            revision: the store's.
            records: how many the store has, for an estimate when it has just become full.
        """
        if self.scores is None:
            return revision
        figures, now = self._figures, self.scores[0][-1]
        if now >= figures[_GRACE_ENDS]:
            is_known = now < figures[_GRACE_ENDS] + TICKS // 2
            estimate = revision - min(records, revision) * _GRACE_TICKS // TICKS
            figures[_NEW_AFTER] = figures[_NEW_AFTER_NEXT] if is_known else estimate
            figures[_NEW_AFTER_NEXT], figures[_GRACE_ENDS] = revision, now + _GRACE_TICKS
        return int(figures[_NEW_AFTER])

    def score(self, database: int, key: bytes) -> int:
        """The score of a key above the present; without a table :data:`UNKNOWN`.

        A key without a known use counts as used when the table was made.
        """
        return self.scorer(database)(key)

    def scorer(self, database: int) -> Callable[[bytes], int]:
        """:meth:`score` for many keys of a database, as long as no time passes."""
        if self.scores is None:
            return lambda key: UNKNOWN
        table, mask = self.scores
        highest: int = table[-1]
        most, present = highest + HALF_LIFE, highest - _HEADROOM
        oldest = _BEGINNING - present

        def score(key: bytes) -> int:
            stored: int = table[crc32(key, database) & mask]
            # One that is too high is damaged, and would stay for ever.
            return stored - present if _BEGINNING < stored <= most else oldest

        return score

    def evicted(self, scores: Sequence[int], freed_bytes: int, now_ms: int) -> None:
        """Count evicted records, and let time pass.

        Arguments:
            scores: those of the records, as :meth:`score` gives them.
            freed_bytes: what the records took.
            now_ms: the log time.
        """
        if self._tables is None or not scores:
            return
        figures, (table, mask, marks) = self._figures, self._tables
        figures[_EVICTED] += len(scores)
        present = table[-1] - _HEADROOM
        median = sorted(scores)[len(scores) // 2]
        if median != UNKNOWN:
            tick = present + max(min(median, 0), 1 - _MOMENTS_KEPT)
            idle_ms = max(now_ms - figures[_MOMENTS + tick % _MOMENTS_KEPT], 0)
            figures[_IDLE_MS] = (15 * (figures[_IDLE_MS] or idle_ms) + idle_ms) // 16
        self._evicted_bytes += freed_bytes
        ticks, self._evicted_bytes = divmod(self._evicted_bytes, max(self._max_bytes // TICKS, 1))
        for tick in range(present + 1, min(present + ticks, _PRESENT_MAX) + 1):
            figures[_MOMENTS + tick % _MOMENTS_KEPT] = now_ms
            table[-1] = tick + _HEADROOM
            if (tick - _BEGINNING) % TICKS == 0:
                size = mask + 1
                marks[size:] = marks[:size]
                marks[:size] = memoryview(bytes(size * _MARK_BYTES)).cast("H")

    # ------------------------------------------------------------------------------------------------ other nodes

    @property
    def parts(self) -> int:
        """Return how many parts :meth:`recent` has: for each part of the scores, two of the marks."""
        return 3 * max(self.size // KEY_SCORES_MAX, 1)

    def recent(self, part: int) -> tuple[int, int, bytes] | None:
        """Return what this node knows of recent uses, in a form that :meth:`learn` of another one takes.

        Arguments:
            part: which part of the table, from 0 on; after the last one the first comes again.
        Returns:
            The number of scores in the table, the place of the first in the part, and a byte for each: how far it is above
            the present less one half-life, or 0. For marks: the logarithm of that number, the offset, and their bytes.
            None if there is no table.
        """
        if self._tables is None:
            return None
        table, mask, marks = self._tables
        size = mask + 1
        first = part // 3 * KEY_SCORES_MAX % size
        if part % 3:
            offset = first * _MARK_BYTES + (part % 3 - 1) * KEY_SCORES_MAX
            return mask.bit_length(), offset, bytes(marks[:size].cast("B")[offset : offset + KEY_SCORES_MAX])
        oldest: int = table[-1] - _HEADROOM - HALF_LIFE
        stored: list[int] = table[first : min(first + KEY_SCORES_MAX, size)].tolist()
        return size, first, bytes([min(score - oldest, _NEWS_MAX) if score > oldest else 0 for score in stored])

    def learn(self, size: int, first: int, scores: bytes) -> None:
        """Take the uses that another node knows of for known here, too. Arguments as :meth:`recent` returns them.

        The tables may differ in size: that depends on ``max_bytes``. One that is much smaller tells nothing of single keys.
        """
        has_marks = size < _MARKS_SENT_BELOW
        if has_marks:
            size = 1 << size
        if self._tables is None or size * _LARGER_MAX < self.size:
            return
        table, mask, marks = self._tables
        if has_marks:
            _merge_marks(marks[: mask + 1].cast("B"), size * _MARK_BYTES, first, scores)
            return
        oldest = table[-1] - _HEADROOM - HALF_LIFE
        for place, score in enumerate(scores, first):
            if score:
                told = oldest + min(score, _NEWS_MAX)
                for here in range(place & mask, mask + 1, size):
                    if table[here] < told:
                        table[here] = told

    # ------------------------------------------------------------------------------------------------ figures

    def figures(self) -> UsageStats:
        """Return the reads and evictions by all processes of the store."""
        shared = self._figures
        hits, misses = self.hits - self._told[0], self.misses - self._told[1]
        if shared is not None:
            hits, misses = hits + shared[_HITS], misses + shared[_MISSES]
        return {
            "hits": hits,
            "misses": misses,
            "hit_ratio": round(hits / (hits + misses), 4) if hits + misses else None,
            "evicted": shared[_EVICTED] if shared is not None else 0,
            "evicted_idle_s": shared[_IDLE_MS] / 1000 if shared is not None and shared[_IDLE_MS] else None,
        }

    # ------------------------------------------------------------------------------------------------ the file

    def refresh(self) -> None:
        """Map the file that lies there now, and add to its figures what this process has counted."""
        is_told = self._told == (self.hits, self.misses)
        self._attach()
        if is_told:
            return
        if self._figures is None:
            self._make(0, 0)
        figures = self._figures  # another thread may close the store meanwhile
        if figures is not None:
            (hits, misses), self._told = self._told, (self.hits, self.misses)
            figures[_HITS] += self._told[0] - hits
            figures[_MISSES] += self._told[1] - misses

    def begin(self, used_bytes: int, now_ms: int) -> None:
        """Make the table if there is none and the store begins to fill.

        Arguments:
            used_bytes: what the store's data takes. The caller is who writes the store.
            now_ms: the log time.
        """
        if self.size or used_bytes * _NOTED_FROM < self._max_bytes:
            return
        self._attach()
        if not self.size:
            wanted = min(max(self._max_bytes // _BYTES_PER_SCORE, _PAGE_BYTES), _SCORES_MAX)
            self._make(1 << (wanted - 1).bit_length(), now_ms)

    def close(self) -> None:
        """Let go of the file. It stays mapped until reads that are under way have ended."""
        self.refresh()
        self.scores = self._tables = self._figures = self._format_1 = None

    def _attach(self) -> None:
        """Map the file, unless there is none that is sound, or it is mapped."""
        try:
            stat = os.stat(self._path)
            if (stat.st_dev, stat.st_ino) != self._identity:
                self._identity = (stat.st_dev, stat.st_ino)  # also of one that is not sound: one look is enough
                self._map()
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            reraise_interrupt(error)
            logger.debug("The access statistics in %s cannot be read: %s", self._path, error)

    def _map(self) -> None:
        descriptor = open_file(self._path, os.O_RDWR | NO_FOLLOW)
        try:
            stat = os.fstat(descriptor)
            table_bytes = stat.st_size - _PAGE_BYTES
            if table_bytes < 0 or table_bytes % _SLOT_BYTES or table_bytes & (table_bytes - 1) or has_holes(stat):
                raise ValueError("its size is wrong, or blocks are missing")
            mapped = memoryview(map_file(descriptor, stat.st_size))
        finally:
            os.close(descriptor)
        table, figures = mapped.cast("I"), mapped[table_bytes:].cast("Q")
        if figures[0] not in (_FORMAT_1, _FORMAT_2) or not _HEADROOM < table[-1] < _PRESENT_MAX:
            raise ValueError("it is damaged")
        self._figures = figures
        scores = table_bytes // _SLOT_BYTES if figures[0] == _FORMAT_2 else 0
        self._format_1 = mapped if table_bytes and not scores else None
        self.scores = (table, scores - 1) if scores else None
        self._tables = (table, scores - 1, mapped[scores * _SCORE_BYTES : table_bytes].cast("H")) if scores else None

    def _make(self, scores: int, now_ms: int) -> None:
        """Make a file with so many scores, and map it. One with a table takes the place of what is there."""
        if self._pause:
            self._pause -= 1
            return
        figures = [_FORMAT_2 if scores else _FORMAT_1, *[0] * (_MOMENTS - 1), *[now_ms] * _MOMENTS_KEPT]
        if self._figures is not None:
            figures[_HITS:_MOMENTS] = self._figures[_HITS:_MOMENTS]
        last_page = _FIGURES.pack(*figures).ljust(_PAGE_BYTES - _SCORE_BYTES, b"\0")
        known, last_page = b"", last_page + _SCORE.pack(_BEGINNING + _HEADROOM)
        if self._format_1 is not None:
            known, last_page = bytes(self._format_1[:-_PAGE_BYTES]), last_page[:8] + self._format_1[8 - _PAGE_BYTES :]
            scores = len(known) // _SCORE_BYTES
        temporary = f"{self._path}.{os.getpid()}.{get_ident()}"
        try:
            try:
                _write(temporary, known, scores * _SLOT_BYTES - len(known), last_page)
                if scores:
                    replace_mapped_file(temporary, self._path)
                else:
                    os.link(temporary, self._path)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    os.remove(temporary)
        except FileExistsError:
            pass  # another process was faster
        except OSError as error:
            reraise_interrupt(error)
            logger.info(
                "Access statistics of %s cannot be saved, so the oldest records are evicted first: %s",
                self._path,
                error,
            )
        self._attach()
        if self._figures is None or (scores and self.scores is None):
            self._pause = _PAUSE


def inherit(old_folder: str, folder: str) -> None:
    """Let a store that takes the place of another one know what was used there."""
    with contextlib.suppress(OSError):
        os.link(os.path.join(old_folder, USAGE_FILE), os.path.join(folder, USAGE_FILE))


def _raise_score(table: Any, place: int) -> None:
    score, present = table[place], table[-1] - _HEADROOM
    distance = abs(score - present)
    table[place] = max(score, present) + (_GAINS[distance] if distance < len(_GAINS) else 0)


def _merge_marks(ours: memoryview, their_bytes: int, offset: int, theirs: bytes) -> None:
    """Add a part of another node's marks. A larger table is folded onto ours, and a smaller one is repeated."""
    for start in range(0, len(theirs), len(ours)):
        for here in range((offset + start) % len(ours), len(ours), their_bytes):
            piece = theirs[start : start + len(ours) - here]
            span = slice(here, here + len(piece))
            ours[span] = (int.from_bytes(ours[span]) | int.from_bytes(piece)).to_bytes(len(piece))


def _write(path: str, start: bytes, zeros: int, end: bytes) -> None:
    """Write a file with zeros between its start and its end, with all its blocks. Raises OSError."""
    descriptor = create_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    with open(descriptor, "wb") as file:
        file.write(start)
        piece = bytes(min(zeros, 2**20))
        for _ in range(zeros // len(piece) if piece else 0):
            file.write(piece)
        file.write(end)
