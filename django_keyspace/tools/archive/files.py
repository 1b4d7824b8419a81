"""The format of an archive's files.

An archive is a folder of numbered files. ``N.base`` holds all rows of one *point*, which is a state of the store. ``N.log``
holds the changes that lead to later points. Each file is a signature, a header frame, and then frames of changes, with a
point frame after the last changes of each point. docs/internals/archive.md has the layout.
"""

import hashlib
import os
import re
import struct
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from typing import BinaryIO, Final, NamedTuple

import msgpack

from django_keyspace import __version__
from django_keyspace._utils.permissions import require_permission
from django_keyspace.exceptions import ConfigurationError, DamagedSnapshot, ForeignStore
from django_keyspace.node.io.disk import disk_error
from django_keyspace.store.stores.mirror import Change

FORMAT: Final = 1
BASE: Final = "base"
LOG: Final = "log"
HEADER: Final = b"H"
CHANGES: Final = b"C"
POINT: Final = b"P"
"""The kinds of frames."""

_SIGNATURE: Final = b"keyspace archive\n"
_FRAME_HEAD: Final = struct.Struct(">cQ16s")
"""The kind, and the size and digest of the content. A CRC-32 follows, so that a damaged size cannot pass for a cut."""
_CRC: Final = struct.Struct(">I")
_DIGEST_BYTES: Final = 16
_FILE_NAME: Final = re.compile(rf"(\d{{10}})\.({BASE}|{LOG})", re.ASCII)


class Point(NamedTuple):
    """A state of the store.

    Attributes:
        number: one more than that of the point before.
        time_ms: the follower's wall clock just after it had taken the snapshot. No later write is included.
        revision, log_ms: those of the store's last write.
    """

    number: int
    time_ms: int
    revision: int
    log_ms: int


@dataclass(frozen=True, slots=True)
class Origin:
    """Describes the store that a file was read from.

    Attributes:
        databases: how many numbered databases it has.
        time_zone: the site's ``TIME_ZONE``; empty without a site.
        source, store_id, database, aliases, location_id: as in the description of a backup.
    """

    source: str = ""
    store_id: str = ""
    databases: int = 0
    database: int | None = None
    aliases: dict[str, int] = field(default_factory=dict)
    location_id: str = ""
    time_zone: str = ""


class Header(NamedTuple):
    """The beginning of a file.

    Attributes:
        point: the point that a base holds, or that a log continues from.
        is_first: whether this is a base that no earlier file leads to.
    """

    origin: Origin
    point: Point
    is_first: bool = False


class ArchiveFile(NamedTuple):
    """A file of an archive. Files sort in the order of their points, with a base before the log of the same number."""

    number: int
    kind: str
    folder: str

    @property
    def path(self) -> str:
        """Where it is."""
        return os.path.join(self.folder, f"{self.number:010}.{self.kind}")


class Frame(NamedTuple):
    """A frame that was read. ``end`` is the offset after it, and ``content`` is empty if it was skipped."""

    kind: bytes
    digest: bytes
    content: bytes
    end: int


def list_files(folder: str) -> list[ArchiveFile]:
    """Return the files of an archive, in order. Raises ConfigurationError if there is no such folder."""
    require_permission(folder)
    if not os.path.isdir(folder):
        raise ConfigurationError(f"There is no folder {folder}.")
    with disk_errors("read", folder):
        matches = filter(None, map(_FILE_NAME.fullmatch, os.listdir(folder)))
    return sorted(ArchiveFile(int(match[1]), match[2], folder) for match in matches)


def is_archive(path: str) -> bool:
    """Return whether a path is a folder with files of an archive."""
    return os.path.isdir(path) and bool(list_files(path))


@contextmanager
def disk_errors(what: str, path: str) -> Iterator[None]:
    """Raise an OSError as NoSpace or DiskFailed. ``what`` is the verb for the message."""
    try:
        yield
    except OSError as error:
        raise disk_error(error, what, path) from error


# --- Writing


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=_DIGEST_BYTES).digest()


def _frame(kind: bytes, content: bytes, digest: bytes) -> bytes:
    head = _FRAME_HEAD.pack(kind, len(content), digest)
    return head + _CRC.pack(zlib.crc32(head)) + content


