"""The LMDB environment of one store in one process: files, handles, meta record, sizes.

This module and the store classes follow LMDB's rules (docs/internals/store.md has reasons and measurements): never use
writemap; use a large sparse map that rarely grows; open only files that this package created; detect a truncated file
before mapping it; provide many reader slots, and clear stale ones when the store is opened.

The unnamed database of the environment holds the meta record (format, revision, log clock) and the count of records that
are not evictable, next to LMDB's own entries for the named ones: its page is written by every commit anyway.
"""

import contextlib
import logging
import os
import struct
import threading
import uuid
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Protocol

import lmdb

from django_keyspace._platform import (
    FILE_SPANS_MAP,
    LMDB_ENGINE,
    SYNC_ACCESS,
    free_disk_bytes,
    has_holes,
    open_file,
    pread,
    read_ahead,
    sync_data,
)
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import ForeignStore, NoSpace, StorageError
from django_keyspace.operations import MODELS_BASE, Limits
from django_keyspace.operations.results import StoreStatus
from django_keyspace.store import clock
from django_keyspace.store.concurrency.held_states import HeldStates
from django_keyspace.store.concurrency.reader_table import ReaderTable
from django_keyspace.store.concurrency.writer_semaphore import WriterSemaphore
from django_keyspace.store.environment.access_frequency import Usage
from django_keyspace.store.environment.checkpoints import STAMP, STAMP_KEY, Checkpoints
from django_keyspace.store.environment.recovery import MaskedTransaction, Recovery
from django_keyspace.store.environment.revision_history import RevisionHistory
from django_keyspace.store.errors import LostDescriptors, MissingDatabases, OutgrownFile, RetiredFile, is_disk_failure
from django_keyspace.store.files.checkpoint_file import read_checkpoint
from django_keyspace.store.files.closed_descriptors import (
    close_unless_reused,
    find_descriptors,
    identity_of,
    lowest_free,
    protect_reused_descriptors,
)
from django_keyspace.store.files.disk_space import create_with_room, fill_holes
from django_keyspace.store.files.file_ownership import give_to_owner, ignore_os_errors, occupy_standard_files
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, READERS_FILE, Folder, FolderState
from django_keyspace.store.files.page_check import ROOTS_BYTES, LmdbFile, preset_page_size
from django_keyspace.store.files.row_read_ahead import RowReadAhead
from django_keyspace.store.options import MAP_BYTES_LEAST, READERS_MAX, StoreOptions
from django_keyspace.store.records.key_walk import VisibleCounts
from django_keyspace.store.records.record import META_KEY as META_KEY
from django_keyspace.store.records.store_mark import MARK_KEY

logger = logging.getLogger("django_keyspace.store")

READERS_BYTES: Final = 64 * READERS_MAX + 128
"""The size of LMDB's reader table for that many readers. LMDB uses an existing file of this size unchanged."""
SOFT_LIMIT_SHARE: Final = 0.85
"""Deletes need fresh pages too. Below this share of the map, tests always found some."""
_FIRST_SPAN_BYTES: Final = 16 * 2**20
_SPARE_MAP_BYTES: Final = 16 * 2**20
"""Where address space is limited, a map exceeds its file by this much, or by a quarter if that is more."""
_MEMBER_MAP_BYTES_LEAST: Final = 256 * 2**20
_DESCRIPTORS: Final = 3
"""LMDB opens the reader table once and the data file twice."""
_CHECKS_MAX: Final = 100
"""How often a reader tries to get a consistent view of the file while other processes write."""
_READ_AHEAD_SHARE: Final = 16
"""Reading a whole file in order is quicker than reading one page in this many at random."""
_READ_AHEAD_STEP_BYTES: Final = 16 * 2**20
_ENGINE_OF_THE_FILE: Any = None  # lmdb documents None; its stub says int

_KEPT_KEYS: Final = (b"\0kept", b"\0kept-models")
"""The counts of non-evictable records: for the numbered databases, and for the model databases."""
_ANSWERS_KEY: Final = b"\0answers"
"""The total size of the saved results that have records of their own."""
_COUNT = struct.Struct("<Q")
_META = struct.Struct("<HHQQQ")
pack_meta = _META.pack
unpack_meta = _META.unpack
"""Fast path: the fields of :class:`Meta` as a plain tuple, since every write needs them."""
META_FORMAT: Final = 1
META_FORMAT_RECOVERING: Final = 2
"""The format while dropped records are still in the file: see ``recovery.py``."""
_PAGES_OF_DATABASE = struct.Struct("=8xQQQ").unpack_from
"""Branch, leaf and overflow pages in LMDB's record of a named database."""
META_CLEAN: Final = 1
"""Flag of the meta record: an unsynced write that no checkpoint covers must first mark the state file dirty."""
META_OVERLAY: Final = 2
"""Flag of the meta record: the expiry overlay may have entries. Without it, writes skip the overlay."""
_INDEXES: Final = (b"deadlines", b"overlay", b"sessions")
"""LMDB's names of the databases that are not numbered."""


