"""Counts how often records are used, for all processes that have a store open. Eviction uses the counts.

A small file beside the data is mapped into each process, so that noting a use takes neither a lock nor a system call.
It holds a table of scores, two tables of read marks and, in its last page, statistics. Scores are indexed by a hash of
the key, so they outlive evicted keys.

**A score** is the logarithm of a key's use count, where each use loses half its weight per half-life. The current time,
*the present*, is measured on the same scale. A use raises a score and nothing lowers it; the record with the lower
score is worth less. Time advances with eviction, by :data:`TICKS` per turnover of the whole store, so records do not
age while the site is idle. A score well above the present is not raised further, which keeps reads of popular keys
fast.

**A read mark** says that a key was read, which a score cannot: writes raise scores too, and several keys share one. The marks
are a Bloom filter with three bits for a key. One table is for this turnover and one for the last, so a mark lasts between one
and two turnovers. Format 1 of the file had no marks; the first writer that finds one converts it.

Lost updates do no harm. A file that is missing, damaged or not writable means that no uses are known; eviction then
uses the age of the records. The table is made once the store begins to fill. Its blocks are allocated before it is
mapped, and it is replaced instead of resized: the system kills a process that touches a mapped page that has no disk
block.
"""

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

from django_keyspace._platform import NO_FOLLOW, disable_copy_on_write, has_holes, open_file, replace_mapped_file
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
"""In ticks. One more use of a key whose score equals the present raises the score by this much."""
_HEADROOM: Final = HALF_LIFE
"""Only scores at most this far above the present are raised."""
_SHARED_SCORE_MAX: Final = _HEADROOM + 2 * HALF_LIFE
"""The highest score that nodes exchange, measured from one half-life before the present."""
_SIZE_RATIO_MAX: Final = 8
"""A table merges another node's scores only if it is at most this many times larger than that node's."""
_WEIGHTS: Final = tuple(2 ** (-ticks / HALF_LIFE) for ticks in range(6 * HALF_LIFE))
"""The weight that a use has left after this many ticks."""
_GAINS: Final = tuple(round(HALF_LIFE * math.log2(1 + weight)) for weight in _WEIGHTS)
"""How much a use raises the greater of a score and the present, indexed by the distance between them."""
_INITIAL_PRESENT: Final = 1024
"""The present in a new table. Unused slots are 0."""
_PRESENT_MAX: Final = 2**31

_PAGE_BYTES: Final = 4096
_BYTES_PER_SCORE: Final = 256
"""The table has one score per this many bytes of the store's limit."""
_SCORES_MAX: Final = 2**24
_NOTED_FROM: Final = 8
"""The table is created when the data reaches the store's limit divided by this."""
_OUTGROWN_FROM: Final = 2
"""The table is enlarged when the data is this many times what it was made for, as after a full disk has been cleared."""
_SKIPPED_ATTEMPTS: Final = 1000.0
"""How many attempts to skip after failing to create the file."""
_SCORE: Final = struct.Struct("=I")
_SCORE_BYTES: Final = _SCORE.size

_MARK_BYTES: Final = 2
_SLOT_BYTES: Final = _SCORE_BYTES + 2 * _MARK_BYTES
_MARK_BITS: Final = tuple(1 << bit for bit in range(8 * _MARK_BYTES))
_MARKS: Final = tuple(sum(bits) for bits in combinations(_MARK_BITS, 3))
"""The marks that a key can have. Its hash modulo :data:`_MARK_KINDS` selects one."""
_MARK_KINDS: Final = 557
_MARKS_SENT_BELOW: Final = 32
"""A ``size`` below this announces marks, and is the logarithm of the table's size. Nodes without marks ignore such a part."""
_GRACE_TICKS: Final = 1
"""A record counts as new for one to two times this long after its write."""
_WRITTEN_MAX: Final = 48

_FORMAT_1: Final = int.from_bytes(b"keyspc1\0", "little")
_FORMAT_2: Final = int.from_bytes(b"keyspc2\0", "little")
# Positions in the last page, which holds eight-byte numbers after the magic number.
_HITS = 1
_MISSES = 2
_EVICTED = 3
_IDLE_MS = 4
_GRACE_ENDS = 5
_NEW_AFTER = 6
_NEW_AFTER_NEXT = 7
_ADDED = 8  # the number of records ever added, as of the last step
_TICK_TIMES = 16
_STEPS = slice(9, _TICK_TIMES)  # the revisions of the last steps
_TICK_TIMES_MAX: Final = 256
"""For this many recent ticks, the file keeps the log time at which the tick began."""
_STATISTICS: Final = struct.Struct(f"={_TICK_TIMES + _TICK_TIMES_MAX}Q")

