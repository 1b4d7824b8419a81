"""Snapshots in a folder that all nodes share, for example on a file server.

The leader copies its newest snapshot there. That lets a single node prune the log, and a new node start while no other runs.
The files are those of ``state/snapshot_files.py``, in a subfolder named after the cluster's id.

Several nodes may believe that they lead, and any may crash. So each writes its own temporary file, and renames it once synced.
Losing the folder must not stop a node, so its errors are never :class:`DiskFailed`.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import DamagedSnapshot, DiskFailed, NoSpace, StorageError
from django_keyspace.node.etcd.keys import INDEX_DIGITS
from django_keyspace.node.io.disk import Disk
from django_keyspace.node.state.snapshot_files import (
    FILE_NAME,
    KEPT,
    Snapshot,
    SnapshotReader,
    SnapshotStore,
    write_snapshot,
)

logger = logging.getLogger("django_keyspace.node")


class SharedSnapshots:
    """One cluster's snapshots in a shared folder. The methods block, so call them in a worker thread.

    Arguments:
        disk: the shared folder.
        cluster: the cluster's id.
        node: this node's unique name.
    """

    def __init__(self, disk: Disk, cluster: str, node: str) -> None:
        self._disk = disk
        self._folder = cluster
        self._node = node
        self._log = RateLimitedLog(logger)

    def put(self, snapshots: SnapshotStore, is_over: Callable[[], bool]) -> int:
        """Copy a node's newest snapshot to the folder, unless the folder has one that is as recent.

        Arguments:
            snapshots: the node's own snapshots.
            is_over: returns True to abort the copy.
        Returns:
            The last entry of the newest snapshot in the folder; 0 if there is none.
        Raises:
            StorageError: it was not copied.
        """
        own_snapshot = snapshots.latest
        with _shared_disk_errors():
            indexes = [_index_of(name) for name in self._list_snapshots()]
            newest_shared_index = indexes[-1] if indexes else 0
            if own_snapshot is None or own_snapshot.last_index <= newest_shared_index:
                return newest_shared_index
            self._disk.make_folder(self._folder)
            path = self._path(own_snapshot.file_name)
            with snapshots.reader(own_snapshot) as reader:
                try:
                    # With the node's name in it, the temporary file cannot collide with that of another node.
                    temporary_path = write_snapshot(
                        self._disk,
                        f"{path}.{self._node}",
                        own_snapshot,
                        _read_until_stopped(is_over, reader),
                        snapshots.cancelled,
                    )
                except NoSpace:
                    self._remove_old_files(1)  # keep only the newest, which may make room for the next attempt
                    raise
            self._disk.rename(temporary_path, path)
            self._disk.sync_folder(self._folder)
            self._remove_old_files(KEPT)
        return own_snapshot.last_index

    def fetch(self, snapshots: SnapshotStore, index: int) -> Snapshot | None:
        """Copy the newest intact snapshot from the folder to a node. Damaged ones are logged and skipped.

        Arguments:
            snapshots: the node's own snapshots.
            index: the node's last index; only later snapshots are considered.
        Returns:
            The node's new local snapshot; None if there is none.
        Raises:
            StorageError: the folder cannot be used, or the node has no room.
            DiskFailed: the node's own disk failed.
        """
        with _shared_disk_errors():
            names = [name for name in self._list_snapshots() if _index_of(name) > index]
        for name in reversed(names):
            try:
                with _shared_disk_errors():
                    reader = SnapshotReader(self._disk, self._path(name))
                with reader:
                    snapshot = reader.snapshot
                    if snapshot.file_name != name or snapshot.cluster != self._folder:
                        raise DamagedSnapshot(
                            f"The snapshot {name} has a header that does not match its name or cluster."
                        )
                    # Only the reading is guarded by _shared_disk_errors(), since this writes to the node's own disk.
                    snapshots.build(snapshot, _read_shared_pieces(reader))
                return snapshot
            except DamagedSnapshot as error:
                self._log.log(logging.WARNING, (name,), f"Skipping a damaged snapshot: {error}")
        return None

    def _list_snapshots(self) -> list[str]:
        """Return the names of the complete snapshots, oldest first."""
        return [name for name in self._disk.list(self._folder) if FILE_NAME.fullmatch(name)]

    def _remove_old_files(self, count: int) -> None:
        """Remove all but the newest ``count`` snapshots, and abandoned temporary files."""
        snapshot_names = self._list_snapshots()
        names_to_keep = snapshot_names[-count:]
        newest_name = snapshot_names[-1] if snapshot_names else ""
        for name in self._disk.list(self._folder):
            # A temporary file's name begins with its snapshot's. One that sorts after the newest may still be in use.
            is_older = FILE_NAME.match(name) and name < newest_name
            if is_older and name not in names_to_keep:
                self._disk.remove(self._path(name))

    def _path(self, name: str) -> str:
        return f"{self._folder}/{name}"


def _index_of(name: str) -> int:
    return int(name[:INDEX_DIGITS])


def _read_until_stopped(is_over: Callable[[], bool], reader: SnapshotReader) -> Iterator[bytes]:
    for piece in reader:
        if is_over():
            raise StorageError("The node stopped before its snapshot was copied.")
        yield piece


def _read_shared_pieces(reader: SnapshotReader) -> Iterator[bytes]:
    """Yield the pieces of a snapshot in the shared folder."""
    with _shared_disk_errors():
        yield from reader


@contextlib.contextmanager
def _shared_disk_errors() -> Iterator[None]:
    """Downgrade :class:`DiskFailed`, because the failing disk is not the node's own."""
    try:
        yield
    except DiskFailed as error:
        raise StorageError(str(error)) from error
