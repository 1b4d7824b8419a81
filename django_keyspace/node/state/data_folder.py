"""A node's data folder: its identity, and the lock that keeps a second process out.

===============  ====================================================================================================
``node.json``    the node's identity: see ``identity.py``
``node.lock``    locked (flock) by the process that serves the folder; holds its pid, node id, address and reservation
``node.sock``    the Unix socket of the running node
``node.fresh``   the store's staleness, for local replicas: see ``node/log/staleness_publisher.py``
``store/``       a standalone node's store, unless the folder itself is a store (a site's, or a restored backup)
``store-N/``     the store of a node of a cluster: see ``node/state/generations.py``
``journal/``     its log                                 ``snapshots/``  its snapshots
``mark.json``    with ``tail``: cache writes that the journal may lack, see ``mark.py``
===============  ====================================================================================================
"""

import contextlib
import json
import logging
import os
from pathlib import Path
from typing import Any, Final

from django_keyspace._platform import LOCK_EXCLUSIVE, flock
from django_keyspace.exceptions import ConfigurationError, ForeignStore, NoSpace, StorageError
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.state.identity import IDENTITY_FILE, Identity, read_identity, write_identity
from django_keyspace.protocol.addresses import SOCKET_FILE
from django_keyspace.store.files.file_ownership import create_file, make_folders
from django_keyspace.store.files.folder import STATE_FILE, Folder
from django_keyspace.store.files.node_folder import (
    NODE_LOCK_FILE,
    NODE_STORE_FOLDER,
    RESERVED_STORE,
    is_node_folder,
    served_here,
)
from django_keyspace.store.files.unfinished_restore import has_unfinished_restore

logger = logging.getLogger("django_keyspace.node")

LOCK_FILE: Final = NODE_LOCK_FILE
STORE_FOLDER: Final = NODE_STORE_FOLDER
MEMBER_FILES: Final = ("journal", "snapshots", "generation.json")