UNKNOWN: Final = -(2**31)
"""The score of every key while there is no table."""
type Scores = tuple[Any, int]
"""The table as a sequence of numbers, and the mask for the hash of a key. The last number is the highest score to be raised."""


class Usage:
    """The usage file of one store, as one process has it mapped.

    ``_tables`` is ``(table, mask, marks)``, or None while there is no table. ``table`` has the scores, and
    ``table[-1]`` is the present plus ``_HEADROOM``. A key's *slot* is ``hash & mask``. ``marks`` has the read marks of
    this turnover, followed by those of the last. ``_figures`` is the file's last page as numbers, indexed by ``_HITS``
    and the like.

    Arguments:
        folder: the store's folder.
        limit_bytes: the size at which the store evicts, until :meth:`begin` gives another.
        makes_file: False for a read-only process, which only uses an existing file.

    Attributes:
        scores: None while there is no table. Callers check this to save a call of :meth:`note` or :meth:`note_read`.
        hits, misses: how many of this process's reads found a record, and how many did not.
        written: database and key of this process's latest writes that raised a score. Eviction searches near them.
    """

    __slots__ = (
        "_evicted_bytes",
        "_figures",
        "_format_1",
        "_identity",
        "_tables",
        "written",
        "_pause",
        "_limit_bytes",
        "_path",
        "_reported",
        "hits",
        "misses",
        "scores",
    )

    def __init__(self, folder: str, limit_bytes: int, makes_file: bool = True) -> None:
        self.scores: Scores | None = None
        self.hits = self.misses = 0
        self.written: deque[tuple[int, bytes]] = deque(maxlen=_WRITTEN_MAX)
        self._tables: tuple[Any, int, Any] | None = None
        self._format_1: memoryview | None = None  # a mapped file of the old format, until it is converted
        self._reported = (0, 0)  # the hits and misses that have been added to the file
        self._path = os.path.join(folder, USAGE_FILE)
        self._limit_bytes = limit_bytes
        self._pause: float = 0 if makes_file else math.inf  # how many attempts to create the file are skipped
        self._evicted_bytes = 0  # since the last tick
        self._figures: Any = None
        self._identity: tuple[int, int] | None = None  # the device and inode of the file that was last checked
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
            slot = crc32(key, database) & mask
            if table[slot] < table[-1]:
                _raise_score(table, slot)
                self.written.append((database, key))

    def note_read(self, database: int, key: bytes) -> None:
        """Record a read of a live record."""
        tables = self._tables
        if tables is not None:
            table, mask, marks = tables
            hashed = crc32(key, database)
            slot = hashed & mask
            mark = _MARKS[hashed % _MARK_KINDS]
            if marks[slot] & mark != mark:  # Fast path: reading a popular key dirties no shared page.
                marks[slot] |= mark
            if table[slot] < table[-1]:
                _raise_score(table, slot)

    def was_read(self, database: int, key: bytes) -> bool:
        """Return whether a key has a read mark. Rarely true for an unread key, never false for a recently read one."""
        tables = self._tables
        if tables is None:
            return False
        _, mask, marks = tables
        hashed = crc32(key, database)
        slot = hashed & mask
        mark = _MARKS[hashed % _MARK_KINDS]
        if marks[slot] & mark == mark:
            return True
        was_read_last_turnover: bool = marks[slot + mask + 1] & mark == mark
        return was_read_last_turnover

    def new_after(self, revision: int, records: int) -> int:
        """Return the revision after which records are too new to be judged by their reads.

        Time is divided into grace periods, and the file saves the store's revision whenever one begins. Records are new
        if they were written in this period or the previous one.

        Arguments:
            revision: the store's current revision.
            records: how many the store has, for an estimate when it has just become full.
        """
        if self.scores is None:
            return revision
        table, _ = self.scores
        statistics = self._figures
        # Time counts in ticks, and advances with eviction. Evicting a whole store's worth, a *turnover*, takes TICKS.
        now = table[-1]
        # If the period is over, begin the next one.
        if now >= statistics[_GRACE_ENDS]:
            # _NEW_AFTER_NEXT is the revision at which the ended period began, and becomes the result, _NEW_AFTER. It is
            # of no use if that period ended half a turnover ago or more.
            is_saved_revision_recent = now < statistics[_GRACE_ENDS] + TICKS // 2
            # Without a recent revision, assume one write per record, and take one period's share of a turnover as new.
            estimate = revision - min(records, revision) * _GRACE_TICKS // TICKS
            statistics[_NEW_AFTER] = statistics[_NEW_AFTER_NEXT] if is_saved_revision_recent else estimate
            statistics[_NEW_AFTER_NEXT] = revision
            statistics[_GRACE_ENDS] = now + _GRACE_TICKS
        return int(statistics[_NEW_AFTER])

    def latest_after(self, revision: int, records: int, latest_count: int) -> int:
        """Return the revision after which the store's latest records were added: at most about ``latest_count``.

        Revisions cannot tell that by themselves: one write may add many records, or none. So the file notes the revision
        at each *step*: whenever another fraction of ``latest_count`` has been added. The oldest noted step is the
        result.

        Arguments:
            revision: the store's current revision.
            records: how many records the store has.
            latest_count: the number of latest records.
        """
        if self.scores is None:
            return revision
        statistics = self._figures
        # A view of the file, oldest step first.
        step_revisions = statistics[_STEPS]
        ever_added = records + statistics[_EVICTED]
        records_per_step = latest_count // len(step_revisions) + 1
        # _ADDED is the value of ever_added at the last step. Each new step pushes the oldest one out.
        new_steps, incomplete_step = divmod(max(ever_added - statistics[_ADDED], 0), records_per_step)
        statistics[_ADDED] = ever_added - incomplete_step
        for _ in range(min(new_steps, len(step_revisions))):
            step_revisions[:-1] = step_revisions[1:]
            step_revisions[-1] = revision
        return int(step_revisions[0])

    def score(self, database: int, key: bytes) -> int:
        """Return a key's score relative to the present, or :data:`UNKNOWN` if there is no table.

        A key without a known use counts as used when the table was made.
        """
        return self.scorer(database)(key)

    def scorer(self, database: int) -> Callable[[bytes], int]:
        """Return a function like :meth:`score` for the keys of one database. It is valid until time advances."""
        if self.scores is None:
            return lambda key: UNKNOWN
        table, mask = self.scores
        raised_max: int = table[-1]
        valid_max = raised_max + HALF_LIFE
        present = raised_max - _HEADROOM
        score_of_unused = _INITIAL_PRESENT - present

        def score(key: bytes) -> int:
            stored: int = table[crc32(key, database) & mask]
            # An unused slot is 0. A score that is too high is corrupted, and would protect its record forever.
            return stored - present if _INITIAL_PRESENT < stored <= valid_max else score_of_unused

        return score

    def evicted(self, scores: Sequence[int], freed_bytes: int, now_ms: int) -> None:
        """Count evicted records, update the average time for which victims were idle, and advance the present.

        Arguments:
            scores: the records' scores, from :meth:`score`.
            freed_bytes: the space that the records took.
            now_ms: the log time.
        """
        if self._tables is None or not scores:
            return
        statistics = self._figures
        table, mask, marks = self._tables
        statistics[_EVICTED] += len(scores)
        present = table[-1] - _HEADROOM
        median_score = sorted(scores)[len(scores) // 2]
        if median_score != UNKNOWN:
            # A score approximates the tick of the last use. The file has the log times of the latest ticks in a ring.
            tick = present + max(min(median_score, 0), 1 - _TICK_TIMES_MAX)
            idle_ms = max(now_ms - statistics[_TICK_TIMES + tick % _TICK_TIMES_MAX], 0)
            # A moving average, in which the new sample weighs a sixteenth.
            statistics[_IDLE_MS] = (15 * (statistics[_IDLE_MS] or idle_ms) + idle_ms) // 16
        # A tick passes for each share of the limit that is evicted. The remainder carries over to the next call.
        self._evicted_bytes += freed_bytes
        ticks, self._evicted_bytes = divmod(self._evicted_bytes, max(self._limit_bytes // TICKS, 1))
        for tick in range(present + 1, min(present + ticks, _PRESENT_MAX) + 1):
            statistics[_TICK_TIMES + tick % _TICK_TIMES_MAX] = now_ms
            table[-1] = tick + _HEADROOM
            if (tick - _INITIAL_PRESENT) % TICKS == 0:
                # A turnover has ended: its read marks become those of the last turnover, and the new one starts with
                # none.
                size = mask + 1
                marks[size:] = marks[:size]
                marks[:size] = memoryview(bytes(size * _MARK_BYTES)).cast("H")

    # ------------------------------------------------------------------------------------------------ other nodes

    @property
    def parts(self) -> int:
        """Return how many parts :meth:`recent` has: for each part of the scores, two of the marks."""
        return 3 * max(self.size // KEY_SCORES_MAX, 1)

    def recent(self, part: int) -> tuple[int, int, bytes] | None:
        """Return a part of this node's usage data, for another node's :meth:`learn`.

        Arguments:
            part: the number of the part, from 0; it wraps around after the last one.
        Returns:
            For scores: the table's size, the position of the part's first score, and one byte per score. The byte is
            the score's distance above one half-life before the present, or 0. For marks: the logarithm of the table's
            size, the offset, and their bytes. None if there is no table.
        """
        if self._tables is None:
            return None
        table, mask, marks = self._tables
        size = mask + 1
        first = part // 3 * KEY_SCORES_MAX % size
        # The parts come in threes: a range of scores, then the two halves of that range's marks.
        if part % 3:
            offset = first * _MARK_BYTES + (part % 3 - 1) * KEY_SCORES_MAX
            return mask.bit_length(), offset, bytes(marks[:size].cast("B")[offset : offset + KEY_SCORES_MAX])
        baseline: int = table[-1] - _HEADROOM - HALF_LIFE
        stored: list[int] = table[first : min(first + KEY_SCORES_MAX, size)].tolist()
        return (
            size,
            first,
            bytes([min(score - baseline, _SHARED_SCORE_MAX) if score > baseline else 0 for score in stored]),
        )

    def learn(self, size: int, first: int, scores: bytes) -> None:
        """Merge another node's usage data into this one's: keep the higher of two scores, and the read marks of both.

        The tables may differ in size, depending on the nodes' limits. A much smaller table says nothing about individual
        keys, and is ignored.

        Arguments:
            size, first, scores: the result of :meth:`recent` on the other node. For a part with marks, they are the
                logarithm of the table's size, the offset, and the marks' bytes.
        """
        # A logarithm is smaller than any table's size, which tells the two kinds of part apart.
        has_marks = size < _MARKS_SENT_BELOW
        if has_marks:
            size = 1 << size
        if self._tables is None or size * _SIZE_RATIO_MAX < self.size:
            return
        table, mask, marks = self._tables
        if has_marks:
            _merge_marks(marks[: mask + 1].cast("B"), size * _MARK_BYTES, first, scores)
            return
        # Each node has its own present, so scores are sent as distances above one half-life before it.
        baseline = table[-1] - _HEADROOM - HALF_LIFE
        for their_slot, score in enumerate(scores, first):
            if score:
                merged = baseline + min(score, _SHARED_SCORE_MAX)
                # If our table is larger, the keys of their slot are spread over several of ours.
                for our_slot in range(their_slot & mask, mask + 1, size):
                    if table[our_slot] < merged:
                        table[our_slot] = merged

    # --- statistics

    def figures(self) -> UsageStats:
        """Return the reads and evictions by all processes of the store."""
        shared = self._figures
        reported_hits, reported_misses = self._reported
        # Start with this process's reads that refresh() has not added to the file yet.
        hits = self.hits - reported_hits
        misses = self.misses - reported_misses
        if shared is not None:
            hits += shared[_HITS]
            misses += shared[_MISSES]
        return {
            "hits": hits,
            "misses": misses,
            "hit_ratio": round(hits / (hits + misses), 4) if hits + misses else None,
            "evicted": shared[_EVICTED] if shared is not None else 0,
            "evicted_idle_s": shared[_IDLE_MS] / 1000 if shared is not None and shared[_IDLE_MS] else None,
        }

    # ------------------------------------------------------------------------------------------------ the file

    def refresh(self) -> None:
        """Map the current file, and add this process's counts to its statistics."""
        is_reported = self._reported == (self.hits, self.misses)
        self._attach()
        if is_reported:
            return
        if self._figures is None:
            # There is no file yet, so create one that holds only the statistics.
            self._make(0, 0)
        statistics = self._figures  # another thread may close the store meanwhile
        if statistics is not None:
            # One statement, so that two threads never report the same reads.
            (hits, misses), self._reported = self._reported, (self.hits, self.misses)
            statistics[_HITS] += self._reported[0] - hits
            statistics[_MISSES] += self._reported[1] - misses

    def begin(self, used_bytes: int, limit_bytes: int, now_ms: int) -> None:
        """Note the store's limit. Make the table if the store begins to fill, or enlarge it if the data has outgrown it.

        Arguments:
            used_bytes: the size of the store's data. Only the store's writer calls this.
            limit_bytes: the size at which the store evicts: ``max_bytes``, or less on a small disk.
            now_ms: the log time.
        """
        self._limit_bytes = limit_bytes
        if self._required_size(used_bytes) <= self.size:
            return
        self._attach()  # another process may have made the table
        required_size = self._required_size(used_bytes)
        if required_size > self.size:
            self._make(required_size, now_ms)

    def _required_size(self, used_bytes: int) -> int:
        """Return how many scores the table should have for this much data; 0 if nothing has to change."""
        if self.size:
            table_made_for_bytes = self.size * _BYTES_PER_SCORE
            is_due = used_bytes >= _OUTGROWN_FROM * table_made_for_bytes
        else:
            is_due = used_bytes * _NOTED_FROM >= self._limit_bytes
        if not is_due:
            return 0
        # Leave room for the data to grow.
        expected_bytes = min(used_bytes * _NOTED_FROM, self._limit_bytes)
        scores = min(max(expected_bytes // _BYTES_PER_SCORE, _PAGE_BYTES), _SCORES_MAX)
        return 1 << (scores - 1).bit_length()  # the next power of two

    def close(self) -> None:
        """Release the file. It stays mapped until the reads in progress have ended."""
        self.refresh()
        self.scores = self._tables = self._figures = self._format_1 = None

    def _attach(self) -> None:
        """Map the file, unless it is missing, invalid or already mapped."""
        try:
            stat = os.stat(self._path)
            if (stat.st_dev, stat.st_ino) != self._identity:
                self._identity = (stat.st_dev, stat.st_ino)  # also for an invalid file, so that it is checked only once
                self._map()
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            reraise_interrupt(error)
            logger.debug("The access statistics in %s cannot be read: %s", self._path, error)

    def _map(self) -> None:
        """Map the file, and set the views of its statistics and tables. Raises OSError, or ValueError if it is invalid.

        The file consists of the scores, two tables of read marks, and a page of statistics. Before the store begins to
        fill, it has only that page.
        """
        descriptor = open_file(self._path, os.O_RDWR | NO_FOLLOW)
        try:
            stat = os.fstat(descriptor)
            table_bytes = stat.st_size - _PAGE_BYTES
            is_power_of_two = not table_bytes & (table_bytes - 1)  # or 0, before the store begins to fill
            is_valid_size = table_bytes >= 0 and table_bytes % _SLOT_BYTES == 0 and is_power_of_two
            if not is_valid_size or has_holes(stat):
                raise ValueError("its size is wrong, or blocks are missing")
            mapped = memoryview(map_file(descriptor, stat.st_size))
        finally:
            os.close(descriptor)
        # This view spans the whole file, so that table[-1] is the last number of the last page.
        table = mapped.cast("I")
        statistics = mapped[table_bytes:].cast("Q")
        file_format = statistics[0]
        if file_format not in (_FORMAT_1, _FORMAT_2) or not _HEADROOM < table[-1] < _PRESENT_MAX:
            raise ValueError("it is damaged")
        self._figures = statistics
        score_count = table_bytes // _SLOT_BYTES if file_format == _FORMAT_2 else 0
        # A table of format 1 is not used. It is only saved here, so that _make() can convert it.
        self._format_1 = mapped if table_bytes and not score_count else None
        self.scores = (table, score_count - 1) if score_count else None
        self._tables = (
            (table, score_count - 1, mapped[score_count * _SCORE_BYTES : table_bytes].cast("H"))
            if score_count
            else None
        )

    def _make(self, score_count: int, now_ms: int) -> None:
        """Write a new file for this many scores, and map it. With 0, it has only statistics.

        The file consists of the tables and one last page. Their contents come from one of three sources: a file of
        format 1, which is converted; the mapped tables, which are enlarged; or else zeros and a new last page.

        A file with a table replaces the existing one. Failing to write it is only logged.
        """
        # Skip this attempt after a recent failure. In a read-only process, the count is infinite.
        if self._pause:
            self._pause -= 1
            return
        # The last page begins with eight-byte numbers: the format's magic number, the counters (positions _HITS up to
        # _TICK_TIMES), and the log times of the ticks. Its last bytes are table[-1], the present plus _HEADROOM.
        statistics = [_FORMAT_2 if score_count else _FORMAT_1, *[0] * (_TICK_TIMES - 1), *[now_ms] * _TICK_TIMES_MAX]
        if self._figures is not None:
            statistics[_HITS:_TICK_TIMES] = self._figures[_HITS:_TICK_TIMES]
        last_page = _STATISTICS.pack(*statistics).ljust(_PAGE_BYTES - _SCORE_BYTES, b"\0")
        old_tables = b""
        last_page += _SCORE.pack(_INITIAL_PRESENT + _HEADROOM)
        if self._format_1 is not None:
            # Convert the file: keep its scores, and all of its last page except the format's magic number.
            old_tables = bytes(self._format_1[:-_PAGE_BYTES])
            last_page = last_page[:8] + self._format_1[8 - _PAGE_BYTES :]
            score_count = len(old_tables) // _SCORE_BYTES
        elif (tables := self._tables) is not None:
            old_tables, last_page = _enlarge_tables(tables, score_count)
        temporary_path = f"{self._path}.{os.getpid()}.{get_ident()}"
        try:
            try:
                _write_allocated_file(
                    temporary_path, old_tables, score_count * _SLOT_BYTES - len(old_tables), last_page
                )
                if score_count:
                    replace_mapped_file(temporary_path, self._path)
                else:
                    # Unlike a rename, a link fails if another process has created the file meanwhile.
                    os.link(temporary_path, self._path)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    os.remove(temporary_path)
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
        if self._figures is None or self.size < score_count:
            self._pause = _SKIPPED_ATTEMPTS


def inherit(old_folder: str, folder: str) -> None:
    """Carry the usage data of an old store over to the store that replaces it."""
    with contextlib.suppress(OSError):
        os.link(os.path.join(old_folder, USAGE_FILE), os.path.join(folder, USAGE_FILE))


def _enlarge_tables(tables: tuple[Any, int, Any], scores: int) -> tuple[bytes, bytes]:
    """Return the tables of a file for this many scores, and its last page. Each key keeps its score and its marks."""
    table, mask, marks = tables
    size = mask + 1
    # The low bits of a key's hash select its place, so each copy of a table has the key at the same offset.
    copies = scores // size
    parts = (table[:size], marks[:size], marks[size:])
    last_page = table.cast("B")[-_PAGE_BYTES:]
    return b"".join(bytes(part) * copies for part in parts), bytes(last_page)


def _raise_score(table: Any, slot: int) -> None:
    """Add one use at the present time to a slot's score."""
    score = table[slot]
    present = table[-1] - _HEADROOM
    distance = abs(score - present)
    gain = _GAINS[distance] if distance < len(_GAINS) else 0
    table[slot] = max(score, present) + gain


def _merge_marks(ours: memoryview, their_bytes: int, offset: int, theirs: bytes) -> None:
    """Add a part of another node's marks. A larger table is folded onto ours, and a smaller one is repeated."""
    for start in range(0, len(theirs), len(ours)):
        for our_start in range((offset + start) % len(ours), len(ours), their_bytes):
            piece = theirs[start : start + len(ours) - our_start]
            span = slice(our_start, our_start + len(piece))
            merged = int.from_bytes(ours[span]) | int.from_bytes(piece)  # one large integer combines all bytes at once
            ours[span] = merged.to_bytes(len(piece))


def _write_allocated_file(path: str, start: bytes, zeros: int, end: bytes) -> None:
    """Write a file of ``start``, zeros and ``end``, with all its blocks allocated. Raises OSError."""
    descriptor = create_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    with open(descriptor, "wb") as file:
        disable_copy_on_write(descriptor)
        file.write(start)
        piece = bytes(min(zeros, 2**20))
        for _ in range(zeros // len(piece) if piece else 0):
            file.write(piece)
        file.write(end)
