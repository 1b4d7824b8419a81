"""Writes a consistent backup of a folder, a node or a cluster in use."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any, Final, Protocol

from django_keyspace import __version__
from django_keyspace._platform import steady_s
from django_keyspace._utils.checksum import crc32
from django_keyspace.client.deduplication import error_of_answer
from django_keyspace.client.remote import ask_node
from django_keyspace.client.retry_limits import Link
from django_keyspace.client.sync_pool import BlockingConnection
from django_keyspace.exceptions import (
    ConfigurationError,
    DamagedStore,
    DiskFailed,
    KeyspaceError,
    NoConnection,
    NoLeader,
    NoSpace,
    ProtocolError,
    StorageError,
    TooStale,
)
from django_keyspace.node.server.backup_copies import CRC_BYTES, copy_store
from django_keyspace.operations import safe_read
from django_keyspace.protocol.frames import OK
from django_keyspace.protocol.security import Security
from django_keyspace.store import Store
from django_keyspace.tools.cluster.diagnosis import Answer, Answers, lag_of
from django_keyspace.tools.cluster.node_client import NodeGroup, ask_all
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.backup_file import (
    BackupWriter,
    Damage,
    Description,
    backup_lock,
    require_target,
)

ATTEMPTS_MAX: Final = 5
"""A store cancels a copy when it needs exclusive access, for example to grow its map."""
PIECE_TIMEOUT_MS: Final = 30_000
CATCH_UP_TIMEOUT_MS: Final = 60_000
_CATCH_UP_PAUSE_S: Final = 0.1
ALONE: Final = "alone"


class Source(Protocol):
    """The store to back up.

    Attributes:
        kind: ``folder``, ``node`` or ``cluster``.
        name: which folder or node is read, for display.
    """

    kind: str
    name: str

    def copy(self) -> Any:
        """Return a context manager that yields the copy's description and an iterator over its bytes."""


class FolderSource:
    """Copies of a folder's store: see :class:`Source`."""

    kind = "folder"

    def __init__(self, store: Store) -> None:
        self.name = store.path
        self._store = store

    @contextmanager
    def copy(self) -> Iterator[tuple[dict[str, Any], Iterator[bytes]]]:
        """See :meth:`Source.copy`."""
        with copy_store(self._store) as copy:
            if copy.facts is None:
                raise StorageError("The backup was cancelled because the store needed exclusive access. Try again.")
            yield copy.facts, iter(copy)


class NodeSource:
    """Copies of a node's store, over its clients' port: see :class:`Source`."""

    def __init__(self, node: Answer, security: Security) -> None:
        self.kind = "node" if node.facts["role"] == ALONE else "cluster"
        self.name = node.name
        self._endpoint = node.endpoint
        self.cluster_id = node.facts["cluster"] or ""
        self._security = security

    def connect(self) -> BlockingConnection:
        """Return a new connection to the node, for :func:`ask`."""
        link = Link(self._endpoint, secret=self._security.secret, secret_file=self._security.secret_file)
        deadline_at_s = steady_s() + PIECE_TIMEOUT_MS / 1000
        return BlockingConnection(
            link, security=self._security, deadline_at_s=deadline_at_s, timeout_ms=PIECE_TIMEOUT_MS
        )

    @contextmanager
    def copy(self) -> Iterator[tuple[dict[str, Any], Iterator[bytes]]]:
        """Ask the node to copy its store, and yield the copy's metadata and an iterator over its chunks.

        The chunks must be read inside the block, because the connection is closed afterwards.
        """
        connection = self.connect()
        try:
            metadata = ask(connection, "copy_begin")
            if self.kind == "cluster":
                # Each member has its own store id, and the next backup may be read from another member.
                metadata["store_id"] = self.cluster_id
            yield metadata, read_chunks(connection, metadata["copy"])
        finally:
            connection.close()


