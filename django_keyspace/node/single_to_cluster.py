"""Converts a running standalone node into the first member of a cluster.

Writes wait while the store is copied; reads continue. Writing the new identity is the commit point: a crash before it leaves a
standalone node, a crash after it a member. A new server then takes over the listening socket, and clients retry.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import socket
from collections.abc import Callable
from random import Random
from typing import Any, Final

from django_keyspace._platform.features import require_cluster_members
from django_keyspace.exceptions import ChangeRefused, ConfigurationError, KeyspaceError
from django_keyspace.node.commit_log import LocalLog
from django_keyspace.node.config import NodeConfig
from django_keyspace.node.data_folder import OF_CLUSTERS, DataFolder
from django_keyspace.node.identity import Identity, member_info, new_cluster_id
from django_keyspace.node.io.scheduler import LoopScheduler
from django_keyspace.node.journal import Batch, Journal
from django_keyspace.node.raft import HardState, SnapshotMeta, make_membership
from django_keyspace.node.server.backup_copies import copy_store
from django_keyspace.node.server.connection import connection_factory
from django_keyspace.node.server.server import BACKLOG, Server
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore
from django_keyspace.node.state.startup import open_state
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import Call
from django_keyspace.store import Store
from django_keyspace.store.files.folder import boot_id

logger = logging.getLogger("django_keyspace.node")

ANSWER_S: Final = 0.05
"""The delay that lets the reply reach the operator before the connections close."""
GOODBYE_S: Final = 0.05
"""The delay that lets the closing message reach clients before their connections are aborted."""
_STORE_FOLDER: Final = re.compile(r"store-\d+(\.new)?")


class Conversion:
    """Answers the request ``found_cluster`` of a standalone node.

    Arguments:
        config: the node's configuration.
        folder: its data folder.
        store: its store.
        log: its log.
        scheduler: runs the copy in a thread.
        stop: called when the standalone server has to stop.

    Attributes:
        is_done: whether the folder now belongs to a member.
        placeholder: holds the clients of the Unix socket until the member listens there.
    """

    def __init__(
        self,
        config: NodeConfig,
        folder: DataFolder,
        store: Store,
        log: LocalLog,
        scheduler: LoopScheduler,
        stop: Callable[[], None],
    ) -> None:
        self._config = config
        self._folder = folder
        self._store = store
        self._log = log
        self._scheduler = scheduler
        self._turn: Any = None
        self.is_done = False
        self._stop = stop
        self.placeholder: socket.socket | None = None

    def begin(self, _: Call, done: Callable[[Any], None]) -> None:
        """Copy the store and make the node a member. ``done`` gets None, or an error, which means no change."""
        require_cluster_members()
        if self._turn is not None:
            raise ChangeRefused("The node is already being converted into a cluster member.")
        try:
            self._config.require_reachable()
        except ConfigurationError as error:
            raise ChangeRefused(f"{error} Nothing was changed.") from error

        def granted(error: KeyspaceError | None) -> None:
            if error is None:
                self._scheduler.in_thread("conversion", self._make_member, made)
            else:
                made(error)

        def made(result: Identity | Exception) -> None:
            try:
                if isinstance(result, Exception):
                    raise result
                self._folder.become(result)
            except Exception as error:
                turn, self._turn = self._turn, None
                self._log.release_hold(turn)
                done(error if isinstance(error, KeyspaceError) else ChangeRefused(f"It failed: {error!r:.200}"))
                return
            logger.info("Node %s is the first member of cluster %s", result.member_id, result.cluster)
            self.is_done = True
            done(None)
            asyncio.get_running_loop().call_later(ANSWER_S, self._stop)

        self._turn = self._log.hold(granted)

    def _make_member(self) -> Identity:
        """Create all of a member's files except its identity, which is returned. Runs on a background thread."""
        disk = self._folder.disk
        config = self._config
        for name in disk.list():
            if name in OF_CLUSTERS or _STORE_FOLDER.fullmatch(name):
                disk.remove(name)  # left by an attempt that crashed
        identity = self._folder.identity.with_incarnation()
        info = {identity.member_id: member_info(identity.node, config.address)}
        members = make_membership([identity.member_id], info=info)
        identity = identity.in_cluster(new_cluster_id(), members).begun()
        with copy_store(self._store) as copy:
            if copy.facts is None:
                raise ChangeRefused("The copy of the store was interrupted. Nothing was changed. Try again.")
            last_index = copy.facts["revision"]
            log_ms = copy.facts["log_ms"]
            term = 1 if last_index else 0
            if last_index:
                SnapshotStore(disk).build(Snapshot(last_index, term, members, log_ms, identity.cluster), copy)
        journal = Journal.open(disk, bootstrap=SnapshotMeta(last_index, term, members))
        journal.append([Batch(HardState(term, "", last_index))])
        journal.close()
        # Build the member's store here, so that the node's restart need not wait for it.
        machine = Machine.open(disk, config.store_options(), boot_id(), Random())
        try:
            open_state(disk, machine, None)[0].close()
        finally:
            machine.close(clean=machine.is_trustworthy)
        return identity

    async def end_server(self, server: Server) -> None:
        """Stop the standalone server. Blocked writes are not applied here: their clients retry them on the member."""
        stopping = asyncio.ensure_future(server.stop())
        await asyncio.sleep(0)  # lets the server close its listeners and dismiss idle clients
        self.placeholder = _waiting_room(self._folder.socket_path)
        for connection in list(server.connections):
            connection.close()
        await asyncio.sleep(GOODBYE_S)
        for connection in list(server.connections):
            connection.abort()
        await asyncio.sleep(0)
        self._log.release_hold(self._turn)
        await stopping


def _waiting_room(path: str) -> socket.socket | None:
    """Return a Unix socket that queues local clients until the member listens, or None if it cannot be created."""
    waiting = socket.socket(socket.AF_UNIX)
    mask = os.umask(0o177)
    try:
        waiting.bind(path)
        waiting.listen(BACKLOG)
    except OSError:
        waiting.close()
        return None
    finally:
        os.umask(mask)
    return waiting


async def admit_waiting(waiting: socket.socket, server: Server) -> None:
    """Hand the clients that are queued on a placeholder socket to a server, and close that socket."""
    loop = asyncio.get_running_loop()
    waiting.setblocking(False)
    with contextlib.suppress(BlockingIOError), waiting:
        while True:
            client, _ = waiting.accept()
            await loop.connect_accepted_socket(connection_factory(server, loop), client)
