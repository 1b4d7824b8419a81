"""Tells processes of the same host where the node's store is and how fresh it is, so that they can read it.

These *local readers* get the store's location over the Unix socket (the request ``node_store``). They get its freshness
from a small file, whose single *record* the node rewrites at intervals: see ``store/files/staleness_record.py``. That
file is written on its own thread, so that a hanging disk does not block the node.

A store's *generation* changes when the store is replaced. If a Unix group may read the store, each new generation has
to be *shared* with that group, by changing the permissions of its files.
"""

import contextlib
import logging
import os
import secrets
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from django_keyspace import _platform
from django_keyspace._platform.features import require_local_reads
from django_keyspace.exceptions import ConfigurationError, KeyspaceError, StorageError
from django_keyspace.node.io.interfaces import Handle, Scheduler
from django_keyspace.node.log.commit_log import UNKNOWN_AGE_MS
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.protocol.addresses import SOCKET_FILE
from django_keyspace.store import clock
from django_keyspace.store.files.file_ownership import create_file
from django_keyspace.store.files.folder import DATA_FILE, READERS_FILE, boot_id
from django_keyspace.store.files.staleness_record import (
    ENDED,
    FRESHNESS_FILE,
    LIFE_BYTES,
    READABLE,
    REFRESH_MS,
    Freshness,
)

logger = logging.getLogger("django_keyspace.node")

INTERVAL_MS_MIN: Final = 20
INTERVAL_MS_MAX: Final = 200
ALONE_INTERVAL_MS: Final = 100
UNREAD_INTERVAL_MS: Final = 500
"""The interval until a process has asked where the store is. Each write wakes a thread, and most nodes have no local reader."""
FORGET_MS: Final = 3 * REFRESH_MS
"""Within this time, local readers notice that the node has restarted."""


