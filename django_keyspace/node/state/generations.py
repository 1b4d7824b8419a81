"""The store folders of a node: which one is current, and how another replaces it.

===================  ================================================================================================
``store-N``          the store of generation N: a folder as ``store/`` makes and opens it
``generation.json``  the current N; replaced atomically
===================  ================================================================================================

A store is never replaced in place, because other processes may be reading it. The new store is built in its own folder, from
a snapshot or empty, and is durable before ``generation.json`` names it. Then the old one is marked *retired* and removed. A
process that still has it open keeps reading the old state until it sees the mark.

A node's store is not synced at each commit, so after a power cut it may look sound and be wrong.
:meth:`Generations.is_trustworthy` checks that it was closed cleanly or that the machine has stayed up. Otherwise a new
generation is built from the last snapshot and the journal.
"""

import json
import logging
import re
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import asdict
from functools import partial
from typing import Final

from django_keyspace.exceptions import DamagedSnapshot, DiskFailed, ForeignStore, NoSpace
from django_keyspace.node.io.disk import NEW_SUFFIX, Disk, read_file, replace_file
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore
from django_keyspace.store.environment.environment import READERS_BYTES
from django_keyspace.store.files.folder import (
    DATA_FILE,
    FAILED_SYNC_FILE,
    LOCK_FILE,
    READERS_FILE,
    STATE_FILE,
    FolderState,
)

logger = logging.getLogger("django_keyspace.node")

POINTER_FILE: Final = "generation.json"
FORMAT: Final = 1
_FOLDER = re.compile(r"store-(\d+)(?:\.new)?")


class Generations:
    """The store folders on a node's disk.

    Arguments:
        disk: the node's disk.
        retire: marks the store in the named folder as retired. It may skip a store that cannot be opened, since no process
            can be using that one.

    Attributes:
        number: the current generation; 0 if there is none yet.
    """

    def __init__(self, disk: Disk, retire: Callable[[str], None]) -> None:
        self._disk = disk
        self._retire = retire
        self.number = self._read_pointer()
        self._remove_others()

    @property
    def folder(self) -> str:
        """The folder of the current store."""
        return self.folder_of(self.number)

    @staticmethod
    def folder_of(number: int) -> str:
        """The folder of a generation."""
        return f"store-{number}"

    def is_trustworthy(self, boot_id: str) -> bool:
        """Return whether the current store holds everything that was written to it.

        Arguments:
            boot_id: the id of the machine's current boot.
        """
        return bool(self.number) and is_trustworthy(self._disk, self.folder, boot_id)

    def begin(self) -> None:
        """Start a generation with an empty folder, for a new node or one that has its whole log and no snapshot."""
        self._make_current(self._make_next_folder())

    def install(self, snapshots: SnapshotStore, snapshot: Snapshot, boot_id: str) -> None:
        """Build a store from a snapshot, and make it the current one.

        The caller must have closed the old store, or close it when ``retire`` is called. If the disk is full, nothing changes
        and no partial files remain.

        Arguments:
            snapshots: the node's snapshots.
            snapshot: the snapshot to install.
            boot_id: the id of the machine's current boot.
        Raises:
            DamagedSnapshot: the snapshot is corrupt.
            NoSpace, DiskFailed: a write failed.
        """
        self.build(partial(snapshots.reader, snapshot), snapshot.cluster or "node", boot_id)

    def build(
        self,
        source: Callable[[], AbstractContextManager[Iterable[bytes]]],
        name: str,
        boot_id: str,
        change: Callable[[str], None] = lambda folder: None,
    ) -> None:
        """Build a store from the bytes of a data file, and make it the current one. After an error, nothing has changed.

        Arguments:
            source: opens the bytes.
            name: the first part of the store's id.
            boot_id: the id of the machine's current boot.
            change: may write to the store in the named folder before it becomes current. It must sync and close it.
        """
        number = self._make_next_folder()
        folder = self.folder_of(number) + NEW_SUFFIX
        try:
            file = self._disk.create(f"{folder}/{DATA_FILE}")
            try:
                offset = 0
                with source() as reader:
                    for piece in reader:
                        file.write_at(offset, piece)
                        offset += len(piece)
                file.sync()
            finally:
                file.close()
            # Opening the store must need no more space: LMDB writes its reader table through a memory map, and a write to an
            # unallocated page on a full disk kills the process.
            self._disk.create(f"{folder}/{READERS_FILE}", READERS_BYTES).close()
            self._disk.create(f"{folder}/{LOCK_FILE}").close()
            # The store starts as unclean. The copied data may record that it has unsynced writes already, and later
            # writes would then not mark the state file as unclean.
            state = FolderState(
                store_id=f"{name}-{number}", boot_id=boot_id, clean=False, keeps_records=True, made=True
            )
            replace_file(self._disk, f"{folder}/{STATE_FILE}", json.dumps(asdict(state)).encode() + b"\n")
            change(folder)
        except BaseException:
            self._disk.remove(folder)
            raise
        self._make_current(number)

    def _make_next_folder(self) -> int:
        """Create an empty folder for the next generation, under a temporary name. Returns the generation's number."""
        number = self.number + 1
        folder = self.folder_of(number) + NEW_SUFFIX
        self._disk.remove(folder)
        self._disk.make_folder(folder)
        return number

    def _make_current(self, number: int) -> None:
        """Make a finished generation the current one, and remove the others.

        Its folder must still have the temporary name. The folder is durable under its final name before the pointer
        file names it, so a crash leaves either generation complete.
        """
        folder = self.folder_of(number)
        pointer = json.dumps({"format": FORMAT, "generation": number}).encode() + b"\n"
        try:
            self._disk.sync_folder(folder + NEW_SUFFIX)
            self._disk.rename(folder + NEW_SUFFIX, folder)
            self._disk.sync_folder()
            replace_file(self._disk, POINTER_FILE, pointer)
        except NoSpace:  # the old generation stays current, and the next attempt reuses the names
            self._disk.remove(folder + NEW_SUFFIX)
            self._disk.remove(folder)
            raise
        self.number = number  # the new generation is now current, even after a crash
        try:
            self._remove_others()
        except NoSpace as error:
            # NoSpace would tell the caller that nothing has changed.
            raise DiskFailed(
                f"{folder} is now the current store, but the previous one could not be removed: {error}"
            ) from error

    def _remove_others(self) -> None:
        """Retire and remove the folders of other generations, and unfinished ones."""
        for name in self._disk.list():
            match = _FOLDER.fullmatch(name)
            if match is None or name == self.folder:
                continue
            # Only an earlier generation can have been current, and so have readers.
            if int(match[1]) < self.number:
                self._retire(name)
            self._disk.remove(name)

    def _read_pointer(self) -> int:
        """Return the current generation from the pointer file, or 0 if there is no such file yet.

        Also removes an unfinished replacement of that file. Raises :class:`ForeignStore` if the file is unreadable, or
        has another format.
        """
        self._disk.remove(POINTER_FILE + NEW_SUFFIX)
        if not self._disk.exists(POINTER_FILE):
            return 0
        try:
            pointer = json.loads(read_file(self._disk, POINTER_FILE))
            if pointer["format"] == FORMAT:
                return int(pointer["generation"])
        except (ValueError, TypeError, KeyError) as error:
            raise ForeignStore(
                f"{POINTER_FILE} of the node's folder cannot be read: {error}. It was not touched."
            ) from error
        raise ForeignStore(
            f"{POINTER_FILE} in the node's folder has format {pointer['format']!r:.40}, but this release supports "
            f"{FORMAT}. It was not touched. Use the release that wrote it, or a newer one."
        )


