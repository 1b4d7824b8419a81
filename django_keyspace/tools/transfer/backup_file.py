"""A backup is one file in the format of a node's snapshot, with a description before the store's bytes.

The chunks, their chained digests and the end marker are those of ``node/state/snapshot_files.py``, so a truncated or
modified file is always detected. The header names no node, address or cluster. A snapshot from a node's folder can be
read like a backup, but has no description.
"""

import json
import os
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

from django_keyspace._platform import open_file
from django_keyspace._utils.permissions import require_permission
from django_keyspace.exceptions import ConfigurationError, DamagedSnapshot, DiskFailed, ForeignStore
from django_keyspace.node.io.disk import DiskFile, HostDisk, HostFile
from django_keyspace.node.raft import Membership
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotReader, SnapshotWriter
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.files.file_ownership import give_to_owner
from django_keyspace.store.repair.checksums import damaged_keys
from django_keyspace.store.repair.damaged_file import DamagedFile, kept_counts
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.transfer.compressed_files import is_compressed
from django_keyspace.tools.transfer.only_copy import NEW, OLD, has_far_less
from django_keyspace.tools.transfer.run_lock import run_lock

FORMAT: Final = 1
SUFFIX: Final = ".keyspace"
"""The suffix of the files that ``--all`` writes and reads."""
_DESCRIPTION_BEGINS: Final = b"{"
"""No LMDB file begins with this byte."""
_KEYS_NAMED: Final = 10


@dataclass(frozen=True, slots=True)
class Description:
    """Describes the content of a backup.

    Attributes:
        format: version of this description.
        release: the version of the package that made it.
        source: ``folder``, ``node`` or ``cluster``.
        made_at: when it was begun, as ISO 8601 in UTC.
        revision: number of the last write that it includes; for a cluster, the log index.
        log_ms: the store's clock then, in milliseconds since the epoch.
        records: records in the numbered databases.
        records_by_database: those records by database.
        model_records_by_database: records of key-value models, by database.
        expiries: the expiries that are set on keys themselves.
        used_bytes: bytes of the store's pages that held data.
        database: the database that the alias or URL named, if any. The backup holds all databases.
        aliases: the site's aliases that used the store, each with its database.
        store_id: the random name of the store, or of the cluster. Releases up to 0.18.0 leave it empty for a cluster.
        location_id: a digest of the location, which recognizes a store without aliases.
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
    store_id: str = ""
    location_id: str = ""

    @property
    def used_databases(self) -> list[int]:
        """The numbers of the databases that hold anything."""
        counts = zip(self.records_by_database, self.model_records_by_database, strict=True)
        return [number for number, (records, models) in enumerate(counts) if records or models]

    @property
    def model_records(self) -> int:
        """Records of key-value models."""
        return sum(self.model_records_by_database)

    def supplants(self, earlier: Description) -> bool:
        """Return whether this is a backup of a new store that has taken the place of the earlier backup's store.

        A store counts as new if it has another id, or a lower revision than the earlier backup.
        """
        has_same_alias_or_location = (
            bool(self.aliases.keys() & earlier.aliases.keys()) or self.location_id == earlier.location_id
        )
        has_other_id = bool(self.store_id and earlier.store_id) and self.store_id != earlier.store_id
        return has_same_alias_or_location and (has_other_id or self.revision < earlier.revision)

    def to_bytes(self) -> bytes:
        """Return the description as it is stored in the file."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_bytes(cls, data: bytes, name: str) -> Description:
        """Parse the JSON of a description, ignoring unknown fields. ``name`` is the backup's file, for errors.

        Raises:
            ForeignStore: it is from a newer release.
            DamagedSnapshot: it is malformed.
        """
        try:
            content: Any = json.loads(data)
            if content["format"] != FORMAT:
                raise ForeignStore(
                    f"{name} has format {content['format']!r:.20}, and this release supports {FORMAT}. Restore it "
                    f"with the release that made it ({content.get('release')!r:.40}), or a newer one."
                )
            field_names = {known_field.name for known_field in fields(cls)}
            return cls(**{key: value for key, value in content.items() if key in field_names})
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise DamagedSnapshot(f"The description in {name} cannot be read: {error!r:.100}.") from error


def content_of(description: Description) -> str:
    """Return the content of a backup as text for display."""
    parts = [counted(description.records, "record")]
    parts += [f"{counted(description.model_records, 'record')} for models"] if description.model_records else []
    parts += [f"{counted(description.expiries, 'expiry')} on keys"] if description.expiries else []
    return ", ".join(parts)


class _ReadOnlyDisk(HostDisk):
    """A folder whose files need only be readable."""

    def open(self, name: str) -> DiskFile:
        path = self.path(name)
        try:
            return HostFile(path, open_file(path, os.O_RDONLY))
        except OSError as error:
            raise DiskFailed(f"{path} cannot be read: {error.strerror or error}.") from error


