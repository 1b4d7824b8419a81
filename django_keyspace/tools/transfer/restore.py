"""Turns a backup into a new store, or into the first member of a new cluster.

In all functions, ``path`` is the backup file, ``data`` is the new folder, and ``advance`` is called with the size of
each chunk. Each model's sequence skips ``skip_ids`` automatic ids, which may have been handed out after the backup.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from typing import Any, Final

from django_keyspace._platform.features import require_cluster_members
from django_keyspace._utils.volumes import LOST_AND_FOUND
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.exceptions import ConfigurationError, DamagedStore
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.journal import Batch, Journal
from django_keyspace.node.raft import HardState, SnapshotMeta, make_membership
from django_keyspace.node.state.identity import Identity, member_info, new_cluster_id, write_identity
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store, forget_store
from django_keyspace.store.clock import revision_floor
from django_keyspace.store.files.file_ownership import give_to_owner
from django_keyspace.store.files.folder import DATA_FILE, LOCK_FILE, STATE_FILE, Folder, FolderState, new_store_id
from django_keyspace.store.files.unfinished_restore import STAGING_FOLDER
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.tools.targets import Target, open_folder
from django_keyspace.tools.transfer.backup import FolderSource
from django_keyspace.tools.transfer.backup_file import Description, open_backup, verify
from django_keyspace.tools.transfer.object_copy import SEQUENCE
from django_keyspace.tools.transfer.record_pages import Advance, Database
from django_keyspace.tools.transfer.restore_target import require_empty, restore_target
from django_keyspace.tools.transfer.scratch import needing_room, scratch_folder
from django_keyspace.tools.transfer.store_marks import mark_restored

_TERM: Final = 1
_BOOT_OF_BACKUP: Final = "restored"
"""Differs from every boot id, so that the store does not compare this host's uptime with that of the backup's host."""
SKIP_IDS_DEFAULT: Final = 1_000_000
"""A backup does not know the ids that were handed out after it, so each model's sequence skips this many."""


def describe(path: str, advance: Advance) -> tuple[Description | None, list[str]]:
    """Verify a backup, and return its description and warnings.

    A node's snapshot has None as its description. There is a warning if evictable records are damaged.

    Raises:
        KeyspaceError: the file is damaged or not a backup, or the store had damage beyond evictable records.
    """
    with open_backup(path) as (description, _):
        try:
            damage = verify(path, advance)
            if damage and not damage.is_harmless:
                raise DamagedStore(damage.sentence)
        except DamagedStore as error:
            raise DamagedStore(
                f"{path} is a copy of a damaged store. {error} Prefer another backup: this one restores only the rest."
            ) from error
    return description, [damage.sentence] if damage else []


def restore_folder(path: str, data: str, advance: Advance, skip_ids: int = 0) -> dict[str, Any]:
    """Create a store from a backup, for use as a site's ``LOCATION`` or a single node's ``--data``.

    Arguments:
        path: the backup.
        data: the folder; it must not exist, or be empty.
        advance: called with the size of each chunk.
    Returns:
        The statistics of the new store.
    Raises:
        KeyspaceError: the folder is not empty, the backup is damaged, or the disk is full. No store was made.
    """
    require_empty(data)
    with open_backup(path) as (description, chunks):
        return create_store(data, chunks, description.log_ms if description else 0, advance, skip_ids)


def create_store(
    data: str, chunks: Iterable[bytes], log_ms: int, advance: Advance, skip_ids: int = 0
) -> dict[str, Any]:
    """Create a store in an empty folder from the chunks of a copy, and return its statistics.

    The store is prepared in a staging subfolder, and then moved up. ``log_ms`` is its clock at the time of the copy.
    """
    with restore_target(data) as disk:
        # With a state file and no data, the folder refuses to open, so a site cannot start an empty store there.
        _save_new_state(disk.root, log_ms)
        staging = _save_new_state(disk.path(STAGING_FOLDER), log_ms)
        _write_file(HostDisk(staging.path), DATA_FILE, chunks, advance)
        status = _prepare_for_use(staging, skip_ids)
        # The data file comes last, because it completes the restore.
        for name in (STATE_FILE, DATA_FILE):
            disk.rename(f"{STAGING_FOLDER}/{name}", name)
            disk.sync_folder()
    _give_all_to_owner(disk.root)
    return status


def _save_new_state(path: str, log_ms: int) -> Folder:
    """Write the state file of a restored store. With that file and no data, a folder refuses to open."""
    folder = Folder(path)
    folder.state = FolderState(
        store_id=new_store_id(),
        boot_id=_BOOT_OF_BACKUP,
        keeps_records=True,
        revision_floor=revision_floor(log_ms),
    )
    folder.save()
    return folder


