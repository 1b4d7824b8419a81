"""Frees adjacent pages for a large non-evictable value when the disk has no room for a longer file.

A cache leaves plenty of free pages, but scatters them. LMDB never writes in place, so a row that is written again, unchanged,
moves to other pages. Doing that for all rows in a range of the file vacates the range. Every commit leaves a valid store,
so the work may be interrupted anywhere. See docs/internals/store.md.

A ``Row`` is ``(adjacent pages, table name, key)``, where the first item is the number of adjacent pages that rewriting the row
takes. A refused write gets several *attempts*, and later ones move longer rows.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import lmdb

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import NoSpace
from django_keyspace.store.environment.environment import _INDEXES, Environment
from django_keyspace.store.environment.recovery import MaskedTransaction
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.repair.page_map import FIXED, Note, PageMap, Row
from django_keyspace.store.writes.apply import apply

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

type Work = Callable[["WriteContext"], object]

_MOVABLE_PAGES: Final = (2, 2, 8, 8, 32, 32, 128, 512)
"""The longest rows that each attempt for a write moves. They need adjacent pages too, which the attempts before have freed."""
_AHEAD_BYTES_MAX: Final = 16 * 2**20
"""Mapping the file is slow, so up to this much is vacated for later writes."""
_SPARE_BYTES_MIN: Final = 2**20
_PAGES_PER_COMMIT: Final = 128
_PASSES_MAX: Final = 12
_PAUSE_FACTOR: Final = 10
"""After futile attempts, writes of that size fail at once for this many times as long as the attempts took."""
_FILLER_KEY: Final = b"\0filler"


class Defragmenter:
    """Runs the attempts to defragment a store, and limits their cost.

    Attributes:
        is_running: whether the current transaction is part of an attempt.
    """

    def __init__(self) -> None:
        self.is_running = False
        self._successful_writes = self._attempts = self._futile_bytes = 0
        self._spent_s = self._paused_until_s = 0.0

    def make_room(
        self, environment: Environment, size_bytes: int, writes: int, transact: Callable[[Work], object], evict: Work
    ) -> bool:
        """Make one attempt, under the writer lock. Return whether the write should be retried.

        If all attempts have been made and no write has succeeded, they were futile. Writes of at least that size then get no
        attempts for a while.

        Arguments:
            size_bytes: the size of the refused write.
            writes: how many writes of this process have succeeded.
            transact: calls a function in a write transaction, commits, and returns the function's result.
            evict: evicts a few records, and returns whether there were any.
        """
        began_s = monotonic()
        if writes != self._successful_writes:
            # A write has succeeded since the last attempt, so a new series of attempts begins.
            self._successful_writes = writes
            self._attempts = 0
            self._spent_s = 0.0
        if self._attempts == len(_MOVABLE_PAGES):
            self._futile_bytes = size_bytes
            self._paused_until_s = began_s + _PAUSE_FACTOR * self._spent_s
            self._attempts = 0
            self._spent_s = 0.0
        if began_s < self._paused_until_s and size_bytes >= self._futile_bytes:
            return False
        self._attempts += 1
        try:
            self.is_running = True
            return _Attempt(environment, transact, _MOVABLE_PAGES[self._attempts - 1]).run(size_bytes, evict)
        except (NoSpace, lmdb.Error, OSError) as error:  # a reentrant write makes the mapped pages look damaged
            reraise_interrupt(error)
            return False
        finally:
            self.is_running = False
            self._spent_s += monotonic() - began_s


class _Attempt:
    """One attempt to vacate ranges of the file. It moves only rows that take at most ``movable_pages`` adjacent pages.

    ``transact`` calls a function in a write transaction, commits, and returns the function's result.
    """

    def __init__(self, environment: Environment, transact: Callable[[Work], object], movable_pages: int) -> None:
        self._environment = environment
        self._transact = transact
        self._movable_pages = movable_pages
        self._file_pages = int(environment.lmdb.info()["last_pgno"]) + 1
        self._mapped_transaction = -1

    def run(self, size_bytes: int, evict: Work) -> bool:
        """Vacate adjacent pages for a value of ``size_bytes``. Return False if the file has too few free pages for it.

        ``evict`` evicts a few records, and returns whether there were any.
        """
        page_bytes = self._environment.page_bytes
        # A margin of a 32nd of the file, within fixed bounds.
        spare_bytes = min(max(self._file_pages * page_bytes // 32, _SPARE_BYTES_MIN), 4 * _AHEAD_BYTES_MAX)
        while self._free_bytes() < 2 * size_bytes + spare_bytes:  # the rows that move need free pages, too
            if not self._transact(evict):
                break
        if self._free_bytes() < size_bytes:
            return False
        # Clear more than this write needs: up to a quarter of the other free space.
        bytes_to_vacate = size_bytes + min((self._free_bytes() - size_bytes) // 4, _AHEAD_BYTES_MAX)
        rows_by_page = self._rows_by_page()
        ranges = self._choose_ranges(rows_by_page, bytes_to_vacate // page_bytes)
        pages_to_vacate = {page for page_range in ranges for page in page_range}
        rows = {row for page in pages_to_vacate if (row := rows_by_page[page])}
        # LMDB may put a rewritten row into the very pages that are being vacated. Such rows move again.
        for _ in range(_PASSES_MAX):
            self._move_rows(rows)
            rows = self._rows_that_moved_to(pages_to_vacate)
            if not rows:
                break
        # LMDB can reuse the vacated pages only after further commits.
        self._release_pages()
        # Help LMDB find the vacated pages in its free list, with a value of a quarter of the longest range.
        self._merge_free_list(max(map(len, ranges), default=0) // 4 * page_bytes)
        return True

    def _free_bytes(self) -> int:
        return self._file_pages * self._environment.page_bytes - self._environment.committed_bytes()

    def _map_pages(self, on_pages: Note) -> None:
        """Report the pages in use to ``on_pages``. After the first call, pages that have not changed since may be skipped."""
        with PageMap(self._environment.folder.file(DATA_FILE)) as file:
            file.walk(on_pages, self._mapped_transaction)
            self._mapped_transaction = file.transaction

    def _rows_by_page(self) -> list[Row | None]:
        """Return the row of each page, or None for a free one."""
        owners: list[Row | None] = [FIXED] * 2  # the meta pages
        owners += [None] * (int(self._environment.lmdb.info()["last_pgno"]) - 1)

        def on_pages(first: int, length: int, row: Row) -> None:
            owners[first : first + length] = [row] * length

        self._environment.read_ahead(self._environment.committed_bytes())
        self._map_pages(on_pages)
        return owners

    def _choose_ranges(self, rows_by_page: list[Row | None], pages_needed: int) -> list[range]:
        """Return the ranges of pages to vacate: the longest ones without an unmovable row, until they add up to ``pages_needed``.

        ``rows_by_page`` has None for a free page. Later ranges, and the end of a long one, are preferred, since LMDB fills low
        pages first.
        """
        is_fixed = bytes(row is not None and row[0] > self._movable_pages for row in rows_by_page)
        candidates = []
        for match in re.finditer(b"\0+", is_fixed):  # each run of pages that are free or movable
            run = range(*match.span())
            candidates.append(run[-pages_needed:])
        chosen = []
        for candidate in sorted(candidates, key=lambda candidate: (len(candidate), candidate.start), reverse=True):
            if pages_needed > 0:
                chosen.append(candidate)
                pages_needed -= len(candidate)
        return chosen

    def _rows_that_moved_to(self, pages: set[int]) -> set[Row]:
        """Return the movable rows that occupy any of these pages, among those that were written since the last look."""
        rows = set()

        def on_pages(first: int, length: int, row: Row) -> None:
            row_pages, _, _ = row
            last = first + length - 1
            if row_pages <= self._movable_pages and (first in pages or last in pages):
                rows.add(row)

        self._map_pages(on_pages)
        return rows

    def _move_rows(self, rows: set[Row]) -> None:
        """Rewrite rows in small commits. The long ones go first, before short ones split the free ranges."""
        pending = sorted(rows)
        while pending:
            longest_row_pages, _, _ = pending[-1]
            batch_size = max(_PAGES_PER_COMMIT // max(longest_row_pages, 1), 1)
            try:
                self._transact(partial(_rewrite, pending[-batch_size:]))
            except NoSpace:
                # The batch does not fit, but its rows may, one at a time.
                for row in pending[-batch_size:]:
                    self._move_or_evict(row)
            del pending[-batch_size:]

    def _move_or_evict(self, row: Row) -> None:
        """Rewrite one row, or evict its record if the file has no adjacent pages for it. A non-evictable row then stays.

        Raises NoSpace if not even a row of one page can be written.
        """
        row_pages, _, _ = row
        try:
            self._transact(partial(_rewrite, [row]))
        except NoSpace:
            if row_pages <= 1:
                raise
            self._transact(partial(_evict, row))

    def _release_pages(self) -> None:
        """Let LMDB reuse the pages that were freed so far. It keeps those of the checkpoint and the last two commits."""
        for _ in range(2):
            self._transact(partial(_set_filler, 0))
        self._environment.checkpoints.catch_up()

    def _merge_free_list(self, size_bytes: int) -> None:
        """Write and delete a value that fits only in the vacated pages.

        They are at the end of the free list, and the shorter a value is, the sooner LMDB gives up searching that list.
        A successful search merges all entries that it has read.
        """
        with contextlib.suppress(NoSpace):
            self._transact(partial(_set_filler, size_bytes))
        self._release_pages()


def _rewrite(rows: list[Row], context: WriteContext) -> None:
    """Write rows again with their current values, so that LMDB moves them. Rows that no longer exist are skipped."""
    tables = _tables_by_name(context.environment)
    # During a recovery, the transaction shows dropped records with a false deadline, which must not be stored.
    txn = context.txn.raw if isinstance(context.txn, MaskedTransaction) else context.txn
    for _, name, key in rows:
        if name not in tables:
            continue
        value = txn.get(key, None, tables[name])
        if value is not None:
            txn.put(key, value, db=tables[name])
            context.written_bytes += len(value)
    context.changed = True
    context.touched = len(rows)


def _evict(row: Row, context: WriteContext) -> None:
    _, table, key = row
    names = context.environment._database_names()
    apply(context, ("evict", [(number, key) for number, name in names.items() if name == table]))


def _tables_by_name(environment: Environment) -> dict[bytes, Any]:
    indexes = dict(zip(_INDEXES, (environment.deadlines, environment.overlay, environment.sessions), strict=True))
    return indexes | {name: environment.databases[number] for number, name in environment._database_names().items()}


def _set_filler(size_bytes: int, context: WriteContext) -> None:
    """Store a dummy value of this size, or delete it if the size is 0. Either way, the transaction is committed."""
    if size_bytes:
        context.txn.put(_FILLER_KEY, bytes(size_bytes))
    else:
        context.txn.delete(_FILLER_KEY)
    context.changed = True
