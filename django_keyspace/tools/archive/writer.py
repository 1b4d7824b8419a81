"""Appends points to an archive, begins new files, and deletes old ones."""

import contextlib
import os
import shutil
from collections.abc import Generator
from tempfile import SpooledTemporaryFile
from typing import Final

from django_keyspace._platform import remove_file, replace_file, sync_file, sync_folder
from django_keyspace._platform.temporary_files import folder_for_large_files
from django_keyspace.exceptions import StorageError
from django_keyspace.store.files.file_ownership import create_file
from django_keyspace.store.stores.mirror import Change, Mirror, scratch_errors
from django_keyspace.tools.archive.files import (
    BASE,
    LOG,
    ArchiveFile,
    Header,
    Origin,
    Point,
    PointPacker,
    disk_errors,
    list_files,
    pack_header,
)
from django_keyspace.tools.archive.history import COVERED_MS, Archive, Position

LOG_BYTES_MAX = 16 * 2**20
LOG_AGE_MS_MAX: Final = 3_600_000
"""A log ends at this size or age, so that shipping it and finding its last point stay cheap."""
_PARTIAL_BASE: Final = ".base.partial"
_SPOOL_MEMORY_BYTES: Final = 2**20


class ArchiveChanged(StorageError):
    """A file that the follower was writing has been deleted or cut."""


class PendingChanges:
    """The changes that the mirror has and the archive lacks.

    They wait outside the archive, so that a slow or full archive disk never prolongs a read of the store.
    """

    def __init__(self) -> None:
        self.packer = PointPacker()
        self.is_empty = True
        self.frames = SpooledTemporaryFile(_SPOOL_MEMORY_BYTES, dir=folder_for_large_files())  # noqa: SIM115

    def add(self, changes: list[Change]) -> None:
        """Add a batch. Raises ScratchFailed."""
        self.is_empty = False
        with scratch_errors():
            self.frames.write(self.packer.pack_changes(changes))
            self.frames.flush()

    def close(self) -> None:
        """Discard them."""
        with contextlib.suppress(OSError):  # the disk is still full
            self.frames.close()