class _StoreInBackup(DamagedFile):
    """Reads the store inside a backup without unpacking it. Verifies the chunks first.

    The store's bytes are spread over the chunks of the file, so each read is translated to offsets in the file.
    """

    def __init__(self, path: str, advance: Callable[[int], None]) -> None:
        self._store_offsets = [0]  # where each chunk begins in the store; the last item is the store's end
        self._file_offsets = []  # where each chunk begins in the file
        folder, name = os.path.split(os.path.abspath(path))
        with SnapshotReader(_ReadOnlyDisk(folder), name) as reader:
            for number, chunk in enumerate(reader):
                # The first chunk may be the description, which is not part of the store.
                if number or not chunk.startswith(_DESCRIPTION_BEGINS):
                    self._file_offsets.append(reader._offset - len(chunk))
                    self._store_offsets.append(self._store_offsets[-1] + len(chunk))
                    advance(len(chunk))
        super().__init__(path)

    def _length(self) -> int:
        return self._store_offsets[-1]

    def _read(self, position: int, size: int) -> bytes:
        """Return ``size`` bytes from a position in the store. They may span several chunks."""
        if position + size > self._length():
            return super()._read(os.fstat(self._file).st_size, size)  # fails as at the end of any file
        parts = []
        while size:
            chunk = bisect_right(self._store_offsets, position) - 1
            length = min(size, self._store_offsets[chunk + 1] - position)
            offset_in_chunk = position - self._store_offsets[chunk]
            parts.append(super()._read(self._file_offsets[chunk] + offset_in_chunk, length))
            position += length
            size -= length
        return b"".join(parts)


@dataclass(frozen=True, slots=True)
class Damage:
    """The records that were damaged before a store was copied.

    Attributes:
        sentence: names them.
        is_harmless: all are evictable, so the site can do without them.
    """

    sentence: str
    is_harmless: bool


def verify(path: str, advance: Callable[[int], None] = lambda size_bytes: None) -> Damage | None:
    """Check a backup's digests, and the checksums of all values and collections in it.

    Arguments:
        advance: called with the size of each chunk.
    Returns:
        The records that fail their checksums, or None if there are none.
    Raises:
        DamagedSnapshot: the file was changed.
        DamagedStore: the store's trees were damaged before it was copied.
    """
    with _StoreInBackup(path, advance) as file:
        damaged_records, is_harmless = damaged_keys(file)
    if not damaged_records:
        return None
    names = [
        f"{key!r:.100} in {'the models of ' if database >= MODELS_BASE else ''}database {database % MODELS_BASE}"
        for database, key in damaged_records[:_KEYS_NAMED]
    ]
    more = ", ..." if len(damaged_records) > _KEYS_NAMED else ""
    records = counted(len(damaged_records), "evictable record" if is_harmless else "record")
    return Damage(f"The store has damage in {records}: {', '.join(names)}{more}.", is_harmless)


def kept_records_in(path: str) -> int:
    """Return how many non-evictable records a backup holds, those of models included; 0 if it cannot be restored."""
    try:
        with _StoreInBackup(path, lambda size_bytes: None) as file:
            return kept_counts(dict(file.main_records())).total()
    except DamagedSnapshot:
        return 0


@dataclass(frozen=True, slots=True)
class Outcome:
    """Says where a finished backup is, and what became of the earlier one.

    Attributes:
        path: the new backup.
        damage: the damage in it.
        earlier: the earlier backup, if it was kept because it may be the only copy of another store's non-evictable records.
        has_far_fewer_records: whether the new backup has at most half as many such records. The earlier one then keeps
            its name.
    """

    path: str
    damage: Damage | None = None
    earlier: str | None = None
    has_far_fewer_records: bool = False


def _partial_name(name: str) -> str:
    """Return the prefix of a backup's temporary files. They get deleted, so it is one that no operator would use."""
    return f".{name}.partial"


def backup_lock(path: str) -> AbstractContextManager[None]:
    """Return a lock that keeps out other backups to the same file. They would share its temporary file."""
    folder, name = os.path.split(os.path.realpath(path))
    refusal = f"Another backup to {path} is running. Nothing was written. Wait for it, or choose another name."
    return run_lock(os.path.join(folder, f"{_partial_name(name)}.lock"), refusal)


