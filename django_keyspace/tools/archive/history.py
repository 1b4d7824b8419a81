"""Reads an archive: which times it covers, whether it is intact, and the rows of one point."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from django_keyspace.exceptions import ConfigurationError, DamagedSnapshot
from django_keyspace.store.stores.mirror import Mirror
from django_keyspace.tools.archive.files import (
    BASE,
    CHANGES,
    ArchiveFile,
    Header,
    Origin,
    Point,
    list_files,
    open_file,
    unpack_changes,
)

IDLE_POINT_MS: Final = 10_000
"""An idle store gets a point this often, so that silence differs from a follower that was down."""
COVERED_MS: Final = IDLE_POINT_MS + 5_000
"""A point stands for the times up to this much later, if no other point follows sooner."""

type Advance = Callable[[int], None]
"""Is called with the number of bytes that were read."""


class Position(NamedTuple):
    """A point, the file that has it, and the offset after it. The last is 0 if only the file's header names the point."""

    point: Point
    origin: Origin
    file: ArchiveFile
    end: int


class BrokenChain(DamagedSnapshot):
    """The files of an archive stop leading from one point to the next.

    Attributes:
        last_good: the last point that can still be restored from the same base, if any.
        is_at_end: whether no readable file follows, so that a new log can continue from that point.
    """

    def __init__(self, message: str, last_good: Position | None = None) -> None:
        super().__init__(message)
        self.last_good = last_good
        self.is_at_end = False


@dataclass(slots=True)
class Survey:
    """What a whole archive holds.

    Attributes:
        periods: the first and the last time of each period without a gap, in milliseconds.
        problems: the damage, one sentence for each place.
    """

    periods: list[tuple[int, int]] = field(default_factory=list)
    point_count: int = 0
    problems: list[BrokenChain] = field(default_factory=list)

    def add(self, point: Point) -> None:
        """Note the next point."""
        self.point_count += 1
        if self.periods and 0 <= point.time_ms - self.periods[-1][1] <= COVERED_MS:
            self.periods[-1] = self.periods[-1][0], point.time_ms
        else:
            self.periods.append((point.time_ms, point.time_ms))


def _ignore(size_bytes: int) -> None:
    """Report no progress."""


def _header_of(file: ArchiveFile) -> Header | None:
    """Return a file's header, or None if it is cut off or damaged."""
    with suppress(DamagedSnapshot), open_file(file) as reader:
        return reader.header
    return None


def _walk(files: Sequence[ArchiveFile], advance: Advance) -> Iterator[Position]:
    """Verify a base and the logs after it, and yield their points. Raises :class:`BrokenChain`.

    A log may end in garbage, as after a power cut, provided that the next one continues from its last good point.
    """
    last: Position | None = None
    tail_damage: BrokenChain | None = None
    for file in files:
        try:
            with open_file(file) as reader:
                header = reader.header
                if header is not None and last is not None:
                    if header.point != last.point:
                        raise tail_damage or _missing_link(last, file)
                    tail_damage = None
                read_bytes = 0
                for point, end in reader.points():
                    if header is None or (last is not None and point.number != last.point.number + 1):
                        raise DamagedSnapshot(f"{file.path} lacks a part before byte {end:,}.")
                    advance(end - read_bytes)
                    read_bytes = end
                    last = Position(point, header.origin, file, end)
                    yield last
        except BrokenChain:
            raise
        except DamagedSnapshot as error:
            tail_damage = tail_damage or BrokenChain(str(error), last)
        if last is None:
            raise tail_damage or BrokenChain(f"{file.path} is cut short.")
    if tail_damage is not None:
        tail_damage.is_at_end = True
        raise tail_damage


def _missing_link(last: Position, file: ArchiveFile) -> BrokenChain:
    message = f"{file.path} does not continue {last.file.path}: that file is cut short, or one between them is missing."
    return BrokenChain(message, last)