def _prepare_for_use(folder: Folder, skip_ids: int) -> dict[str, Any]:
    """Skip the ids and invalidate the tags that may have been used after the backup. Returns the store's statistics.

    It also notes in the folder's state whether the store has non-evictable records or models.
    """
    store = open_folder(folder.path)
    try:
        engine = EmbeddedEngine(store)
        for number in range(store.options.databases):
            # Without the records of their tags, all tagged values are invalid.
            store.write("prune", number, RESERVED_PREFIX)
            for key, _ in Database(engine.execute, MODELS_BASE + number).rows(SEQUENCE):
                # The last three arguments are the default, the expiry and the flags, which only a missing key
                # would need.
                store.write("incr", MODELS_BASE + number, key, skip_ids, None, None, 0)
        restored = Target(folder.path, engine)
        mark_restored(restored)
        status = restored.status()
    finally:
        forget_store(store)
    folder.refresh().keeps_records = any(status["kept_records_by_database"]) or any(status["model_records_by_database"])
    folder.save()
    return status


def _give_all_to_owner(data: str) -> None:
    """Give the files that root has created to the owner of the folder."""
    for folder, folders, files in os.walk(data):
        folders[:] = [name for name in folders if name != LOST_AND_FOUND]
        for name in (*folders, *files):
            give_to_owner(os.path.join(folder, name))


def _write_file(disk: HostDisk, name: str, chunks: Iterable[bytes], advance: Advance) -> None:
    file = disk.create(name)
    try:
        offset = 0
        for chunk in chunks:
            file.write_at(offset, chunk)
            offset += len(chunk)
            advance(len(chunk))
        file.sync()
    finally:
        file.close()


def restore_member(path: str, data: str, node: str, address: str, advance: Advance, skip_ids: int = 0) -> Identity:
    """Make the data folder of a new cluster's first member, and return its identity.

    The folder gets the backup as a Raft snapshot in which this node is the only member, and a journal that starts after
    it. Other nodes join it with empty folders.

    Arguments:
        node: the member's name.
        address: where it will be reached.
    Raises:
        KeyspaceError: the folder is not empty, the backup is damaged, or the disk is full.
    """
    require_cluster_members()
    require_empty(data)
    with open_backup(path) as (description, _):
        if description is None:
            raise ConfigurationError(
                f"{path} is a node's snapshot, not a backup. Run keyspace_recover on that node's data folder."
            )
    identity = Identity(node).with_incarnation()
    members = make_membership([identity.member_id], info={identity.member_id: member_info(node, address)})
    # begun() records that the member's log exists, as it will by the time the identity is written.
    identity = identity.in_cluster(new_cluster_id(), members).begun()
    with restore_target(data) as disk:
        # Until the journal exists, this state file keeps other processes from opening the folder as a store.
        _save_new_state(disk.root, description.log_ms)
        staging = disk.path(STAGING_FOLDER)
        # Unpack into a store first, whose raised revision becomes the first index of the log.
        with unpacked(path, advance, skip_ids, staging) as store, FolderSource(store).copy() as (metadata, chunks):
            snapshot = Snapshot(metadata["revision"], _TERM, members, metadata["log_ms"], identity.cluster)
            SnapshotStore(disk).build(snapshot, chunks)
        journal = Journal.open(disk, bootstrap=SnapshotMeta(snapshot.last_index, _TERM, members))
        # The member has voted for nobody in this term, and its log is committed up to the snapshot.
        journal.append([Batch(HardState(_TERM, "", snapshot.last_index))])
        journal.close()
        # A member's folder is no store. From here on, a journal without an identity keeps every release's nodes out.
        for name in (STATE_FILE, LOCK_FILE):
            disk.remove(name)
        disk.sync_folder()
        write_identity(disk, identity)  # last: this makes it a node's folder
        disk.sync_folder()
    _give_all_to_owner(disk.root)
    return identity


@contextlib.contextmanager
def unpacked(
    path: str, advance: Advance, skip_ids: int = 0, parent: str | None = None, databases_min: int = 1
) -> Iterator[Store]:
    """Yield a temporary store with the content of a backup, below ``parent`` if that is given.

    Raises:
        KeyspaceError: the backup is damaged, or the disk is full.
    """
    with scratch_folder(parent) as folder:
        # The advice to set TMPDIR applies only to the default temporary folder.
        with contextlib.nullcontext() if parent else needing_room(folder, f"unpack {path}"):
            restore_folder(path, folder, advance, skip_ids)
            store = open_folder(folder, databases_min)
        try:
            yield store
        finally:
            forget_store(store)
