"""Replaces a node's store when an entry that it needs was pruned from etcd, or lacks a piece.

The node copies another node's store with the requests that backups use. Meanwhile it announces the copy's index as
``needs`` in its registration, so that the leader keeps the entries after it. If no node can help, it tries the shared
snapshot folder. The driver's ``waits_for`` describes the current step in the node's status.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol
from zlib import crc32

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import DiskFailed, KeyspaceError, NoConnection, NoSpace, ProtocolError
from django_keyspace.node.etcd.history import History
from django_keyspace.node.etcd.nodes import Directory
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.log.applier import THREAD as APPLIER
from django_keyspace.node.log.parts import NodeParts
from django_keyspace.node.raft import make_membership
from django_keyspace.node.state.snapshot_files import THREAD, Snapshot, SnapshotStore, SnapshotWriter
from django_keyspace.operations import Call

logger = logging.getLogger("django_keyspace.node")

RETRY_MS: Final = 1_000
CRC_BYTES: Final = 4
"""The size of the checksum before each piece of a copy."""

type Ask = Callable[[str, Call, Callable[[list[Any]], None]], None]
"""Sends an operation to the node at an address. The callback gets a list with the result or the error."""


class Lagging(Protocol):
    """The part of the driver that :class:`CatchUp` uses."""

    node: str
    cluster: str
    is_over: bool
    is_stopping: bool
    directory: Directory
    history: History
    waits_for: str

    def announce(self, **changes: int) -> None:
        """Update this node's registration."""

    def installing(self) -> None:
        """Pause applying and reading, because the store is about to be replaced."""

    def resume(self) -> None:
        """Follow the log from the store's current position."""

    def fail(self, error: BaseException) -> None:
        """Stop the node."""