class Archive:
    """The files that an archive has when this object is made.

    Raises:
        ConfigurationError: the folder is missing, or has no base.
        ForeignStore: from any method: a newer release wrote it.

    Attributes:
        bases: each base with its header, which is None if it cannot be read.
    """

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.files = list_files(folder)
        self.bases = {file: _header_of(file) for file in self.files if file.kind == BASE}
        if not self.bases:
            raise ConfigurationError(
                f"{folder} holds no continuous backup: it has no file that ends in .{BASE}. Check the path, and that "
                "keyspace_backup --follow runs."
            )

    def _base_after(self, base: ArchiveFile) -> ArchiveFile | None:
        return next((other for other in self.bases if other > base), None)

    def chain(self, base: ArchiveFile) -> list[ArchiveFile]:
        """Return a base, and the logs up to the next one."""
        next_base = self._base_after(base)
        return [file for file in self.files if file >= base and (next_base is None or file < next_base)]

    def first_ms(self) -> int | None:
        """Return the time of the first point, or None if no base can be read."""
        return next((header.point.time_ms for header in self.bases.values() if header), None)

    def latest(self) -> Position:
        """Return the last point that the files name. It is quick, and verifies little. Raises DamagedSnapshot."""
        for file in reversed(self.files):
            last = None
            with suppress(DamagedSnapshot), open_file(file) as reader:
                if (header := reader.header) is not None:
                    last = Position(header.point, header.origin, file, 0)
                    for point, end in reader.points(skips_changes=True):
                        last = Position(point, header.origin, file, end)
            if last is not None:
                return last
        raise DamagedSnapshot(f"No file of {self.folder} can be read.")

    def find(self, until_ms: int | None = None, advance: Advance = _ignore) -> tuple[Position | None, Point | None]:
        """Return the last point up to a time, or the very last one, after verifying the files that lead to it.

        Returns:
            The point, or None if the time is before the first. And the point after it, or None if there is none.
        Raises:
            BrokenChain: damage hides that point.
        """
        # A base that cannot be read may have any time, so it counts only for the last point.
        earlier_bases = [
            base
            for base, header in self.bases.items()
            if until_ms is None or (header is not None and header.point.time_ms <= until_ms)
        ]
        if not earlier_bases:
            return None, None
        base = earlier_bases[-1]
        last = None
        for position in _walk(self.chain(base), advance):
            if until_ms is not None and position.point.time_ms > until_ms:
                return last, position.point
            last = position
            if position.point.time_ms == until_ms:
                return last, None
        next_base = self._base_after(base)
        if last is None or next_base is None:
            return last, None
        return last, self._follow_into(last, next_base)

    def _follow_into(self, last: Position, base: ArchiveFile) -> Point:
        """Return the point of the base that follows a chain. Raises :class:`BrokenChain` if points are missing between."""
        header = self.bases[base]
        if header is None:
            raise BrokenChain(f"{base.path} is damaged at its beginning.", last)
        if not header.is_first and header.point != last.point:
            raise _missing_link(last, base)
        return header.point

    def survey(self, advance: Advance = _ignore) -> Survey:
        """Verify every file from the first base on. Earlier logs have lost their base to pruning, and are of no use."""
        survey = Survey()
        last: Position | None = None
        for base, header in self.bases.items():
            try:
                if last is not None and header is not None:
                    self._follow_into(last, base)
            except BrokenChain as error:
                survey.problems.append(error)
            try:
                for position in _walk(self.chain(base), advance):
                    # A base repeats the last point of the log before it.
                    if last is None or position.point != last.point:
                        survey.add(position.point)
                    last = position
            except BrokenChain as error:
                survey.problems.append(error)
                last = None
        return survey

    def replay(self, target: Position, mirror: Mirror, advance: Advance = _ignore) -> None:
        """Write the rows of a point that :meth:`find` has returned into an empty mirror."""
        base = max(file for file in self.bases if file <= target.file)
        # Changes after the last point of a file belong to a point that was never completed.
        ends: dict[ArchiveFile, int] = {}
        for file in self.chain(base):
            if file < target.file:
                ends[file] = _end_of_last_point(file)
        ends[target.file] = target.end
        for file, end in ends.items():
            if end:
                _replay_file(file, end, mirror, advance)


def _end_of_last_point(file: ArchiveFile) -> int:
    last_end = 0
    with suppress(DamagedSnapshot), open_file(file) as reader:
        for _, end in reader.points():
            last_end = end
    return last_end


def _replay_file(file: ArchiveFile, end: int, mirror: Mirror, advance: Advance) -> None:
    read_bytes = 0
    with open_file(file) as reader:
        for frame in reader.frames():
            if frame.kind == CHANGES:
                mirror.apply(unpack_changes(frame))
            advance(frame.end - read_bytes)
            read_bytes = frame.end
            if read_bytes == end:
                return
    raise DamagedSnapshot(f"{file.path} was changed while it was read. Try again.")
