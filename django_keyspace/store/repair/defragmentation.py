"""Frees adjacent pages for a large non-evictable value when the disk has no room for a longer file.

A cache leaves plenty of free pages, but scatters them. LMDB never writes in place, so a row that is written again, unchanged,
moves to other pages. Doing that for all rows in a range of the file vacates the range. Every commit leaves a valid store,
so the work may be interrupted anywhere. See docs/internals/store.md.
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
from django_keyspace.store.environment import _INDEXES, Environment
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.files.recovery import MaskedTransaction
from django_keyspace.store.repair.page_map import FIXED, Note, PageMap, Row
from django_keyspace.store.writes.apply import apply

if TYPE_CHECKING:
    from django_keyspace.store.writes.write_transaction import WriteContext

Work = Callable[["WriteContext"], object]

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
        self._writes = self._attempts = self._futile_bytes = 0
        self._spent_s = self._paused_until_s = 0.0

    def make_room(
        self, environment: Environment, size_bytes: int, writes: int, transact: Callable[[Work], object], evict: Work
    ) -> bool:
        """Make one attempt, under the writer lock. Return whether the write should be retried.

        Arguments:
            size_bytes: the size of the refused write.
            writes: how many writes of this process have succeeded.
            transact: calls a function in a write transaction, commits, and returns the function's result.
            evict: evicts a few records, and returns whether there were any.
        """
        began_s = monotonic()
        if writes != self._writes:
            self._writes = writes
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
    def __init__(self, environment: Environment, transact: Callable[[Work], object], movable_pages: int) -> None:
        self._environment = environment
        self._transact = transact
        self._movable_pages = movable_pages
        self._file_pages = int(environment.lmdb.info()["last_pgno"]) + 1
        self._mapped_transaction = -1

    def run(self, size_bytes: int, evict: Work) -> bool:
        page_bytes = self._environment.page_bytes
        spare_bytes = min(max(self._file_pages * page_bytes // 32, _SPARE_BYTES_MIN), 4 * _AHEAD_BYTES_MAX)
        while self._free_bytes() < 2 * size_bytes + spare_bytes:  # the rows that move need free pages, too
            if not self._transact(evict):
                break
        if self._free_bytes() < size_bytes:
            return False
        # Clear more than this write needs: up to a quarter of the other free space.
        wanted_bytes = size_bytes + min((self._free_bytes() - size_bytes) // 4, _AHEAD_BYTES_MAX)
        owners = self._owners()
        ranges = self._choose(owners, wanted_bytes // page_bytes)
        pages = {page for chosen in ranges for page in chosen}
        rows = {row for page in pages if (row := owners[page])}
        for _ in range(_PASSES_MAX):
            self._move(rows)
            rows = self._rows_that_moved_to(pages)
            if not rows:
                break
        self._release_pages()
        self._merge_free_list(max(map(len, ranges), default=0) // 4 * page_bytes)
        return True

    def _free_bytes(self) -> int:
        return self._file_pages * self._environment.page_bytes - self._environment.committed_bytes()

    def _walk(self, note: Note) -> None:
        with PageMap(self._environment.folder.file(DATA_FILE)) as file:
            file.walk(note, self._mapped_transaction)
            self._mapped_transaction = file.transaction

    def _owners(self) -> list[Row | None]:
        """Return the row of each page, or None for a free one."""
        owners: list[Row | None] = [FIXED] * 2  # the meta pages
        owners += [None] * (int(self._environment.lmdb.info()["last_pgno"]) - 1)

        def note(first: int, length: int, row: Row) -> None:
            owners[first : first + length] = [row] * length

        self._environment.read_ahead(self._environment.committed_bytes())
        self._walk(note)
        return owners

    def _choose(self, owners: list[Row | None], wanted_pages: int) -> list[range]:
        """Return the longest ranges without an unmovable row. Later ones are better, since LMDB fills low pages first."""
        is_fixed = bytes(row is not None and row[0] > self._movable_pages for row in owners)
        gaps = []
        for match in re.finditer(b"\0+", is_fixed):  # each run of pages that are free or movable
            run = range(*match.span())
            gaps.append(run[-wanted_pages:])
        chosen = []
        for gap in sorted(gaps, key=lambda gap: (len(gap), gap.start), reverse=True):
            if wanted_pages > 0:
                chosen.append(gap)
                wanted_pages -= len(gap)
        return chosen

    def _rows_that_moved_to(self, pages: set[int]) -> set[Row]:
        rows = set()

        def note(first: int, length: int, row: Row) -> None:
            row_pages, _, _ = row
            last = first + length - 1
            if row_pages <= self._movable_pages and (first in pages or last in pages):
                rows.add(row)

        self._walk(note)
        return rows

    def _move(self, rows: set[Row]) -> None:
        """Rewrite rows in small commits. The long ones go first, before short ones split the free ranges."""
        waiting = sorted(rows)
        while waiting:
            most_pages, _, _ = waiting[-1]
            count = max(_PAGES_PER_COMMIT // max(most_pages, 1), 1)
            try:
                self._transact(partial(_rewrite, waiting[-count:]))
            except NoSpace:
                for row in waiting[-count:]:
                    self._move_or_evict(row)
            del waiting[-count:]

    def _move_or_evict(self, row: Row) -> None:
        """A nearly full file may lack even a pair of adjacent pages. A non-evictable row then stays where it is."""
        length, _, _ = row
        try:
            self._transact(partial(_rewrite, [row]))
        except NoSpace:
            if length <= 1:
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
    tables = _tables_by_name(context.environment)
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
    if size_bytes:
        context.txn.put(_FILLER_KEY, bytes(size_bytes))
    else:
        context.txn.delete(_FILLER_KEY)
    context.changed = True
