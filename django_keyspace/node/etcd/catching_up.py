"""Gets the store of another node when the log in etcd does not reach back far enough.

A node that lacks entries copies the store of another one, over the requests that backups use, and puts it in place of its own.
Meanwhile it tells the leader from which entry on it will need the log. If no other node helps, it looks for a snapshot in the
folder that all nodes reach.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol
from zlib import crc32

from django_keyspace.exceptions import DiskFailed, KeyspaceError, NoConnection, NoSpace, ProtocolError
from django_keyspace.node.etcd.nodes import Directory
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.etcd.snapshots import THREAD
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.raft import make_membership
from django_keyspace.node.replication.applier import THREAD as APPLIER
from django_keyspace.node.replication.parts import NodeParts
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore, SnapshotWriter
from django_keyspace.operations import Call
from django_keyspace.rate_limited_log import RateLimitedLog

logger = logging.getLogger("django_keyspace.node")

RETRY_MS: Final = 1_000
CRC_BYTES: Final = 4
"""Before each piece of a copy."""

Ask = Callable[[str, Call, Callable[[list[Any]], None]], None]
"""Has the node at an address do an operation; the result or the error comes in a list."""


class Lagging(Protocol):
    """The runtime of a node that lacks entries."""

    node: str
    cluster: str
    is_over: bool
    directory: Directory
    waits_for: str

    @property
    def applied_index(self) -> int:
        """The last entry that this node has applied."""

    def say(self, **changes: int) -> None:
        """Tell the others something new of this node."""

    def installing(self) -> None:
        """Another store begins to take the place of this node's."""

    def go_on(self) -> None:
        """Read the log again, from what the store has now."""

    def fail(self, error: BaseException) -> None:
        """Stop the node."""


class CatchUp:
    """The way of one node out of its lag.

    Arguments:
        core: the runtime.
        parts: of the node.
        ask: asks other nodes.
        shared: the snapshots in a folder that all nodes reach, if there is one.
    """

    def __init__(self, core: Lagging, parts: NodeParts, ask: Ask, shared: SharedSnapshots | None) -> None:
        self._core = core
        self._shared = shared
        self._parts = parts
        self._ask = ask
        self._log = RateLimitedLog(logger)

    def begin(self, index: int) -> None:
        """The log does not have that entry any more."""
        core = self._core
        addresses = [facts.address for facts in core.directory.nodes.values() if facts.id != core.node]
        self._parts.random.shuffle(addresses)  # not all new nodes ask the same one
        self._fetch(index, addresses)

    def _fetch(self, index: int, addresses: list[str]) -> None:
        core, parts = self._core, self._parts
        if core.is_over:
            return
        if not addresses:
            self._look_into_folder(index)
            return
        address = addresses.pop()
        core.waits_for = f"The log in etcd lacks entry {index}: the store of the node at {address} is copied."
        logger.info("%s", core.waits_for)

        def done(result: Snapshot | Exception) -> None:
            self._copied(result, f"The store of the node at {address}", partial(self._fetch, index, addresses))

        StoreFetch(self._ask, address, core, parts.snapshots, parts.scheduler, done)

    def _look_into_folder(self, index: int) -> None:
        """No other node helps."""
        core, shared, snapshots = self._core, self._shared, self._parts.snapshots
        if shared is None:
            self._wait(index)
            return

        def done(result: Snapshot | Exception | None) -> None:
            if result is None:
                self._wait(index, " No snapshot in the folder of --shared-snapshots reaches far enough.")
            else:
                self._copied(result, "A snapshot in the folder of --shared-snapshots", partial(self._wait, index))

        self._parts.scheduler.in_thread(THREAD, lambda: shared.fetch(snapshots, core.applied_index), done)

    def _copied(self, result: Snapshot | Exception, what: str, otherwise: Callable[[], None]) -> None:
        """Something was copied, or was not."""
        if isinstance(result, Snapshot):
            self._install(result)
        elif isinstance(result, KeyspaceError) and not isinstance(result, DiskFailed):
            self._log.say(logging.WARNING, (what,), f"{what} was not copied: {result}")
            otherwise()
        else:
            self._core.fail(result)

    def _wait(self, index: int, why: str = "") -> None:
        self._core.waits_for = (
            f"The log in etcd lacks entry {index}: the node waits for another one whose store it can copy.{why}"
        )
        self._parts.scheduler.call_later(RETRY_MS, self._look_again)

    def _look_again(self) -> None:
        if not self._core.is_over:
            self._core.go_on()

    def _install(self, snapshot: Snapshot) -> None:
        """Let a snapshot take the place of the store, behind what is being applied."""
        if self._core.is_over:
            return
        self._core.installing()
        machine, snapshots = self._parts.machine, self._parts.snapshots
        self._parts.scheduler.in_thread(
            APPLIER, lambda: machine.install(snapshots, snapshot), lambda error: self._installed(snapshot, error)
        )

    def _installed(self, snapshot: Snapshot, error: Exception | None) -> None:
        if isinstance(error, NoSpace):
            logger.error("%s It is tried again.", error)
            self._parts.scheduler.call_later(RETRY_MS, self._install, snapshot)
        elif error is not None:
            self._core.fail(error)
        elif not self._core.is_over:
            logger.info("The store is that of entry %d now", snapshot.place)
            self._core.say(snapshot=snapshot.place)
            self._core.go_on()