class FreshnessFile:
    """The freshness file in a node's folder, recreated each time the node starts.

    Arguments:
        folder: the node's data folder.

    Attributes:
        life: identifies this run of the node.
    """

    def __init__(self, folder: Path) -> None:
        self.life = secrets.token_bytes(LIFE_BYTES)
        self.path = str(folder / FRESHNESS_FILE)
        self._descriptor: int | None = None

    def write(self, record: Freshness) -> None:
        """Overwrite the file's record. The first call creates the file, and keeps it open. Raises OSError."""
        data = record.pack()
        if self._descriptor is not None:
            _platform.pwrite(self._descriptor, data, 0)
            return
        # Never overwrite an earlier run's file: readers that have it mapped must see it go stale.
        temporary_path = f"{self.path}.new"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary_path)
        descriptor = create_file(temporary_path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            _platform.pwrite(descriptor, data, 0)
            os.replace(temporary_path, self.path)
        except BaseException:
            os.close(descriptor)
            raise
        self._descriptor = descriptor

    @property
    def is_open(self) -> bool:
        """Return whether the file on disk belongs to this run."""
        return self._descriptor is not None

    def close(self) -> None:
        """Close the file, leaving its last record in place."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def group_id(name: str | None) -> int | None:
    """Return the gid of a Unix group, if one is named. Raises :class:`ConfigurationError` if it does not exist."""
    if name is None:
        return None
    require_local_reads()
    try:
        return _platform.group_id(name)
    except KeyError:
        raise ConfigurationError(
            f"There is no group {name!r:.80} on this host. Create it and add the users of the node and the site, or leave "
            "out --replica-group."
        ) from None


def share(folder: Path, store: Path, group: int) -> None:
    """Let a group read a node's store. Uses only paths, since LMDB's files must not be opened. Raises OSError.

    Arguments:
        folder: the node's data folder; the group may traverse it, but not list it.
        store: the store's folder in it.
        group: the gid.
    """
    for path, mode in (
        (folder, 0o710),
        (folder / FRESHNESS_FILE, 0o640),
        (store, 0o710),
        (store / DATA_FILE, 0o640),
        (store / READERS_FILE, 0o660),  # readers write their slots there
        (folder / SOCKET_FILE, 0o660),
    ):
        _platform.change_owner(os.path.realpath(path), -1, group)
        os.chmod(path, mode)


class StorePosition(NamedTuple):
    """The generation, applied index, log time and age of a store.

    Attributes:
        generation: the number of the current store folder.
        applied: the last entry that was applied.
        log_ms: the log clock.
        age_ms: an upper bound on the store's staleness; None if it is unknown.
    """

    generation: int
    applied: int
    log_ms: int
    age_ms: int | None


class StalenessPublisher:
    """Publishes the store's position to local replicas.

    Arguments:
        folder: the node's data folder.
        position: returns the store's position, or None while the store must not be read. Called on the loop's thread.
        scheduler: the node's scheduler.
        interval_ms: how often to write while there may be a reader.
        describe_store: returns the rest of the reply to ``node_store``, such as the generation and the store's folder.
        group: the gid of a group that may read the store as well.
        boot_ms: the host's monotonic clock.
    """

    def __init__(
        self,
        folder: Path,
        position: Callable[[], StorePosition | None],
        scheduler: Scheduler,
        interval_ms: int,
        describe_store: Callable[[], dict[str, Any]],
        group: int | None = None,
        boot_ms: Callable[[], int] = clock.boot_ms,
    ) -> None:
        self._folder = folder
        self._read_position = position
        self._scheduler = scheduler
        self._interval_ms = min(max(interval_ms, INTERVAL_MS_MIN), INTERVAL_MS_MAX)
        self._describe_store = describe_store
        self._group = group
        self._may_have_readers = group is not None  # its members cannot ask before a write has shared the socket
        self._shared_generation = -1  # the generation that the group may read
        self._boot_ms = boot_ms
        self._file = FreshnessFile(folder)
        self._is_writing = False
        self._is_stopped = False
        self._timer: Handle | None = None
        self._last_error_text = ""

    def answer(self) -> dict[str, Any]:
        """Return the reply to the request ``node_store``, which every reader sends before it opens the store."""
        # Without readers, records are written rarely. The first reader gets a fresh one now, and the short interval.
        if not self._may_have_readers:
            self._may_have_readers = True
            # There is no timer before the first start(), which will then use the short interval by itself.
            if self._timer is not None:
                self._timer.cancel()
                self.start()
        return {
            "folder": str(self._folder),
            "boot_id": boot_id(),
            "boot_ms": self._boot_ms(),
            "life": self._file.life,
            "process": os.getpid(),
            "process_space": _platform.process_space(),
            **self._describe_store(),
        }

    def begin(self) -> bool:
        """Write the first record, on the calling thread.

        Returns:
            Whether an earlier run had left a file. If so, the node must wait :data:`FORGET_MS` before it changes anything, so
            that no reader still relies on that run's record.
        Raises:
            StorageError: that file can be neither replaced nor removed.
        """
        had_earlier_file = os.path.exists(self._file.path)
        try:
            record = self._current_record()
            self._write(record, self._store_to_share(record))
        except OSError as error:
            self._on_written(error)
            # An earlier run's file may still be in place, and readers must not go on trusting it.
            if not self._file.is_open:
                self._remove_earlier_file()
        return had_earlier_file

    def _remove_earlier_file(self) -> None:
        """Remove an earlier run's file, which local readers notice."""
        try:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._file.path)
        except OSError as error:
            raise StorageError(
                f"{self._file.path} can be neither replaced nor removed ({error.strerror}), so local replicas could read "
                "stale data. Fix the folder's permissions and restart the node."
            ) from error

    def start(self) -> None:
        """Write a record now, and then at every interval."""
        if self._is_stopped:
            return
        record = self._current_record()
        # The first reader must not find a store unreadable long after it has caught up.
        is_urgent = self._may_have_readers or not record.flags & READABLE
        self._timer = self._scheduler.call_later(self._interval_ms if is_urgent else UNREAD_INTERVAL_MS, self.start)
        if not self._is_writing:  # otherwise the disk hangs, and readers see the record go stale
            self._is_writing = True
            self._scheduler.in_thread(
                "freshness", partial(self._write, record, self._store_to_share(record)), self._on_written
            )

    def _store_to_share(self, record: Freshness) -> str | None:
        """Return the store's folder if the group cannot read it yet, otherwise None. Describing the store is slow."""
        is_new = self._group is not None and record.generation not in (0, self._shared_generation)
        return str(self._describe_store()["store"]) if is_new else None

    def _write(self, record: Freshness, store: str | None) -> None:
        """Write a record. If ``store`` names a folder, also share that store with the group."""
        self._file.write(record)
        if self._group is not None and store is not None:
            with contextlib.suppress(FileNotFoundError):  # the socket may not exist yet, or the store is being replaced
                share(self._folder, Path(store), self._group)
                self._shared_generation = record.generation

    def stop(self) -> None:
        """Publish that the node has stopped. Call it before the scheduler's threads end."""
        if self._is_stopped:
            return
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        record = self._unreadable_record(ENDED, self._boot_ms())

        def write_and_close() -> None:
            try:
                self._file.write(record)
            finally:
                self._file.close()

        self._scheduler.in_thread("freshness", write_and_close, self._on_written)

    def _current_record(self) -> Freshness:
        """Return a record of the store's position now, or one that forbids local reads."""
        boot_ms = self._boot_ms()  # read first, so that the position is at least this fresh
        position = self._read_position()
        if position is None:
            # No flags: the store is not READABLE, but the node has not ENDED either.
            return self._unreadable_record(0, boot_ms)
        age_ms = UNKNOWN_AGE_MS if position.age_ms is None else position.age_ms
        return Freshness(
            READABLE,
            os.getpid(),
            position.generation,
            position.applied,
            position.log_ms,
            age_ms,
            boot_ms,
            self._file.life,
        )

    def _unreadable_record(self, flags: int, boot_ms: int) -> Freshness:
        return Freshness(flags, os.getpid(), 0, 0, 0, UNKNOWN_AGE_MS, boot_ms, self._file.life)

    def _on_written(self, result: Exception | None) -> None:
        """Allow the next write, and log a failure unless the previous write failed in the same way."""
        self._is_writing = False
        error_text = str(result) if isinstance(result, Exception) else ""
        if error_text and error_text != self._last_error_text:
            logger.warning("%s cannot be written, so local reads are disabled: %s", self._file.path, error_text)
        self._last_error_text = error_text