def ask(connection: BlockingConnection, name: str, *arguments: Any) -> Any:
    """Run one operation on the node, and return its result. Raises the node's error, or that of the connection."""
    deadline_at_s = steady_s() + PIECE_TIMEOUT_MS / 1000
    try:
        _, status, result = connection.exchange_within(name, arguments, deadline_at_s)
    except (KeyspaceError, OSError) as error:
        raise connection.failure(error).error from error
    if status != OK:
        raise error_of_answer(status, result)
    return result


def read_chunks(connection: BlockingConnection, copy_id: int) -> Iterator[bytes]:
    """Yield the chunks of a copy that a node has begun. Each reply is a checksum and a chunk, or empty at the end."""
    chunk_number = 0
    while True:
        chunk_number += 1
        reply = ask(connection, "copy_read", copy_id, chunk_number)
        if not reply:
            return
        data = reply[CRC_BYTES:]
        if crc32(data).to_bytes(CRC_BYTES, "big") != reply[:CRC_BYTES]:
            raise ProtocolError(f"Chunk {chunk_number} of the backup was corrupted in transit. Try again.")
        yield data


def source_of(target: Target, member: str | None = None, *, may_be_stale: bool = False) -> Source:
    """Return the store or node to copy for a backup. For a cluster, this is a member that has caught up.

    Arguments:
        target: the folder or the nodes.
        member: name of the node to read from; None: a follower, or the leader if there is no other.
        may_be_stale: accept that node's data even if there is no leader. Acknowledged writes may then be missing.
    Raises:
        ConfigurationError: there is no such node.
        KeyspaceError: no node can be read, or there is no leader.
    """
    if target.store is not None:
        if member:
            raise ConfigurationError(f"--node does not apply to {target.name}, which is a folder.")
        return FolderSource(target.store)
    nodes = target.nodes
    if nodes is None:
        raise ConfigurationError(f"{target.name} cannot be backed up.")
    replies = ask_all(nodes)
    node = _choose_node(replies, member)
    source = NodeSource(node, nodes.security)
    # A member may lag behind, so wait until it has applied the writes that the backup must include.
    if source.kind == "cluster" and not may_be_stale:
        # A safe read of any key returns a log index, and every write acknowledged so far is at or before it.
        try:
            index = target.engine.execute(*safe_read(("exists", 0, b"backup")))[1]
        except NoLeader as error:
            raise NoLeader(f"{error} Use --stale to back up {node.name} anyway.") from error
        _await_index(nodes, node, index)
    return source


def _choose_node(replies: Answers, member: str | None) -> Answer:
    """Return the status reply of the node to copy from: the named member, or else the follower that is least behind.

    A reply without a ``status`` is that of an unreachable node.
    """
    reachable = [reply for reply in replies.answers if reply.status is not None]
    if member:
        named = next((reply for reply in replies.answers if member in (reply.name, reply.member_id)), None)
        if named is None:
            names = ", ".join(reply.name for reply in reachable) or "none"
            raise ConfigurationError(f"There is no node {member!r:.80}. Reachable nodes: {names}.")
        if named.status is None:
            raise named.error or NoConnection(f"Node {member} is unreachable.")
        return named
    if not reachable:
        raise next((reply.error for reply in replies.answers if reply.error), NoConnection("No node answers."))
    # Prefer nodes in a settled role to those that are campaigning or have been removed, for example.
    candidates = [
        reply for reply in reachable if reply.facts["role"] in (ALONE, "leader", "follower", "learner")
    ] or reachable
    # False sorts first, so the leader is chosen only if there is no other candidate.
    return min(candidates, key=lambda reply: (reply.facts["role"] == "leader", lag_of(reply, replies) or 0))