class CatchUp:
    """Fetches a snapshot from another node or the shared folder, and installs it."""

    def __init__(self, driver: Lagging, parts: NodeParts, ask: Ask, shared: SharedSnapshots | None) -> None:
        self._driver = driver
        self._shared = shared
        self._parts = parts
        self._ask = ask
        self._log = RateLimitedLog(logger)

    def begin(self, index: int) -> None:
        """Start catching up, because the entry at ``index`` is missing from etcd.

        A local snapshot that includes the entry is installed if it proves intact. Otherwise one is fetched.
        """
        driver = self._driver
        snapshots = self._parts.snapshots
        addresses = [node.address for node in driver.directory.nodes.values() if node.id != driver.node]
        self._parts.random.shuffle(addresses)  # spread the load of several new nodes

        def on_verified(result: Snapshot | Exception | None) -> None:
            if isinstance(result, Exception):
                # A shutdown cancels the verification, which is no failure.
                if not snapshots.cancelled.is_set():
                    driver.fail(result)
            elif result is not None and result.last_index >= index:
                self._install(result)
            else:
                self._fetch_from_next_node(index, addresses)

        latest = snapshots.latest
        # Such a snapshot exists if the node was stopped after fetching it, but before installing it.
        if latest is not None and latest.last_index >= index:
            driver.waits_for = f"The log in etcd lacks entry {index}: verifying a snapshot that was copied earlier."
            # newest_sound() returns the newest snapshot that is intact, which may be an older one, or None.
            self._parts.scheduler.in_thread(THREAD, snapshots.newest_sound, on_verified)
        else:
            self._fetch_from_next_node(index, addresses)

    def _fetch_from_next_node(self, index: int, addresses: list[str]) -> None:
        """Copy the store of the next node in ``addresses``.

        A failure leads to the one after it, and at last to the shared folder.
        """
        driver = self._driver
        parts = self._parts
        if driver.is_over or driver.is_stopping:
            return
        if not addresses:
            self._fetch_from_shared_folder(index)
            return
        address = addresses.pop()
        driver.waits_for = f"The log in etcd lacks entry {index}: copying the store of the node at {address}."
        logger.info("%s", driver.waits_for)

        def done(result: Snapshot | Exception) -> None:
            self._on_fetched(
                result, f"The store of the node at {address}", partial(self._fetch_from_next_node, index, addresses)
            )

        # The constructor starts the copy.
        StoreFetch(self._ask, address, driver, parts.snapshots, parts.scheduler, done)

    def _fetch_from_shared_folder(self, index: int) -> None:
        """Fetch a snapshot that includes the entry at ``index`` from the shared folder.

        If there is none, start over later.
        """
        shared = self._shared
        snapshots = self._parts.snapshots
        if shared is None:
            self._retry_later(index)
            return

        def done(result: Snapshot | Exception | None) -> None:
            if result is None:
                self._retry_later(index, " No snapshot in the folder of --shared-snapshots is recent enough.")
            else:
                self._on_fetched(
                    result, "A snapshot in the folder of --shared-snapshots", partial(self._retry_later, index)
                )

        self._driver.waits_for = (
            f"The log in etcd lacks entry {index}: fetching a snapshot from the folder of --shared-snapshots."
        )
        # fetch() considers only snapshots that end after the given index, hence the 1.
        self._parts.scheduler.in_thread(THREAD, lambda: shared.fetch(snapshots, index - 1), done)

    def _on_fetched(self, result: Snapshot | Exception, source: str, fallback: Callable[[], None]) -> None:
        """Install a fetched snapshot. If fetching failed, log a warning that names ``source``, and call ``fallback``.

        A failure of this node's own disk, or an unexpected error, stops the node.
        """
        if isinstance(result, Snapshot):
            self._install(result)
        elif isinstance(result, KeyspaceError) and not isinstance(result, DiskFailed):
            self._log.log(logging.WARNING, (source,), f"{source} was not copied: {result}")
            self._driver.announce(needs=0)  # a failed copy must not keep the log from being pruned
            fallback()
        else:
            self._driver.fail(result)

    def _retry_later(self, index: int, explanation: str = "") -> None:
        """Follow the log again after :data:`RETRY_MS`. If the entry is still missing, that starts a new attempt."""
        self._driver.waits_for = (
            f"The log in etcd lacks entry {index}: waiting for another node to copy the store from.{explanation}"
        )
        self._parts.scheduler.call_later(RETRY_MS, self._retry)

    def _retry(self) -> None:
        if not self._driver.is_over:
            self._driver.resume()

    def _install(self, snapshot: Snapshot) -> None:
        """Replace the store on the applier's thread, after any entries that are being applied."""
        if self._driver.is_over:
            return
        self._driver.waits_for = f"The node is installing a snapshot at entry {snapshot.last_index}."
        self._driver.installing()
        machine = self._parts.machine
        snapshots = self._parts.snapshots
        self._parts.scheduler.in_thread(
            APPLIER, lambda: machine.install(snapshots, snapshot), lambda error: self._on_installed(snapshot, error)
        )

    def _on_installed(self, snapshot: Snapshot, error: Exception | None) -> None:
        """Follow the log from the installed snapshot.

        If the disk was full, try again; any other error stops the node.
        """
        if isinstance(error, NoSpace):
            logger.error("%s Retrying.", error)
            self._parts.scheduler.call_later(RETRY_MS, self._install, snapshot)
        elif error is not None:
            self._driver.fail(error)
        elif not self._driver.is_over:
            logger.info("Installed a snapshot at entry %d", snapshot.last_index)
            self._driver.waits_for = ""
            self._driver.announce(snapshot=snapshot.last_index)
            self._driver.resume()