class ArchiveWriter:
    """Writes an archive, whose lock the caller holds. After NoSpace or DiskFailed, any method can be called again.

    Arguments:
        last: the point to continue from; None if the archive needs a first base.

    Attributes:
        point: the last point in the archive, if the next can continue from it.
        origin: that point's store.
    """

    def __init__(self, folder: str, last: Position | None) -> None:
        self._folder = folder
        self.point = last.point if last else None
        self.origin = last.origin if last else None
        files = list_files(folder)
        self._last_number = files[-1].number if files else 0
        self._log: ArchiveFile | None = None
        self._log_bytes = 0
        self._log_began_ms = 0
        self._base_times_ms: dict[ArchiveFile, int] = {}
        self._pruned_before: ArchiveFile | None = None
        self._base_bytes = 0
        self._bytes_since_base = 0
        self._has_clock_gone_back = False
        if any(file.kind == BASE for file in files):
            self._measure(Archive(folder))
        if last is not None:
            # The earlier follower may have been killed before it synced the point that this one builds on.
            with disk_errors("sync", last.file.path), open(last.file.path, "rb") as stream:
                sync_file(stream.fileno())
        with disk_errors("write to", folder), contextlib.suppress(FileNotFoundError):
            remove_file(os.path.join(folder, _PARTIAL_BASE))

    def _measure(self, archive: Archive) -> None:
        self._base_times_ms = {base: header.point.time_ms for base, header in archive.bases.items() if header}
        with disk_errors("read", self._folder):
            self._base_bytes, *log_sizes = [os.path.getsize(file.path) for file in archive.chain(max(archive.bases))]
        self._bytes_since_base = sum(log_sizes)

    def append(self, point: Point, origin: Origin, pending: PendingChanges) -> None:
        """Add the next point, and sync it. Raises :class:`ArchiveChanged`."""
        previous = self.point
        if previous is None:
            raise ArchiveChanged(f"{self._folder} has no base to continue from.")
        log_age_ms = point.time_ms - self._log_began_ms
        is_log_finished = self._log_bytes >= LOG_BYTES_MAX or log_age_ms >= LOG_AGE_MS_MAX
        # A log without a point is one whose first write has failed.
        if self._log is None or (self._log_bytes and (is_log_finished or origin != self.origin)):
            self._begin_log(point.time_ms)
        header = b"" if self._log_bytes else pack_header(Header(origin, previous))
        size_bytes = self._write_to_log(header, pending, pending.packer.pack_point(point))
        self._bytes_since_base += size_bytes - self._log_bytes
        self._log_bytes = size_bytes
        self._has_clock_gone_back |= point.time_ms < previous.time_ms - COVERED_MS
        self.point = point
        self.origin = origin

    def _begin_log(self, time_ms: int) -> None:
        # Numbers follow the clock, so that a new archive does not overwrite the shipped copy of an earlier one.
        self._last_number = max(self._last_number + 1, time_ms // 1000)
        self._log = ArchiveFile(self._last_number, LOG, self._folder)
        self._log_bytes = 0
        self._log_began_ms = time_ms

    def _write_to_log(self, header: bytes, pending: PendingChanges, point_frame: bytes) -> int:
        """Write one point behind the last, and return the size of the log."""
        path = ArchiveFile(self._last_number, LOG, self._folder).path
        with disk_errors("write", path):
            if not os.path.isdir(self._folder) or (self._log_bytes and _size_of(path) < self._log_bytes):
                raise ArchiveChanged(f"{path} was deleted or cut short while the follower ran.")
            descriptor = create_file(path)
            try:
                # This drops what a failed attempt has left.
                os.ftruncate(descriptor, self._log_bytes)
                with open(descriptor, "wb", closefd=False) as stream:
                    stream.seek(self._log_bytes)
                    stream.write(header)
                    pending.frames.seek(0)
                    shutil.copyfileobj(pending.frames, stream)
                    stream.write(point_frame)
                sync_file(descriptor)
                if header:
                    sync_folder(self._folder)
                return os.fstat(descriptor).st_size
            finally:
                os.close(descriptor)

    def needs_base(self, keep_ms: int) -> bool:
        """Return whether the logs outweigh the last base, or that is older than the retention."""
        # A time is looked up from the last base before it, so a corrected clock needs a base of its own.
        if self.point is None or self._has_clock_gone_back:
            return True
        base_age_ms = self.point.time_ms - self._base_times_ms[max(self._base_times_ms)]
        return base_age_ms > keep_ms or self._bytes_since_base > max(self._base_bytes, LOG_BYTES_MAX)

    def write_base(self, point: Point, origin: Origin, mirror: Mirror) -> Generator[None]:
        """Write the mirror as a base, and yield after each part. It must hold ``point`` at the first step.

        Unless this is a first base, ``point`` is the last one appended, and later ones may be appended between the steps.
        """
        is_first = self.point is None
        self._begin_log(point.time_ms)
        base = ArchiveFile(self._last_number, BASE, self._folder)
        earlier_log_bytes = self._bytes_since_base
        partial_path = os.path.join(self._folder, _PARTIAL_BASE)
        packer = PointPacker()
        try:
            with disk_errors("write", base.path), mirror.all_rows() as batches:
                with open(create_file(partial_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as stream:
                    stream.write(pack_header(Header(origin, point, is_first)))
                    for batch in batches:
                        stream.write(packer.pack_changes(batch))
                        yield
                    stream.write(packer.pack_point(point))
                    stream.flush()
                    sync_file(stream.fileno())
                    size_bytes = stream.tell()
                replace_file(partial_path, base.path)
                sync_folder(self._folder)
        finally:
            with contextlib.suppress(OSError):
                remove_file(partial_path)
        self._base_times_ms[base] = point.time_ms
        self._base_bytes = size_bytes
        self._has_clock_gone_back = False
        self._bytes_since_base -= earlier_log_bytes
        if is_first:
            self.point = point
            self.origin = origin

    def prune(self, oldest_ms: int) -> None:
        """Delete the files that no time from ``oldest_ms`` on needs."""
        old_bases = [base for base, time_ms in self._base_times_ms.items() if time_ms <= oldest_ms]
        if not old_bases or old_bases[-1] == self._pruned_before:
            return
        first_kept = old_bases[-1]
        # In order, so that an interruption leaves logs without a base, and never a base with a gap in its logs.
        for file in list_files(self._folder):
            if file < first_kept:
                with disk_errors("delete", file.path):
                    remove_file(file.path)
                self._base_times_ms.pop(file, None)
        self._pruned_before = first_kept


def _size_of(path: str) -> int:
    return os.path.getsize(path) if os.path.exists(path) else 0