def pack_header(header: Header) -> bytes:
    """Return the bytes with which a file begins."""
    content = msgpack.packb(
        {
            "format": FORMAT,
            "release": __version__,
            "origin": asdict(header.origin),
            "point": header.point,
            "is_first": header.is_first,
        }
    )
    return _SIGNATURE + _frame(HEADER, content, _digest(content))


class PointPacker:
    """Packs the frames of one point. The point's own frame has a digest of the others, so that none can go missing."""

    def __init__(self) -> None:
        self._changes_digest = b""

    def pack_changes(self, changes: list[Change]) -> bytes:
        """Return the next frame of changes."""
        content = zlib.compress(msgpack.packb(changes), 1)
        digest = _digest(content)
        self._changes_digest = _digest(self._changes_digest + digest)
        return _frame(CHANGES, content, digest)

    def pack_point(self, point: Point) -> bytes:
        """Return the last frame."""
        content = msgpack.packb([*point, self._changes_digest])
        return _frame(POINT, content, _digest(content))


# --- Reading


def unpack_changes(frame: Frame) -> list[Change]:
    """Return the changes in a frame."""
    changes: list[Change] = msgpack.unpackb(zlib.decompress(frame.content))
    return changes


class FileReader:
    """Reads one file. A file that ends within a frame, as one that is being written or copied, just ends earlier.

    Its methods raise DamagedSnapshot for any other flaw, ForeignStore for a newer format, and DiskFailed.

    Attributes:
        header: None if the file ends within it.
    """

    def __init__(self, path: str, stream: BinaryIO) -> None:
        self._path = path
        self._stream = stream
        self._size_bytes = os.fstat(stream.fileno()).st_size
        self.header = self._read_header()

    def _damage(self, offset: int) -> DamagedSnapshot:
        return DamagedSnapshot(f"{self._path} is damaged at byte {offset:,}.")

    def _read_header(self) -> Header | None:
        signature = self._stream.read(len(_SIGNATURE))
        if not _SIGNATURE.startswith(signature):
            raise self._damage(0)
        frame = self._read_frame()
        if frame is None:
            return None
        if frame.kind != HEADER:
            raise self._damage(len(_SIGNATURE))
        content = msgpack.unpackb(frame.content)
        if content["format"] != FORMAT:
            raise ForeignStore(
                f"{self._path} has format {content['format']!r:.20}, and this release supports {FORMAT}. Use the "
                f"release that made it ({content.get('release')!r:.40}), or a newer one."
            )
        origin = Origin(**{known.name: content["origin"][known.name] for known in fields(Origin)})
        return Header(origin, Point(*content["point"]), content["is_first"])

    def _read_frame(self, *, skips_changes: bool = False) -> Frame | None:
        start = self._stream.tell()
        content_start = start + _FRAME_HEAD.size + _CRC.size
        if content_start > self._size_bytes:
            return None
        head = self._stream.read(_FRAME_HEAD.size)
        if self._stream.read(_CRC.size) != _CRC.pack(zlib.crc32(head)):
            raise self._damage(start)
        kind, size_bytes, digest = _FRAME_HEAD.unpack(head)
        end = content_start + size_bytes
        if end > self._size_bytes:
            return None
        if skips_changes and kind == CHANGES:
            self._stream.seek(end)
            return Frame(kind, digest, b"", end)
        content = self._stream.read(size_bytes)
        if _digest(content) != digest:
            raise self._damage(start)
        return Frame(kind, digest, content, end)

    def frames(self, *, skips_changes: bool = False) -> Iterator[Frame]:
        """Yield the frames after the header. With ``skips_changes``, the content of changes is neither read nor verified."""
        while self.header is not None and (frame := self._read_frame(skips_changes=skips_changes)):
            yield frame

    def points(self, *, skips_changes: bool = False) -> Iterator[tuple[Point, int]]:
        """Yield each complete point, with the offset after it."""
        changes_digest = b""
        for frame in self.frames(skips_changes=skips_changes):
            if frame.kind != POINT:
                changes_digest = _digest(changes_digest + frame.digest)
                continue
            *point_fields, expected_digest = msgpack.unpackb(frame.content)
            if changes_digest != expected_digest:
                raise self._damage(frame.end)
            changes_digest = b""
            yield Point(*point_fields), frame.end


@contextmanager
def open_file(file: ArchiveFile) -> Iterator[FileReader]:
    """Yield a reader of a file."""
    with disk_errors("read", file.path), open(file.path, "rb") as stream:
        yield FileReader(file.path, stream)