class LoneStore(Protocol):
    """The interface of a standalone node's store."""

    def file_number(self) -> int:
        """Return a number that identifies its data file."""

    def log_time_ms(self) -> int:
        """The log clock now."""


def standalone_publisher(
    config: NodeConfig, folder: Path, path: str, store: LoneStore, scheduler: Scheduler
) -> StalenessPublisher:
    """Return the publisher of a standalone node. Its store has every acknowledged write, so local reads are safe.

    Arguments:
        config: the node's configuration.
        folder: its data folder.
        path: the store's folder in it.
        store: the store.
        scheduler: the loop and its threads.
    Raises:
        ConfigurationError: the group of ``--replica-group`` does not exist.
    """
    options = config.store_options()

    def read_position() -> StorePosition | None:
        try:
            # Without a log, there is no applied index. The age is 0, because this store is never stale.
            return StorePosition(store.file_number(), 0, store.log_time_ms(), 0)
        except KeyspaceError:
            return None

    def describe_store() -> dict[str, Any]:
        return {
            "alone": True,
            "node": config.node_id,
            "cluster": "",
            "store": path,
            "generation": store.file_number(),
            "databases": options.databases,
            "value_bytes_max": options.value_bytes_max,
            "addresses": (),
        }

    return StalenessPublisher(
        folder, read_position, scheduler, ALONE_INTERVAL_MS, describe_store, group_id(config.replica_group)
    )