META_RETIRED: Final = 4
"""Flag of the meta record: another data file has replaced this one.

Processes that have it open must reopen the store.
"""


GROWTH_LEAST: Final = 4 * 2**20
"""Free space up to this size is not worth compacting the file."""


def is_mostly_free(file_bytes: int, data_bytes: int) -> bool:
    """Return whether copying the data into another file would free enough of the disk to be worth it."""
    return file_bytes > data_bytes * 5 // 4 + GROWTH_LEAST


def _with_spare_room(size_bytes: int) -> int:
    """Return the size of a small map that has room for more than ``size_bytes``, in whole mebibytes."""
    wanted_bytes = size_bytes + max(size_bytes // 4, _SPARE_MAP_BYTES)
    return wanted_bytes - wanted_bytes % MAP_BYTES_LEAST


class RecordCache(Protocol):
    """The part of an alias's read cache that ``pieces.cached_whole`` uses."""

    def payload(self, address: tuple[object, bytes], record: bytes) -> Any:
        """Return what was offered for this record, or None."""

    def offer(self, address: tuple[object, bytes], record: bytes, payload: bytes) -> None:
        """Keep a payload if there is room."""


class Meta(NamedTuple):
    """The meta record.

    Attributes:
        format: version of the records' layout.
        flags: bits of :data:`META_CLEAN`, :data:`META_OVERLAY` and :data:`META_RETIRED`.
        revision: number of the last write transaction.
        log_ms: the log clock at that transaction.
        boot_ms: the host's monotonic clock at that moment.
    """

    format: int
    flags: int
    revision: int
    log_ms: int
    boot_ms: int


def _is_main_thread() -> bool:
    return threading.get_ident() == threading.main_thread().ident


def _has_database(txn: Any, name: bytes) -> bool:
    # LMDB 1.0 stores a name with its trailing zero byte, and 0.9 without.
    return txn.get(name + b"\0") is not None or txn.get(name) is not None


class Environment:
    """An open environment.

    Arguments:
        folder: the prepared folder, whose writer lock this process holds.
        options: how to open it.
        is_new: there is no data file yet.
        read_only: write nothing but this process's slots in the reader table.
    Raises:
        lmdb.Error: it cannot be opened. Errors that indicate damage are in ``errors.DAMAGE``.
        ForeignStore: the file is not a django-keyspace store.

    Attributes:
        databases: handles of the numbered databases and of their model databases, by number.
        deadlines: handle of the deadline index.
        overlay: handle of the expiry overlay.
        sessions: handle of the table of clients' sessions.
        limits: what arguments are checked against.
        begin: LMDB's ``begin``.
        begin_unchecked: the fast path of :meth:`begin_read`. After an error, the caller reads again with that method.
        recovery: hides the records that were dropped after a power cut.
        identities: those of the folder's files when they were opened.
        may_be_replaced: whether each read checks them; see :meth:`expect_replacement`.
        page_bytes: size of a page of the file.
        readers: LMDB's reader table.
        semaphore: LMDB's writer lock, where it has to be guarded.
        checkpoints: protects the last synced state.
        opening_meta: the meta record when the environment was opened.
        changes: the keys of the latest writes.
        read_cache: keeps the values in pieces that this process has joined.
        history: past revisions; only nodes add to it.
        usage: how often records are used.
        held_states: the read transactions that queries keep open between their reads.
        opened_ms: when it was opened, by the wall clock.
        outgrown_bytes: file size at which the file should be compacted; see ``repair/compaction.py``.
    """

    def __init__(self, folder: Folder, options: StoreOptions, is_new: bool, read_only: bool = False) -> None:
        self.folder = folder
        self.options = options
        self.opened_ms = clock.wall_ms()
        self._read_only = read_only
        self.limits: Limits = options.limits
        self._last_commit_at_failure: int | None = None  # id of the last commit when the disk last failed one
        self._has_small_map = False  # whether the address space had no room for map_bytes
        self.lmdb = self._open(is_new)
        # Until _hold_data_file() has run, there is no descriptor to close.
        self._held_file = -1
        self._held_identity: tuple[int, int] | None = None
        try:
            self._hold_data_file()
            self.readers = ReaderTable(folder.file(READERS_FILE))
        except BaseException:
            self._close_lmdb()
            raise
        self.begin: Any = self.lmdb.begin
        self.identity = folder.identity()
        self.identities = folder.identities()
        self.may_be_replaced = False
        self._sync_lock = threading.RLock()
        self._roots_offsets: tuple[int, int] | None = None
        self.checkpoints = Checkpoints(self)
        self.semaphore: WriterSemaphore | None = None
        try:
            if not read_only:
                self.semaphore = self.readers.open_semaphore(folder.path, options.lock_wait_ms / 1000)
            with self.guard_writes():
                self._open_databases(is_new)
            if not read_only:
                self._check_roots()
            self.lmdb.reader_check()
            with self.begin_checked() as txn:
                self.opening_meta = self.read_meta(txn)
                self.recovery = Recovery(self, txn)
        except lmdb.BadTxnError as error:
            self._close_files()
            if read_only:
                raise  # a lost race with the writer
            # This process holds the writer lock, so no race can explain the error.
            raise lmdb.CorruptedError(f"a page is of a later transaction than the file: {error}") from error
        except BaseException:
            self._close_files()
            raise
        self.begin_unchecked: Any = self.begin_read if self.recovery.is_pending else self.begin
        self.read_cache: RecordCache | None = None
        self._visible_counts = VisibleCounts()
        self.history = RevisionHistory(self.opening_meta.log_ms, self.opening_meta.revision)
        self.page_bytes = int(self.lmdb.stat()["psize"])
        self.usage = Usage(folder.path, options.max_bytes, makes_file=not read_only)
        self.held_states = HeldStates(
            self.begin_read, lambda txn: self.read_meta(txn).revision, self.file_size, options.max_bytes
        )
        self._size_checked_in = 0  # id of the last write transaction that checked the file's size
        self.outgrown_bytes = 2**63 if options.replicated else 2 * options.max_bytes + GROWTH_LEAST

    def _open(self, is_new: bool) -> lmdb.Environment:
        """Open LMDB's environment, and note the descriptors that it uses: see ``files/closed_descriptors.py``."""
        occupy_standard_files()
        self._prepare_readers_file()
        if is_new:
            preset_page_size(self.folder.file(DATA_FILE))
        # LMDB does not tell its descriptors, so they are searched from the first one that is free now.
        first_descriptor = lowest_free()
        try:
            environment = self._map_files(is_new)
            file_identities = {self.folder.identity(), self.folder.identity(READERS_FILE)}
            self._descriptors = find_descriptors(file_identities, _DESCRIPTORS, first_descriptor)
            return environment
        finally:
            # Files that a command of root has created must belong to the folder's owner, even after an error.
            for name in (DATA_FILE, READERS_FILE):
                give_to_owner(self.folder.file(name))

    def _hold_data_file(self) -> None:
        """Keep the data file's inode in use until py-lmdb has closed the environment. ``readers`` does so for the other file.

        py-lmdb forgets an inode only after closing its file. If that was deleted, another thread's new store could get the
        same inode in between, and be refused as "already open in this process".
        """
        self._held_file = open_file(self.folder.file(DATA_FILE), SYNC_ACCESS)
        self._held_identity = identity_of(self._held_file)

    def _open_databases(self, is_new: bool) -> None:
        if not is_new:
            self._check_length()
        self._main = self.lmdb.open_db(None)
        if is_new:
            self._make_databases()
        self._check_format()
        self.databases = {
            number: self.lmdb.open_db(name, create=False) for number, name in self._database_names().items()
        }
        self.deadlines, self.overlay, self.sessions = (self.lmdb.open_db(name, create=False) for name in _INDEXES)
        self.pages = self.deadlines  # the pages of collections sort behind the deadline index, in the same database

    @contextlib.contextmanager
    def guard_writes(self) -> Iterator[None]:
        """Surround write transactions that do not come from ``WriterLock.begin``: see ``concurrency/writer_semaphore.py``."""
        try:
            if self.semaphore is not None:
                self.semaphore.acquire()
            yield
        except lmdb.Error as error:
            self.note_failed_commit(error)
            raise
        finally:
            if self.semaphore is not None:
                self.semaphore.release()

    def _prepare_readers_file(self) -> None:
        """Allocate all blocks of LMDB's reader table, because it is written through a memory map.

        Raises:
            OSError: the disk has no room for it.
        """
        path = self.folder.file(READERS_FILE)
        try:
            file_status = os.stat(path)
        except FileNotFoundError:
            if not self._read_only:
                create_with_room(path, READERS_BYTES)
        else:
            if has_holes(file_status):
                fill_holes(path, file_status.st_size)

    def _map_files(self, is_new: bool) -> lmdb.Environment:
        """Open LMDB with the configured map, or with a small one if the address space has no room for that.

        Where the data file is as long as its map (``FILE_SPANS_MAP``), the map always starts small.
        """
        if FILE_SPANS_MAP:
            return self._map_with_size(self._initial_span_bytes(is_new), is_new)
        for map_bytes in self._large_map_sizes():
            with contextlib.suppress(lmdb.MemoryError):
                return self._map_with_size(map_bytes, is_new)
        self._has_small_map = True
        # The largest map that fits would leave nothing for other stores, or for the program itself.
        logger.warning("Address space is limited here: %s gets a small map, which grows.", self.folder.path)
        file_bytes = self.file_size() if os.path.exists(self.folder.file(DATA_FILE)) else 0
        try:
            return self._map_with_size(_with_spare_room(file_bytes), is_new)
        except lmdb.MemoryError:
            return self._map_with_size(file_bytes + MAP_BYTES_LEAST, is_new)  # enough to read, and to delete

    def _large_map_sizes(self) -> Iterator[int]:
        """Yield the sizes to try before falling back to a small map."""
        map_bytes = self.options.map_bytes
        yield map_bytes
        # A member has its process to itself, and its map cannot grow while it applies an entry in parts.
        while self.options.replicated and not self._read_only and map_bytes > _MEMBER_MAP_BYTES_LEAST:
            map_bytes //= 2
            logger.warning("Address space is limited here: %s is mapped with %d bytes.", self.folder.path, map_bytes)
            yield map_bytes

    def _map_with_size(self, map_bytes: int, is_new: bool) -> lmdb.Environment:
        """Call ``lmdb.open`` with this map size, and with the settings that every store has."""
        return lmdb.open(
            self.folder.path,
            map_size=map_bytes,
            # Each database has a second one for its models. The store's own tables fit into the rest.
            max_dbs=2 * self.options.databases + 16,
            max_readers=READERS_MAX,
            sync=self.options.durability == "commit",
            mode=0o600,
            readahead=False,
            readonly=self._read_only,
            create=False,  # on Windows, the binding cannot create a folder whose path is not ASCII
            lib_version=LMDB_ENGINE if is_new else _ENGINE_OF_THE_FILE,
        )

    def _initial_span_bytes(self, is_new: bool) -> int:
        """Return the map size on systems where the data file is as long as the map, which therefore starts small."""
        if is_new:
            return min(self.options.map_bytes, _FIRST_SPAN_BYTES)
        path = self.folder.file(DATA_FILE)
        if self._read_only:
            return os.path.getsize(path)
        with LmdbFile(path) as file:
            if META_KEY not in dict(file.main_records()):
                return os.path.getsize(path)  # another program's file, which must stay as it is
            file.check_length()  # before LMDB fills the missing pages with zeros
            wanted_bytes = max(_FIRST_SPAN_BYTES, 1 << (file.size_bytes * 3 // 2).bit_length())
        return max(min(self.options.map_bytes, wanted_bytes), os.path.getsize(path))

    def file_size(self) -> int:
        """Return the size of the data file in bytes, excluding padding that only fills the map."""
        if FILE_SPANS_MAP:
            return int(self.lmdb.info()["last_pgno"] + 1) * self.page_bytes
        return os.path.getsize(self.folder.file(DATA_FILE))

    def _check_length(self) -> None:
        """Extend a file that LMDB has left short.

        Reading a used page beyond the end of the file would kill the process.

        The writer lock keeps the file unchanged. A reader without it checks inside a transaction, which protects the
        pages of its snapshot.
        """
        path = self.folder.file(DATA_FILE)
        needed_bytes = (self.lmdb.info()["last_pgno"] + 1) * self.lmdb.stat()["psize"]
        if os.path.getsize(path) >= needed_bytes:
            return
        for _ in range(_CHECKS_MAX):
            if self._try_length_check(path):
                break
        if not self._read_only:
            with self.lmdb.begin(write=True):  # blocks other writers, so the file cannot grow meanwhile
                os.truncate(path, max(needed_bytes, os.path.getsize(path)))

    def _try_length_check(self, path: str) -> bool:
        """Check the length within a transaction. Returns False if another process has committed since that began."""
        with self.lmdb.begin() as txn, LmdbFile(path) as file:
            if file.transaction != txn.id():
                return False
            file.check_length()
            return True

    def _check_roots(self) -> None:
        """Read from each database, so that a damaged root page is detected at once."""
        with self.lmdb.begin() as txn:
            for handle in (self.deadlines, self.overlay, self.sessions, *self.databases.values()):
                txn.cursor(handle).first()

    def _make_databases(self) -> None:
        with self.lmdb.begin(write=True) as txn:
            for name in (*_INDEXES, *self._database_names().values()):
                self.lmdb.open_db(name, txn=txn)
            # A replicated store takes its clock from the log, so it is zero before the first entry.
            log_ms, boot_ms = (0, 0) if self.options.replicated else clock.restarted(0)
            self.write_meta(txn, Meta(META_FORMAT, META_CLEAN, 0, log_ms, boot_ms))
        self.sync()

    def _check_format(self) -> None:
        """Check that the file is a store that this release can read, and add the databases that it lacks.

        Raises:
            ForeignStore: it belongs to another program or a newer release, or lacks databases that a reader cannot add.
            MissingDatabases: it must be opened with ``commit`` to add them.
            lmdb.CorruptedError: it is empty.
        """
        with self.begin_checked() as txn:
            record = txn.get(META_KEY)
            names = [*_INDEXES, *self._database_names().values()]
            has_all_databases = all(_has_database(txn, name) for name in names)
        if record is None and not self.lmdb.stat()["entries"]:
            # The state file says that this is our store, so its creator was killed early, or the file was emptied.
            raise lmdb.CorruptedError("the file holds nothing")
        if record is None or len(record) != _META.size:
            raise ForeignStore(
                f"{self.folder.path} contains an LMDB database that django-keyspace did not create. It was not touched. Choose "
                "another LOCATION."
            )
        version = _META.unpack(record)[0]
        if version not in (META_FORMAT, META_FORMAT_RECOVERING):
            raise ForeignStore(
                f"The data of {self.folder.path} has format {version}; this release knows {META_FORMAT} and "
                f"{META_FORMAT_RECOVERING}. It was not touched. Use the release that made it."
            )
        if not has_all_databases and self._read_only:
            raise ForeignStore(
                f"{self.folder.path} has fewer than {self.options.databases} databases. It was not touched."
            )
        if not has_all_databases:  # the option databases was raised, or an older release made the store
            if self.options.durability != "commit":
                raise MissingDatabases("databases have to be added")
            self.checkpoints.catch_up()
            with self.lmdb.begin(write=True) as txn:
                for name in names:
                    self.lmdb.open_db(name, txn=txn)

    def _database_names(self) -> dict[int, bytes]:
        """LMDB's name of each database, by number."""
        numbers = range(self.options.databases)
        names = {number: b"database%d" % number for number in numbers}
        return names | {MODELS_BASE + number: b"models%d" % number for number in numbers}

    def expect_replacement(self) -> None:
        """Make each read check the files. The holder of the writer lock may replace them, believing that it is alone."""
        # One statement, so that reading threads see both changes or neither.
        self.may_be_replaced, self.begin_unchecked = True, self.begin_read

    def confirm_files(self) -> None:
        """End these checks if the files are current. The caller holds the writer lock, whose later holders see it."""
        self.may_be_replaced = self.folder.identities() != self.identities

    def begin_read(self) -> Any:
        """Begin a transaction for reading records."""
        if self.may_be_replaced and self.folder.identities() != self.identities:
            raise RetiredFile("the file was replaced")
        if not self.recovery.is_pending:
            return self.begin_checked()
        txn = None
        try:
            txn = self.begin_checked()
            return self.recovery.mask(txn)
        except BaseException:
            if txn is not None:
                txn.abort()
            raise

    def begin_checked(self) -> Any:
        """Begin a read transaction, retrying on errors that only look like damage.

        A reader that is delayed between choosing its snapshot and copying the snapshot's roots gets the roots of a
        later one. LMDB 1.0 refuses to mix them, but reports that as damage of the unnamed database.
        """
        for _ in range(_CHECKS_MAX):
            txn = None
            try:
                txn = self.begin()
                txn.get(META_KEY)
                return txn
            except BaseException as error:  # also one that a signal handler raises
                if txn is None:
                    raise
                is_race = isinstance(error, lmdb.CorruptedError | lmdb.BadTxnError)
                # Without a later commit, there was no race, and the damage is real.
                is_race = is_race and txn.id() < self.lmdb.info()["last_txnid"]
                txn.abort()
                if not is_race:
                    raise
        raise lmdb.BadTxnError("writers kept overtaking this reader")

    def retire(self) -> None:
        """Tell all processes that have this file open that it was replaced."""
        with self.guard_writes(), self.lmdb.begin(write=True) as txn:
            meta = self.read_meta(txn)
            self.write_meta(txn, meta._replace(flags=meta.flags | META_RETIRED))

    def read_roots(self, transaction: int) -> bytes:
        """Return the content of the meta page that a commit has written: see :meth:`LmdbFile.read_roots`. Raises OSError."""
        if self._roots_offsets is None:
            with LmdbFile(self.folder.file(DATA_FILE)) as file:
                self._roots_offsets = file.roots_offset(0), file.roots_offset(1)
        return pread(self._held_file, ROOTS_BYTES, self._roots_offsets[transaction % 2])

    def sync_turn(self) -> contextlib.AbstractContextManager[object]:
        """Return the lock that keeps the syncs of one descriptor from overlapping.

        Linux reports a failed write once to each descriptor, so one of two overlapping syncs would miss it. A site's main
        thread must hold no lock, since a signal handler may wait there for other threads. So it has LMDB's descriptor to itself,
        and the other threads take turns with a second one. A node's handlers interrupt nothing, so all its threads take turns.
        """
        if self.options.is_single_node or not _is_main_thread():
            return self._sync_lock
        return contextlib.nullcontext()

    def sync(self) -> None:
        """Sync all commits to disk.

        A failure is recorded in the folder, because a later success would prove nothing.
        """
        self.check_descriptors()
        with self.sync_turn():
            try:
                if self._read_only:  # LMDB refuses to sync these
                    with LmdbFile(self.folder.file(DATA_FILE)) as file:
                        file.sync()
                elif self.options.is_single_node or _is_main_thread():
                    self.lmdb.sync(True)
                else:
                    self._sync_held_file()
            except lmdb.Error:
                # Before any call, where the handler of a signal that came during the sync could raise.
                self.folder.has_unrecorded_failed_sync = True
                self.folder.note_failed_sync()
                raise

    def _sync_held_file(self) -> None:
        try:
            sync_data(self._held_file)
        except OSError as error:
            reraise_interrupt(error)
            raise lmdb.Error(f"fdatasync: {error.strerror}") from error

    def note_failed_commit(self, error: lmdb.Error) -> None:
        """Remember a commit that the disk has failed, for :meth:`are_syncs_failing`. The caller holds the writer lock.

        With ``commit``, it is also a failed sync, since each commit syncs what processes with another setting have written.
        A failure may drop those pages, and a retry writes only its own again.
        """
        folder = self.folder
        if self._read_only or not is_disk_failure(error, folder.path):
            return
        self._last_commit_at_failure = self.lmdb.info()["last_txnid"]
        if self.options.durability != "commit" or folder.has_failed_sync() or folder.refresh().clean:
            return
        folder.note_failed_sync()
        with contextlib.suppress(StorageError):  # marking the store clean tries again
            folder.write_anew()

    def are_syncs_failing(self) -> bool:
        """Return whether the store refuses writes because its disk fails.

        A failed commit counts until another one succeeds. A failed sync or checkpoint counts only on a single node,
        whose upkeep retries it every second.
        """
        last_commit: int = self.lmdb.info()["last_txnid"]
        are_commits_failing = last_commit == self._last_commit_at_failure
        are_checkpoints_failing = self.options.is_single_node and self.folder.are_syncs_failing()
        return are_commits_failing or are_checkpoints_failing

    def check_descriptors(self) -> None:
        """Raise LostDescriptors if LMDB would write to another file."""
        if self.readers.is_lost():
            raise LostDescriptors("the program has closed the store's descriptors")

    def close(self) -> None:
        """Close it. No transaction of this process may be running."""
        self.usage.close()
        self._close_files()

    def _close_files(self) -> None:
        self.readers.release_slot()
        if self.semaphore is not None:
            self.semaphore.close()
        with protect_reused_descriptors(self._descriptors | self.readers.descriptors):
            self._close_lmdb()
            self.readers.close()
        self._descriptors = self.readers.descriptors = {}

    def _close_lmdb(self) -> None:
        self.lmdb.close()
        held_file, self._held_file = self._held_file, -1
        close_unless_reused(held_file, self._held_identity)

    # ------------------------------------------------------------------------------------- inside a transaction

    def read_meta(self, txn: Any) -> Meta:
        """The meta record."""
        return Meta(*_META.unpack(txn.get(META_KEY)))

    def write_meta(self, txn: Any, meta: Meta) -> None:
        """Replace the meta record."""
        txn.put(META_KEY, _META.pack(*meta))

    def child_transaction(self, parent: Any) -> Any:
        """Begin a nested write transaction, for ``atomic``."""
        if isinstance(parent, MaskedTransaction):
            return MaskedTransaction(self.child_transaction(parent.raw), self.recovery)
        return self.lmdb.begin(write=True, parent=parent)

    def kept_records(self, txn: Any, database: int) -> int:
        """Return how many records of a database are not evictable, before the running transaction's changes."""
        group, index = divmod(database, MODELS_BASE)
        counts = txn.get(_KEPT_KEYS[group])
        if counts is None or len(counts) < 8 * (index + 1):
            return 0
        return int(struct.unpack_from("<Q", counts, 8 * index)[0])

    def _model_records(self, txn: Any, database: int) -> int:
        """Return how many records the models in a database have. The store's mark lies among them, and does not count."""
        count = self.kept_records(txn, database)
        has_mark = count > 0 and txn.get(MARK_KEY, db=self.databases[database]) is not None
        return count - 1 if has_mark else count

    def change_kept_records(self, txn: Any, changes: dict[int, int]) -> bool:
        """Add to the counts of records that are not evictable. Returns True if the store has any now.

        The counts are two records of eight bytes for each database: one for the numbered databases, and one for those of models.

        Arguments:
            changes: the difference, by database number. The numbers of model databases begin at ``MODELS_BASE``.
        """
        has_any = False
        for group, key in enumerate(_KEPT_KEYS):
            packed_counts = txn.get(key) or b""
            # Another process may use more databases than this one, so preserve their counts.
            database_count = max(len(packed_counts) // 8, self.options.databases)
            counts = list(struct.unpack(f"<{database_count}Q", packed_counts.ljust(8 * database_count, b"\0")))
            group_changes = [
                (database % MODELS_BASE, difference)
                for database, difference in changes.items()
                if database // MODELS_BASE == group
            ]
            for index, change in group_changes:
                counts[index] = max(counts[index] + change, 0)
            if group_changes:
                txn.put(key, struct.pack(f"<{database_count}Q", *counts))
            has_any = has_any or any(counts)
        return has_any

    def answers_bytes(self, txn: Any) -> int:
        """Return the total size of the saved results that have records of their own."""
        stored = txn.get(_ANSWERS_KEY)
        return int(_COUNT.unpack(stored)[0]) if stored is not None else 0

    def change_answers_bytes(self, txn: Any, change: int) -> None:
        """Add to :meth:`answers_bytes`."""
        txn.put(_ANSWERS_KEY, _COUNT.pack(max(self.answers_bytes(txn) + change, 0)))

    def used_bytes(self, txn: Any, has_written: bool = True) -> int:
        """Return the size of the pages that hold data now. The file's size shows only the peak.

        Arguments:
            txn: the transaction.
            has_written: False if it has written nothing yet, which is quicker to measure.
        Raises:
            OutgrownFile: the file should be compacted. Checked on the first call in each write transaction.
        """
        used_bytes = self.data_bytes(txn) if has_written else self._data_bytes_at_last_commit(txn)
        info = self.lmdb.info()
        file_bytes = (info["last_pgno"] + 1) * self.page_bytes
        # Only a write transaction has an id beyond that of the last commit.
        if txn.id() > info["last_txnid"] and txn.id() != self._size_checked_in:
            self._size_checked_in = txn.id()
            # After max_bytes was lowered, wait until the data fits. Otherwise it would be copied again and again.
            data_fits = used_bytes <= self.options.max_bytes * 9 // 8
            if data_fits and file_bytes > self.outgrown_bytes and is_mostly_free(file_bytes, used_bytes):
                raise OutgrownFile("the file has outgrown its data")
        return used_bytes

    def read_ahead(self, size_bytes: int) -> None:
        """Prepare for a pass over this many bytes of pages. In a cold file, each page would be a disk read of its own."""
        for _ in self.read_ahead_in_steps(size_bytes):
            pass

    def read_ahead_in_steps(self, size_bytes: int) -> Iterator[None]:
        """Like :meth:`read_ahead`, but yield after each part of the file. Needs no transaction."""
        with ignore_os_errors():
            path = self.folder.file(DATA_FILE)
            if size_bytes * _READ_AHEAD_SHARE >= (file_bytes := os.path.getsize(path)):
                for offset in range(0, file_bytes, _READ_AHEAD_STEP_BYTES):
                    with open(path, "rb", buffering=0) as file:
                        read_ahead(file.fileno(), offset, min(_READ_AHEAD_STEP_BYTES, file_bytes - offset))
                    yield

    def read_ahead_drop(self, txn: Any, database: int) -> None:
        """Prepare for dropping a database's table. If it has any large value, LMDB reads all its leaves to find those."""
        if txn.stat(self.databases[database])["overflow_pages"]:
            with (
                ignore_os_errors(),
                contextlib.suppress(lmdb.CorruptedError),
                RowReadAhead(self.folder.file(DATA_FILE)) as file,
            ):
                file.request_tree(self._database_names()[database])

    def is_mostly_free(self) -> bool:
        """Return whether a copy of the data would take much less room than the file does."""
        return is_mostly_free(self.file_size(), self.committed_bytes())

    def committed_bytes(self) -> int:
        """Bytes of the pages that hold data as of the last commit."""
        with self.begin_checked() as txn:
            return self.data_bytes(txn)

    def data_bytes(self, txn: Any) -> int:
        """Like :meth:`used_bytes`, but never raises ``OutgrownFile``."""
        pages = 0
        for handle in (self._main, self.deadlines, self.overlay, self.sessions, *self.databases.values()):
            stat = txn.stat(handle)
            pages += stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        return pages * self.page_bytes

    def table_bytes(self, txn: Any, table: Any) -> int:
        """Return the size of a table's pages."""
        stat = txn.stat(table)
        pages: int = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        return pages * self.page_bytes

    def _data_bytes_at_last_commit(self, txn: Any) -> int:
        """Like :meth:`data_bytes`, but from the page counts that the last commit saved in the unnamed database."""
        stat = txn.stat(self._main)
        pages: int = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        for name, record in txn.cursor(self._main):
            if name[0]:  # this package's own records begin with a zero byte
                pages += sum(_PAGES_OF_DATABASE(record))
        return pages * self.page_bytes

    def footprint(self, size_bytes: int) -> int:
        """Estimate the page space that a record and its key take, in bytes."""
        page_bytes = self.page_bytes
        header_bytes = 16
        if size_bytes > page_bytes // 2 - 24:  # LMDB gives it pages of its own
            return -(-(size_bytes + header_bytes) // page_bytes) * page_bytes
        # A page, divided by the number of such records that fit into it.
        return page_bytes // ((page_bytes - header_bytes) // (size_bytes + 10))

    def figures(self, txn: Any, now_ms: int, live_bytes: int) -> StoreStatus:
        """Return the result of the operation ``status``.

        ``records`` counts the records that a listing would show. ``kept`` records are those that are not evictable.
        ``live_bytes`` is what ``leftover_size.live_bytes`` has measured.
        """
        meta = self.read_meta(txn)
        info = self.lmdb.info()
        row_counts = {number: int(txn.stat(handle)["entries"]) for number, handle in self.databases.items()}
        database_numbers = range(self.options.databases)
        # Records that a recovery has dropped count until they are deleted, so the mask would only slow the count down.
        unmasked_txn = txn.raw if isinstance(txn, MaskedTransaction) else txn
        record_counts: list[int] = []
        for number in database_numbers:
            visible_count = 0
            if row_counts[number]:
                cursor = unmasked_txn.cursor(db=self.databases[number])
                visible_count = self._visible_counts.count(cursor, number, row_counts[number], now_ms)
            record_counts.append(visible_count)
        return {
            "path": self.folder.path,
            "durability": self.options.durability,
            "revision": meta.revision,
            "log_time_ms": max(meta.log_ms, now_ms),
            "records": sum(record_counts),
            "records_by_database": record_counts,
            "kept_records_by_database": [self.kept_records(txn, number) for number in database_numbers],
            "model_records_by_database": [
                self._model_records(txn, MODELS_BASE + number) for number in database_numbers
            ],
            "expiries": int(txn.stat(self.overlay)["entries"]) // 2,  # each key has two entries
            "used_bytes": live_bytes,
            "max_bytes": self.options.max_bytes,
            "file_bytes": self.file_size(),
            "map_bytes": info["map_size"],
            "readers": info["num_readers"],
            **self.usage.figures(),
        }

    # ------------------------------------------------------------------------------------- outside of transactions

    def grown_map_bytes(self) -> int:
        """The size that a full map should grow to.

        Raises:
            NoSpace: the map is already large enough for the soft limit, or the disk is full. A replicated store must
                apply every log entry, so only the disk limits it.
        """
        map_bytes = self.lmdb.info()["map_size"]
        # Besides its data, the map must have room for two values of the largest size.
        is_large_enough = map_bytes * SOFT_LIMIT_SHARE >= self.options.max_bytes + 2 * self.options.value_bytes_max
        if map_bytes < self.options.map_bytes:  # it has started small
            is_large_enough = False
        if is_large_enough and not self.options.replicated:
            raise NoSpace(
                f"The store {self.folder.path} has filled its map of {map_bytes:,} bytes. Nothing was written. Delete records, "
                "or raise max_bytes."
            )
        free_bytes = free_disk_bytes(self.folder.path)
        if free_bytes < MAP_BYTES_LEAST:
            raise NoSpace(
                f"The disk of {self.folder.path} has {free_bytes:,} bytes left. Nothing was written. Make room there."
            )
        if FILE_SPANS_MAP:  # another process may have a larger map, and its file cannot be cut
            return max(map_bytes * 2, os.path.getsize(self.folder.file(DATA_FILE)))
        if self._has_small_map:
            return _with_spare_room(map_bytes)
        return map_bytes * 2

    def followed_map_bytes(self) -> int:
        """The size that the map needs after another process has written beyond it; 0 for that process's size."""
        if not self._has_small_map:
            return 0
        # The other process may have no limit, and a map that does not fit here.
        return _with_spare_room((self.lmdb.info()["last_pgno"] + 1) * self.page_bytes)


def count_databases(main_records: dict[bytes, bytes]) -> int:
    """Return how many numbered databases a store has, given the records of its unnamed database."""
    return sum(name.startswith(b"database") for name in main_records)


def uptime_of_last_write(folder: Folder) -> int:
    """Return the host's uptime at a store's last known write, in milliseconds, or 0 if its files do not tell.

    The files are only read. Raises OSError if they cannot be opened.
    """
    meta = b""
    with contextlib.suppress(lmdb.Error), LmdbFile(folder.file(DATA_FILE)) as file:
        meta = dict(file.main_records()).get(META_KEY, b"")
    if len(meta) != _META.size and folder.state.clean is None:  # a power cut may have torn the last commit
        checkpoint = read_checkpoint(folder.file(CHECKPOINT_FILE))
        meta = b"" if checkpoint is None else checkpoint.meta
    if len(meta) != _META.size:
        return 0
    return Meta(*unpack_meta(meta)).boot_ms


def state_of_data(folder: Folder) -> FolderState | None:
    """Reconstruct a folder's state file from its data file. Return None if that is not one of our stores.

    The file is only read, and the boot in which it was written is unknown. Raises OSError if it cannot be opened.
    """
    try:
        with LmdbFile(folder.file(DATA_FILE)) as file:
            records = dict(file.main_records())
    except lmdb.Error:
        return None
    meta = records.get(META_KEY, b"")
    if len(meta) != _META.size:
        return None
    keeps_records = any(any(records.get(key, b"")) for key in _KEPT_KEYS)
    # A stamp from the last commit means that a checkpoint covered that commit, so it may not have been synced.
    is_stamped = STAMP_KEY in records and STAMP.unpack(records[STAMP_KEY])[0] == file.transaction
    is_clean = bool(unpack_meta(meta)[1] & META_CLEAN) and not is_stamped
    return FolderState(store_id=uuid.uuid4().hex, clean=is_clean, keeps_records=keeps_records)