class StoreFetch:
    """One attempt to copy the store of the node at ``address`` into a local snapshot. ``done`` gets it, or the error.

    The attempt starts at once. It asks for ``node_status`` to check the cluster, then for ``copy_begin``, and then for
    one piece after another with ``copy_read``. The pieces are written in the snapshot thread.
    """

    def __init__(
        self,
        ask: Ask,
        address: str,
        driver: Lagging,
        snapshots: SnapshotStore,
        scheduler: Scheduler,
        done: Callable[[Snapshot | Exception], None],
    ) -> None:
        self._ask = ask
        self._address = address
        self._driver = driver
        self._snapshots = snapshots
        self._scheduler = scheduler
        self._done = done
        self._copy_id = self._piece_number = 0
        self._snapshot: Snapshot | None = None
        self._writer: SnapshotWriter | None = None
        self._request(("node_status",), self._on_status)

    def _request(self, call: Call, on_result: Callable[[Any], None]) -> None:
        """Send one call to the other node, and pass its result to ``on_result``.

        An error ends the attempt. So does a result of an unexpected shape, which makes ``on_result`` raise.
        """

        def on_response(results: list[Any]) -> None:
            (result,) = results
            if isinstance(result, KeyspaceError):
                self._fail(result)
                return
            try:
                on_result(result)
            except (LookupError, TypeError, ValueError) as error:
                self._fail(
                    ProtocolError(
                        f"The node at {self._address} sent a response that this release cannot read: {error!r}."
                    )
                )

        self._ask(self._address, call, on_response)

    def _on_status(self, status: Any) -> None:
        if status["cluster"] != self._driver.cluster:  # the address may have been reused
            self._fail(NoConnection(f"The node at {self._address} belongs to another cluster."))
        else:
            self._request(("copy_begin",), self._on_copy_begun)

    def _on_copy_begun(self, copy_info: Any) -> None:
        """Open a local snapshot file for the copy that the other node has begun, unless that node is not ahead.

        ``copy_info`` has the copy's id (``copy``), its last index (``revision``) and its log time.
        """
        last_index = int(copy_info["revision"])
        # The history counts every entry that this node has received, including those that wait to be applied.
        if last_index <= self._driver.history.last.index:
            self._fail(
                NoConnection(f"The node at {self._address} is at entry {last_index}, which is not ahead of this node.")
            )
            return
        self._copy_id = copy_info["copy"]
        # Keep the leader from pruning the entries that follow the copy.
        self._driver.announce(needs=last_index)
        # With etcd, a snapshot records no term and no members.
        snapshot = self._snapshot = Snapshot(
            last_index, 0, make_membership(()), int(copy_info["log_ms"]), self._driver.cluster
        )
        self._scheduler.in_thread(THREAD, lambda: self._snapshots.writer(snapshot), self._on_writer_opened)

    def _on_writer_opened(self, writer: SnapshotWriter | Exception) -> None:
        if isinstance(writer, Exception):
            self._fail(writer)
        else:
            self._writer = writer
            self._request_next_piece(None)

    def _request_next_piece(self, error: Exception | None) -> None:
        """Ask for the next piece, after the last one was written."""
        if error is not None:
            self._fail(error)
            return
        self._piece_number += 1
        self._request(("copy_read", self._copy_id, self._piece_number), self._on_piece)

    def _on_piece(self, piece: bytes) -> None:
        """Verify the checksum at the start of a piece, and write its data. An empty piece ends the copy."""
        writer = self._writer
        snapshot = self._snapshot
        if writer is None or snapshot is None:
            return
        if not piece:
            self._scheduler.in_thread(THREAD, lambda: self._finish_snapshot(writer, snapshot), self._on_finished)
            return
        data = piece[CRC_BYTES:]
        if crc32(data).to_bytes(CRC_BYTES, "big") != piece[:CRC_BYTES]:
            self._fail(ProtocolError(f"Piece {self._piece_number} of the copy has a wrong checksum."))
            return
        self._scheduler.in_thread(THREAD, lambda: writer.write(data), self._request_next_piece)

    def _finish_snapshot(self, writer: SnapshotWriter, snapshot: Snapshot) -> Snapshot:
        self._snapshots.adopt(writer.finish(), snapshot)
        return snapshot

    def _on_finished(self, result: Snapshot | Exception) -> None:
        if isinstance(result, Exception):
            self._fail(result)
        else:
            self._done(result)

    def _fail(self, error: Exception) -> None:
        """End the attempt with an error, and discard the partial snapshot."""
        writer, self._writer = self._writer, None
        if writer is not None:
            self._scheduler.in_thread(THREAD, writer.abort, lambda _: None)
        self._done(error)