class DataFolder:
    """A node's folder, held by this process from construction until :meth:`release`.

    Arguments:
        path: the folder; created, with mode 0700, if it does not exist.
        node_id: the node that the folder must belong to.
    Raises:
        ConfigurationError: another process serves it, or it belongs to another node.
        ForeignStore: its identity file is not ours, or of a newer release, or a restore to it has not finished.
        StorageError: it cannot be created or written.

    Attributes:
        path: the folder.
        disk: its files.
        identity: the node's identity.
    """

    def __init__(self, path: str, node_id: str) -> None:
        self.path = Path(path).absolute()
        self.node_id = node_id
        self.disk = HostDisk(str(self.path))
        self._holder: dict[str, Any] = {}
        # Before any file is created, because the next restore would take it for a node's, and refuse the folder.
        if has_unfinished_restore(str(self.path)):
            raise ForeignStore(
                f"The restore to {self.path} has not finished. Run keyspace_restore again if it was interrupted."
            )
        try:
            make_folders(str(self.path))
            descriptor = create_file(str(self.path / LOCK_FILE), os.O_RDWR | os.O_CREAT | os.O_APPEND)
            # Unbuffered, because a buffer that a full disk has refused would raise again when the file is closed.
            self._lock_file = open(descriptor, "a+b", buffering=0)  # noqa: SIM115 - held until release
        except OSError as error:
            raise StorageError(f"The data folder {self.path} cannot be used: {error.strerror or error}.") from error
        try:
            if not _lock(self._lock_file.fileno()):
                raise ConfigurationError(self._in_use_message())
            self._write_holder({"pid": os.getpid(), "node": node_id, "address": None})
            self.identity = self._check_identity()
        except BaseException:
            self._lock_file.close()
            raise

    @property
    def store_path(self) -> str:
        """The path of a standalone node's store: the folder itself, if it was created as a store."""
        return str(self.path if self._is_store else self.path / STORE_FOLDER)

    @property
    def socket_path(self) -> str:
        """The path of the Unix socket."""
        return str(self.path / SOCKET_FILE)

    @property
    def has_own_store(self) -> bool:
        """Whether the folder holds a standalone node's data."""
        return self._is_store or self.disk.exists(STORE_FOLDER)

    @property
    def _is_store(self) -> bool:
        """Whether the folder itself is a store, such as a site's or a restored backup."""
        return self.disk.exists(STATE_FILE) and not self.disk.exists(STORE_FOLDER)

    def become(self, identity: Identity) -> None:
        """Save the node's new identity durably. Raises :class:`NoSpace` or :class:`DiskFailed`."""
        if identity != self.identity:
            write_identity(self.disk, identity)
            self.identity = identity

    def announce(self, address: str) -> None:
        """Write the address on which the node listens into the lock file."""
        self._write_holder(self._holder | {"address": address})

    @property
    def has_reserved_store(self) -> bool:
        """Whether only this process writes to the standalone store, as read leases require."""
        return self._holder.get(RESERVED_STORE) is not None

    def reserve_store(self) -> None:
        """Keep other processes from opening the standalone store, unless a site has it open already.

        This process must not have opened it yet.
        """
        served_here.add(os.path.realpath(self.path))
        self._write_holder(self._holder | {RESERVED_STORE: os.path.relpath(self.store_path, self.path)})
        # In a subfolder, the other process can only be a local replica of the node's last run, or a command.
        if self._is_store and Folder(self.store_path).is_in_use():
            logger.warning("Another process has %s open, so this node grants no read leases.", self.store_path)
            self.free_store()

    def free_store(self) -> None:
        """End the reservation of the standalone store."""
        self._write_holder(self._holder | {RESERVED_STORE: None})
        served_here.discard(os.path.realpath(self.path))

    def release(self) -> None:
        """Release the folder's lock."""
        self._write_holder({})
        self._lock_file.close()

    def _write_holder(self, holder: dict[str, Any]) -> None:
        """Replace the content of the lock file, which tells other processes who serves the folder."""
        self._holder = holder
        text = json.dumps(holder).encode() + b"\n"
        try:
            self._lock_file.truncate(0)
            self._lock_file.write(text)
        except OSError as error:
            # On a full disk the node still has to start, to serve reads and deletes. The lock does not depend on it.
            logger.warning("%s cannot be written: %s", self.path / LOCK_FILE, error)

    def _in_use_message(self) -> str:
        holder: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):
            self._lock_file.seek(0)
            holder = json.loads(self._lock_file.read())
        who = f"node {holder['node']} (process {holder['pid']})" if holder.get("pid") else "another process"
        where = f" at {holder['address']}" if holder.get("address") else ""
        return f"The data folder {self.path} is in use by {who}{where}. Stop that node first, or use another folder."

    def _check_identity(self) -> Identity:
        """Return the identity in ``node.json``, which must be this node's. In a new folder, create that file."""
        try:
            identity = read_identity(self.disk)
        except ForeignStore as error:
            raise ForeignStore(f"In {self.path}: {error}") from error
        if identity is None:
            # A member's files without that file mean that it was lost, and not that the folder is new.
            member_files = [name for name in MEMBER_FILES if self.disk.exists(name)]
            if member_files:
                raise ForeignStore(
                    f"{self.path} has {' and '.join(member_files)} but no {IDENTITY_FILE}, so the node's identity is unknown. "
                    "Restore the file, or move the folder away and rejoin with --join."
                )
            identity = Identity(self.node_id)
            try:
                write_identity(self.disk, identity)
            except NoSpace as error:
                raise StorageError(str(error)) from error
        if identity.node != self.node_id:
            raise ConfigurationError(
                f"The data folder {self.path} belongs to node {identity.node!r:.80}, not to {self.node_id!r}. "
                "Start it with that id, or use another folder."
            )
        return identity


def has_records_elsewhere(path: str) -> bool:
    """Return whether a folder belongs to a node that does not serve the store at the folder's top level."""
    has_subfolders = any(os.path.exists(os.path.join(path, name)) for name in (STORE_FOLDER, *MEMBER_FILES))
    return has_subfolders and is_node_folder(path)


def running_address(path: str) -> str | None:
    """Return the TCP address of the node that serves a data folder now, or None if no node does."""
    with contextlib.suppress(OSError, ValueError), open(os.path.join(path, LOCK_FILE), "rb") as file:
        # A node that was killed leaves its address behind, and another node may listen there now.
        address: str | None = json.loads(file.read()).get("address")
        return address if address and not _lock(file.fileno()) else None
    return None


def _lock(descriptor: int) -> bool:
    """Lock the file without waiting. Returns False if another process holds the lock."""
    try:
        flock(descriptor, LOCK_EXCLUSIVE)
    except OSError:
        return False
    return True