def is_trustworthy(disk: Disk, folder: str, boot_id: str) -> bool:
    """Return whether a store has all its writes: it was closed cleanly, or the machine has not rebooted since.

    Arguments:
        disk: the node's disk.
        folder: the store's folder there.
        boot_id: the id of the machine's current boot.
    """
    name = f"{folder}/{STATE_FILE}"
    if not disk.exists(name):
        return False
    try:
        state = json.loads(read_file(disk, name))
        is_clean = state["clean"] and not disk.exists(f"{folder}/{FAILED_SYNC_FILE}")
        # Within one boot, unsynced writes are still in the system's cache. An empty id means that the boot is unknown.
        has_all_writes = is_clean or (boot_id and state["boot_id"] == boot_id)
        if not has_all_writes:
            return False
        return bool(state["made"])  # False while the data file is being created
    except ValueError, TypeError, KeyError:
        return False


def snapshot_to_start_from(snapshots: SnapshotStore, first_index: int, remedy: str) -> Snapshot | None:
    """Return a snapshot from which the journal can continue.

    Arguments:
        snapshots: the node's snapshots; damaged ones are set aside.
        first_index: the journal's first index.
        remedy: the command that lets the node join again, for the message.
    Returns:
        The newest intact snapshot, or None if the journal is complete from index 1.
    Raises:
        DamagedSnapshot: there is none, and the journal alone is not enough.
    """
    snapshot = snapshots.newest_sound()
    last_index = snapshot.last_index if snapshot is not None else 0
    if last_index + 1 < first_index:
        raise DamagedSnapshot(
            f"The store cannot be rebuilt: the journal begins at entry {first_index}, and no valid snapshot covers the "
            f"earlier entries. Nothing was changed. To let the node join again as a fresh learner: {remedy}"
        )
    return snapshot