class StoreFetch:
    """One attempt to copy another node's store into a snapshot here.

    Arguments:
        ask: asks other nodes.
        address: of the other node.
        core: the runtime.
        snapshots: where it goes.
        scheduler: the node's loop and threads.
        done: gets the snapshot, or why there is none.
    """

    def __init__(
        self,
        ask: Ask,
        address: str,
        core: Lagging,
        snapshots: SnapshotStore,
        scheduler: Scheduler,
        done: Callable[[Snapshot | Exception], None],
    ) -> None:
        self._ask = ask
        self._address = address
        self._core = core
        self._snapshots = snapshots
        self._scheduler = scheduler
        self._done = done
        self._copy = self._number = 0
        self._snapshot: Snapshot | None = None
        self._writer: SnapshotWriter | None = None
        self._request(("node_status",), self._met)

    def _request(self, call: Call, take: Callable[[Any], None]) -> None:
        def answered(results: list[Any]) -> None:
            (result,) = results
            if isinstance(result, KeyspaceError):
                self._fail(result)
                return
            try:
                take(result)
            except (LookupError, TypeError, ValueError) as error:
                self._fail(
                    ProtocolError(f"The node at {self._address} answered what this release cannot read: {error!r}.")
                )

        self._ask(self._address, call, answered)

    def _met(self, status: Any) -> None:
        if status["cluster"] != self._core.cluster:  # the address may be somebody else's by now
            self._fail(NoConnection(f"The node at {self._address} is of another cluster."))
        else:
            self._request(("copy_begin",), self._begun)

    def _begun(self, facts: Any) -> None:
        place = int(facts["revision"])
        if place <= self._core.applied_index:
            self._fail(
                NoConnection(f"The node at {self._address} has applied entry {place}, which is no more than here.")
            )
            return
        self._copy = facts["copy"]
        self._core.say(needs=place)
        snapshot = self._snapshot = Snapshot(place, 0, make_membership(()), int(facts["log_ms"]), self._core.cluster)
        self._scheduler.in_thread(THREAD, lambda: self._snapshots.writer(snapshot), self._opened)

    def _opened(self, writer: SnapshotWriter | Exception) -> None:
        if isinstance(writer, Exception):
            self._fail(writer)
        else:
            self._writer = writer
            self._next(None)

    def _next(self, error: Exception | None) -> None:
        """Ask for the next piece, after the last one was written."""
        if error is not None:
            self._fail(error)
            return
        self._number += 1
        self._request(("copy_read", self._copy, self._number), self._take)

    def _take(self, piece: bytes) -> None:
        writer, snapshot = self._writer, self._snapshot
        if writer is None or snapshot is None:
            return
        if not piece:
            self._scheduler.in_thread(THREAD, lambda: self._finish(writer, snapshot), self._finished)
            return
        data = piece[CRC_BYTES:]
        if crc32(data).to_bytes(CRC_BYTES, "big") != piece[:CRC_BYTES]:
            self._fail(ProtocolError(f"Piece {self._number} of the copy was changed on its way."))
            return
        self._scheduler.in_thread(THREAD, lambda: writer.write(data), self._next)

    def _finish(self, writer: SnapshotWriter, snapshot: Snapshot) -> Snapshot:
        self._snapshots.adopt(writer.finish(), snapshot)
        return snapshot

    def _finished(self, result: Snapshot | Exception) -> None:
        if isinstance(result, Exception):
            self._fail(result)
        else:
            self._done(result)

    def _fail(self, error: Exception) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            self._scheduler.in_thread(THREAD, writer.abort, lambda _: None)
        self._done(error)