class BackupWriter:
    """Writes one backup, while the caller holds :func:`backup_lock`. An existing file is not replaced until :meth:`finish`.

    Arguments:
        path: the file.
        description: the description of its content.
    Raises:
        ConfigurationError: a file of that name exists and is not a backup, or the folder does not exist.
        NoSpace, DiskFailed: from the constructor or any method; then call :meth:`abort`.
    """

    def __init__(self, path: str, description: Description) -> None:
        self._path = path
        self._description = description
        folder, self._name = os.path.split(os.path.realpath(path))  # keep a symbolic link, and replace its target
        self._disk = HostDisk(folder)
        head = Snapshot(description.revision, 0, Membership(), description.log_ms)
        self._writer = SnapshotWriter(self._disk, _partial_name(self._name), head)
        self._writer.write(description.to_bytes())

    def write(self, data: bytes) -> None:
        """Add a piece of the store."""
        self._writer.write(data)

    def finish(self) -> Outcome:
        """Sync the backup, :func:`verify` it, and give it its final name.

        It replaces the earlier backup of that name, unless that could lose non-evictable records:

        - If such records are damaged in the new backup, it gets the suffix ``.damaged``.
        - If the earlier backup has such records of a store that has since been replaced, both files are kept. A new
          backup with far fewer of them gets the suffix ``.new``. Otherwise, the earlier one gets the suffix ``.old``.

        Raises:
            ConfigurationError: the name with the suffix belongs to a file that is not a backup.
        """
        temporary_name = self._writer.finish()
        path = self._path
        name = self._name
        damage = verify(self._disk.path(temporary_name))
        earlier_description = description_in(path)
        # The earlier backup's non-evictable ("kept") records, if it is of a store that this backup's has supplanted.
        earlier_records_at_risk = (
            kept_records_in(self._disk.path(name))
            if earlier_description and self._description.supplants(earlier_description)
            else 0
        )
        earlier_path = None
        has_far_fewer_records = False
        # Damage is harmless if it affects only evictable records. In each branch, require_target() refuses a suffixed
        # name that belongs to some other file.
        if damage and not damage.is_harmless:
            name += ".damaged"
            require_target(path := self._disk.path(name))
        elif earlier_records_at_risk and has_far_less(
            kept_records_in(self._disk.path(temporary_name)), earlier_records_at_risk
        ):
            name = name + NEW
            earlier_path = path
            has_far_fewer_records = True
            require_target(path := self._disk.path(name))
        elif earlier_records_at_risk:
            require_target(earlier_path := self._disk.path(name + OLD))
            self._disk.rename(name, name + OLD)
        give_to_owner(self._disk.path(temporary_name))
        self._disk.rename(temporary_name, name)
        self._disk.sync_folder()
        return Outcome(path, damage, earlier_path, has_far_fewer_records)

    def abort(self) -> None:
        """Abandon the backup, and remove its temporary file."""
        self._writer.abort()


def require_target(path: str) -> None:
    """Refuse a path to which a backup must not be written.

    Raises:
        ConfigurationError: the path is a folder, its parent is missing or closed to this user, or it is no backup.
    """
    folder = os.path.dirname(os.path.realpath(path))
    require_permission(folder)
    if not os.path.isdir(folder):
        raise ConfigurationError(f"The folder {folder} does not exist. Nothing was written. Create it first.")
    if os.path.isdir(path):
        raise ConfigurationError(f"{path} is a folder. Nothing was written. Name a file in it, or use --all.")
    if os.path.exists(path) and not os.path.isfile(path):
        raise ConfigurationError(
            f"{path} is a pipe or a device. Nothing was written. Name a regular file, so that the backup can be "
            "verified."
        )
    # An existing file may be replaced only if it is empty, or an earlier backup.
    if os.path.exists(path) and os.path.getsize(path):
        try:
            with open_backup(path):
                pass
        except DiskFailed as error:
            raise ConfigurationError(
                f"{error} Nothing was written. Run the command as the user who owns that file, or choose another name."
            ) from error
        except (DamagedSnapshot, ForeignStore) as error:
            raise ConfigurationError(
                f"{path} exists and is not a backup. Nothing was written. Choose another name."
            ) from error


def description_in(path: str) -> Description | None:
    """Return the description of a backup; None if the file is missing, has none, or is no backup."""
    try:
        with open_backup(path) as (description, _):
            return description
    except ConfigurationError, DamagedSnapshot, DiskFailed, ForeignStore:
        return None


@contextmanager
def open_backup(path: str) -> Iterator[tuple[Description | None, Iterator[bytes]]]:
    """Return a backup's description (None for a node's snapshot), and the chunks of the store.

    Raises:
        ConfigurationError: there is no such file.
        DamagedSnapshot: now or while reading: the file is not a backup, is truncated, or was modified.
    """
    require_permission(path)
    if not os.path.isfile(path):
        raise ConfigurationError(f"There is no file {path}.")
    folder, name = os.path.split(os.path.abspath(path))
    try:
        reader = SnapshotReader(_ReadOnlyDisk(folder), name)
    except DamagedSnapshot as error:
        if is_compressed(path):
            raise DamagedSnapshot(f"{path} is compressed. Unpack it first.") from error
        raise
    with reader:
        chunks = iter(reader)
        first_chunk = next(chunks, b"")
        if first_chunk.startswith(_DESCRIPTION_BEGINS):
            yield Description.from_bytes(first_chunk, name), chunks
        else:
            yield None, _prepend(first_chunk, chunks)


def _prepend(first: bytes, rest: Iterator[bytes]) -> Iterator[bytes]:
    yield first
    yield from rest
