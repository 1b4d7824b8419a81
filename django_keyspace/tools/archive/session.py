"""Turns each state of a store into a point of its archive."""

from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Final

from django.core.management.base import CommandError

from django_keyspace._platform import steady_s
from django_keyspace.exceptions import (
    KeyspaceError,
)
from django_keyspace.store import clock
from django_keyspace.store.stores.changes import StoreState
from django_keyspace.store.stores.mirror import Change, Mirror, ScratchFailed
from django_keyspace.tools.archive.comparison import Comparison
from django_keyspace.tools.archive.files import BASE, Origin, Point, list_files
from django_keyspace.tools.archive.history import IDLE_POINT_MS, Archive, BrokenChain, Position
from django_keyspace.tools.archive.sources import ChangeSource
from django_keyspace.tools.archive.writer import ArchiveWriter, PendingChanges
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.transfer.only_copy import has_far_less

_BASE_RETRY_S: Final = 60.0
_ROUND_MS: Final = 1000

type Report = Callable[[str], None]


class StoreReplaced(CommandError):
    """The store is not the archive's, and holds far less."""


class Stopped(Exception):
    """The follower was asked to stop during a whole pass."""


class Session:
    """An open archive with its mirror. After ScratchFailed or ArchiveChanged, it must be closed.

    Arguments:
        keep_ms: the retention.
        warn: gets a sentence about trouble that does not stop the backup.
        is_stopping: returns whether a long pass should be given up.
        check_store: raises if the site refuses its store. It is called whenever that may have been replaced.
    """

    def __init__(
        self,
        folder: str,
        keep_ms: int,
        warn: Report,
        is_stopping: Callable[[], bool] = bool,
        check_store: Callable[[], object] = object,
    ) -> None:
        self._folder = folder
        self._keep_ms = keep_ms
        self._warn = warn
        self._is_stopping = is_stopping
        self._check_store = check_store
        self._began_ms = clock.wall_ms()
        self._began_s = steady_s()
        self._mirror = Mirror()
        try:
            last, can_continue = self._load()
            self._writer = ArchiveWriter(folder, last if can_continue else None)
        except BaseException:
            self._mirror.close()
            raise
        self.comparison = Comparison(self._mirror, self._add_changes, self._before_slice)
        self._pending = PendingChanges()
        # The last state that was archived, and its number of records.
        self._archived = (last.point, last.origin, self._mirror.record_count) if last else None
        self._unwritten: tuple[Point, Origin] | None = None
        self._has_written = False
        self._source: ChangeSource | None = None
        self._base_steps: Generator[None] | None = None
        self._next_base_s = 0.0

    def _load(self) -> tuple[Position | None, bool]:
        """Replay the last good point into the mirror. Return it, and whether a new log can continue from it."""
        if not any(file.kind == BASE for file in list_files(self._folder)):
            return None, False
        archive = Archive(self._folder)
        can_continue = True
        try:
            last, _ = archive.find()
        except BrokenChain as error:
            last = error.last_good
            can_continue = error.is_at_end
            remedy = "continues from the last good point" if can_continue else "begins anew with a full copy"
            self._warn(f"{error} The backup {remedy}.")
        if last is not None:
            archive.replay(last, self._mirror)
        return last, can_continue

    def close(self) -> None:
        """Delete the temporary files, and an unfinished base."""
        if self._base_steps is not None:
            self._base_steps.close()
        self._pending.close()
        self._mirror.close()

    @property
    def is_waiting_for_disk(self) -> bool:
        """Whether the archive's disk has refused the last point."""
        return self._unwritten is not None

    def _add_changes(self, changes: list[Change]) -> None:
        # A first base is written from the mirror.
        if self._writer.point is not None:
            self._pending.add(changes)

    def _before_slice(self, state: StoreState) -> None:
        """Refuse a new store that holds far less. It would become the latest point, and pruning would delete the real data."""
        if self._is_stopping():
            raise Stopped
        if self._archived is None or self._source is None:
            return
        point, origin, record_count = self._archived
        is_new = state["store_id"] != origin.store_id or state["revision"] < point.revision
        if is_new and has_far_less(state["kept_records"], record_count):
            raise StoreReplaced(
                f"{self._source.name} is a new store with {counted(state['kept_records'], 'non-evictable record')}, and the "
                f"archive {self._folder} has {record_count:,}. Nothing was archived. Check the location and the volume, or "
                "restore the archive with keyspace_restore. If the loss is intended, move the archive aside."
            )

    def run_round(self, source: ChangeSource, site: Origin, *, is_last: bool = False) -> Point | None:
        """Archive the store's state if it has changed, or if a point is due anyway. Returns the new point.

        ``site`` is the part of the origin that the settings supply. Raises KeyspaceError and :class:`StoreReplaced`.
        """
        # A point that a full disk has refused comes first, so that changes do not pile up in the temporary folder.
        if self._unwritten is not None:
            self._write(*self._unwritten)
        self._source = source
        state, time_ms = self.comparison.catch_up(source, self._check_store)
        origin = replace(site, source=source.kind, store_id=state["store_id"], databases=state["databases"])
        previous = self._writer.point
        if previous is not None and self._has_written and self._pending.is_empty and origin == self._writer.origin:
            is_due = is_last or not 0 <= time_ms - previous.time_ms < IDLE_POINT_MS - _ROUND_MS
            if not is_due:
                return None
        number = previous.number + 1 if previous else 1
        point = Point(number, time_ms, state["revision"], state["log_ms"])
        self._write(point, origin)
        return point

    def _write(self, point: Point, origin: Origin) -> None:
        self._unwritten = point, origin
        self._prune()  # first, since it may make the room
        if self._writer.point is None:
            for _ in self._writer.write_base(point, origin, self._mirror):
                pass
        else:
            self._writer.append(point, origin, self._pending)
        self._unwritten = None
        self._has_written = True
        self._archived = point, origin, self._mirror.record_count
        self._pending.close()
        self._pending = PendingChanges()

    def _prune(self) -> None:
        # A wall clock that jumps ahead must not delete the history.
        steady_ms = self._began_ms + round((steady_s() - self._began_s) * 1000)
        self._writer.prune(min(clock.wall_ms(), steady_ms) - self._keep_ms)

    def work_on_base(self, until_s: float) -> None:
        """Begin a new base if one is due, and write parts of it until this time of the steady clock.

        It must follow a round that has succeeded. The rounds go on meanwhile, so a large base adds no lag.
        """
        writer = self._writer
        if self._base_steps is None:
            is_due = steady_s() >= self._next_base_s and writer.needs_base(self._keep_ms)
            if not is_due or writer.point is None or writer.origin is None:
                return
            self._base_steps = writer.write_base(writer.point, writer.origin, self._mirror)
        try:
            for _ in self._base_steps:
                if steady_s() >= until_s:
                    return
        except ScratchFailed:
            raise
        except KeyspaceError as error:
            self._warn(f"{error} The logs go on, but old files cannot be deleted until a new base is written.")
            self._next_base_s = steady_s() + _BASE_RETRY_S
        self._base_steps = None
        self._prune()
