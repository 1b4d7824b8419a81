"""A backup is one file: that of a node's snapshot, with a description in front of the store's bytes.

The chunks, their chained digests and the end are those of ``node/state/snapshot_files.py``, so a file that was cut off or
changed is never taken for a whole one. The head names no node, no address and no cluster. A snapshot out of a node's folder can
be read like a backup; it has no description.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

from django_keyspace._platform import open_file
from django_keyspace.exceptions import ConfigurationError, DamagedSnapshot, DiskFailed, ForeignStore
from django_keyspace.management.output.tables import counted
from django_keyspace.node.io.disk import DiskFile, HostDisk, HostFile
from django_keyspace.node.raft import Membership
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotReader, SnapshotWriter
from django_keyspace.store.files.file_ownership import give_to_owner

FORMAT: Final = 1
SUFFIX: Final = ".keyspace"
"""Ends the names of the files that ``--all`` writes and reads."""
_DESCRIPTION_BEGINS: Final = b"{"
"""No LMDB file begins with this byte."""


@dataclass(frozen=True, slots=True)
class Description:
    """Describes the content of a backup.

    Attributes:
        format: version of this description.
        release: of the package that made it.
        source: ``folder``, ``node`` or ``cluster``.
        made_at: when it was begun, as ISO 8601 in UTC.
        revision: number of the last write that it has; of a cluster, the index of the log.
        log_ms: the store's clock then, in milliseconds since the epoch.
        records: records in the numbered databases.
        records_by_database: the same by database.
        model_records_by_database: records of key-value models, by database.
        expiries: deadlines that hang on names of keys.
        used_bytes: bytes of the store's pages that held data.
        database: the database that the alias or URL named, if any. The backup holds all databases.
        aliases: the site's aliases that used the store, each with its database.
    """

    format: int = FORMAT
    release: str = ""
    source: str = ""
    made_at: str = ""
    revision: int = 0
    log_ms: int = 0
    records: int = 0
    records_by_database: list[int] = field(default_factory=list)
    model_records_by_database: list[int] = field(default_factory=list)
    expiries: int = 0
    used_bytes: int = 0
    database: int | None = None
    aliases: dict[str, int] = field(default_factory=dict)

    @property
    def used_databases(self) -> list[int]:
        """The numbers of the databases that hold anything."""
        counts = zip(self.records_by_database, self.model_records_by_database, strict=True)
        return [number for number, (records, models) in enumerate(counts) if records or models]

    @property
    def model_records(self) -> int:
        """Records of key-value models."""
        return sum(self.model_records_by_database)

    def to_bytes(self) -> bytes:
        """Return the description as it stands in the file."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_bytes(cls, data: bytes, name: str) -> Description:
        """Parse a description.

        Raises:
            ForeignStore: it is of a newer release.
            DamagedSnapshot: it makes no sense.
        """
        try:
            found: Any = json.loads(data)
            if found["format"] != FORMAT:
                raise ForeignStore(
                    f"{name} has format {found['format']!r:.20}, and this release supports {FORMAT}. Restore it with the release "
                    f"that made it ({found.get('release')!r:.40}), or a newer one."
                )
            known = {row.name for row in fields(cls)}
            return cls(**{key: value for key, value in found.items() if key in known})
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise DamagedSnapshot(f"The description in {name} cannot be read: {error!r:.100}.") from error


def content_of(description: Description) -> str:
    """Return the content of a backup as text for display."""
    parts = [counted(description.records, "record")]
    parts += [counted(description.model_records, "record for models")] if description.model_records else []
    parts += [counted(description.expiries, "expiry on keys")] if description.expiries else []
    return ", ".join(parts)


class _ReadingDisk(HostDisk):
    """A folder whose files need only be readable."""

    def open(self, name: str) -> DiskFile:
        path = self.path(name)
        try:
            return HostFile(path, open_file(path, os.O_RDONLY))
        except OSError as error:
            raise DiskFailed(f"{path} cannot be read: {error.strerror or error}.") from error


class BackupWriter:
    """Writes one backup. Until :meth:`finish` the name has what it had before.

    Arguments:
        path: the file.
        description: what it is of.
    Raises:
        ConfigurationError: there is a file of that name that is no backup, or no such folder.
        NoSpace, DiskFailed: here and in all methods; call :meth:`abort` then.
    """

    def __init__(self, path: str, description: Description) -> None:
        folder, self._name = os.path.split(os.path.realpath(path))  # a link stays, and its file is replaced
        self._disk = HostDisk(folder)
        head = Snapshot(description.revision, 0, Membership(), description.log_ms)
        self._writer = SnapshotWriter(self._disk, self._name, head)
        self._writer.write(description.to_bytes())

    def write(self, data: bytes) -> None:
        """Add a piece of the store."""
        self._writer.write(data)

    def finish(self) -> int:
        """Make it durable, read it back, and give it its name. Returns the size of the file in bytes."""
        temporary = self._writer.finish()
        give_to_owner(self._disk.path(temporary))
        self._disk.rename(temporary, self._name)
        self._disk.sync_folder()
        return os.path.getsize(self._disk.path(self._name))

    def abort(self) -> None:
        """Give it up, and leave nothing behind."""
        self._writer.abort()


def require_target(path: str) -> None:
    """Refuse a name at which a backup must not be written.

    Raises:
        ConfigurationError: it is a folder, lies in none, or is a file that is no backup.
    """
    folder = os.path.dirname(os.path.realpath(path))
    if not os.path.isdir(folder):
        raise ConfigurationError(f"The folder {folder} does not exist. Nothing was written. Create it first.")
    if os.path.isdir(path):
        raise ConfigurationError(f"{path} is a folder. Nothing was written. Name a file in it, or use --all.")
    if os.path.exists(path) and not os.path.isfile(path):
        raise ConfigurationError(
            f"{path} is a pipe or a device. Nothing was written. Name a regular file, so that the backup can be "
            "verified."
        )
    if os.path.exists(path) and os.path.getsize(path):
        try:
            with open_backup(path):
                pass
        except (DamagedSnapshot, DiskFailed, ForeignStore) as error:
            raise ConfigurationError(
                f"{path} exists and is not a backup. Nothing was written. Choose another name."
            ) from error


@contextmanager
def open_backup(path: str) -> Iterator[tuple[Description | None, Iterator[bytes]]]:
    """Read a backup: its description, None for a node's snapshot, and the pieces of the store.

    Raises:
        ConfigurationError: there is no such file.
        DamagedSnapshot: here or while it is read: it is no backup, not a whole one, or it was changed.
    """
    if not os.path.isfile(path):
        raise ConfigurationError(f"There is no file {path}.")
    folder, name = os.path.split(os.path.abspath(path))
    with SnapshotReader(_ReadingDisk(folder), name) as reader:
        pieces = iter(reader)
        first = next(pieces, b"")
        if first.startswith(_DESCRIPTION_BEGINS):
            yield Description.from_bytes(first, name), pieces
        else:
            yield None, _behind(first, pieces)


def _behind(first: bytes, rest: Iterator[bytes]) -> Iterator[bytes]:
    yield first
    yield from rest