def _await_index(nodes: NodeGroup, node: Answer, index: int) -> None:
    """Wait until a node has applied the log up to an index, by sending it a read that must see that index.

    Raises :class:`TooStale` if the node has not caught up within ``CATCH_UP_TIMEOUT_MS``.
    """
    call = ("at", "session", index, None, ("exists", 0, b"backup"))
    deadline_at_s = steady_s() + CATCH_UP_TIMEOUT_MS / 1000
    while True:
        try:
            ask_node(node.endpoint, nodes.security, *call, timeout_ms=CATCH_UP_TIMEOUT_MS)
            return
        except TooStale as error:  # a node lets a read wait only briefly, since a site's client would ask another
            if steady_s() >= deadline_at_s:
                raise TooStale(
                    f"Node {node.name} has not caught up with its cluster in {CATCH_UP_TIMEOUT_MS / 1000:g} seconds. "
                    "Back up another member with --node."
                ) from error
        time.sleep(_CATCH_UP_PAUSE_S)


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup that was made.

    Attributes:
        path: its file.
        size_bytes: the file's size.
        description: its source and contents.
        read_from: the folder or the node that was read.
        damage, earlier, has_far_fewer_records: see :class:`Outcome`.
    """

    path: str
    size_bytes: int
    description: Description
    read_from: str
    damage: Damage | None = None
    earlier: str | None = None
    has_far_fewer_records: bool = False


def site_description(target: Target) -> Description:
    """Return the part of a backup's description that the settings supply.

    The next backup to the same path compares the aliases and the location's digest, to see if it is of the same place.
    """
    location = target.store.path if target.store else target.name
    return Description(
        database=target.database if target.names_database else None,
        aliases=target.aliases(),
        location_id=blake2b(os.fsencode(location), digest_size=8).hexdigest(),
    )


def make_backup(
    source: Source, path: str, on_attempt: Callable[[int], Callable[[int], None]], site: Description | None = None
) -> Backup:
    """Write a backup, and verify it by reading it back.

    Arguments:
        source: what to copy.
        path: the file; an earlier backup of that name is replaced once this one is complete. It is kept if it has the
            non-evictable records of a store that was replaced by another.
        on_attempt: called before each attempt with the estimated size; returns a callback for the size of each chunk.
        site: the part of the description that the settings supply: database and aliases.
    Raises:
        ConfigurationError: nothing can be written there, or another backup to that file is running.
        KeyspaceError: the backup failed; an earlier one is kept.
    """
    require_target(path)
    with backup_lock(path):
        return _write_with_retries(source, path, on_attempt, site or Description())


def _write_with_retries(
    source: Source, path: str, on_attempt: Callable[[int], Callable[[int], None]], site: Description
) -> Backup:
    """Write the backup, and start over after a storage error, as when the store cancels the copy.

    See :func:`make_backup` for the arguments.
    """
    attempts = 0
    while True:
        attempts += 1
        try:
            return _write_backup(source, path, on_attempt, site)
        except DamagedStore as error:
            remedy = "Back up another member with --node." if source.kind == "cluster" else "See keyspace_salvage."
            raise DamagedStore(
                f"{error} No backup of {source.name} was written, so keep your earlier ones. {remedy}"
            ) from error
        # These are StorageErrors too, but another attempt would not help.
        except NoSpace, DiskFailed:
            raise
        except StorageError:
            if attempts >= ATTEMPTS_MAX:
                raise


def _write_backup(
    source: Source, path: str, on_attempt: Callable[[int], Callable[[int], None]], site: Description
) -> Backup:
    """Copy the store into the backup file, in one attempt. After an error, the unfinished file is removed.

    Arguments:
        on_attempt: called with the store's size in bytes. It returns the callback for the size of each chunk.
        site: the part of the description that only the site knows, such as its aliases.
    """
    made_at = datetime.now(UTC).isoformat(timespec="seconds")
    with ExitStack() as on_error:
        with source.copy() as (metadata, chunks):
            store_fields = {name: metadata[name] for name in Description.__dataclass_fields__ if name in metadata}
            description = replace(site, release=__version__, source=source.kind, made_at=made_at, **store_fields)
            advance = on_attempt(description.used_bytes)
            writer = BackupWriter(path, description)
            on_error.callback(writer.abort)
            for chunk in chunks:
                writer.write(chunk)
                advance(len(chunk))
        outcome = writer.finish()  # after the copy has ended, so that the store can reuse its pages
        on_error.pop_all()
    size_bytes = os.path.getsize(outcome.path)
    return Backup(
        outcome.path,
        size_bytes,
        description,
        source.name,
        outcome.damage,
        outcome.earlier,
        outcome.has_far_fewer_records,
    )
