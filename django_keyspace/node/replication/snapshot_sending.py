"""Sends snapshots to peers that are too far behind for the log.

A peer needs time in proportion to the data: to receive the file, to verify it, and to build a store from it. So a transfer has
no deadline while the peer answers heartbeats, and the leader keeps the entries that the peer will need next.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import StorageError
from django_keyspace.node.io.interfaces import Handle
from django_keyspace.node.raft import SnapshotRequest, to_wire
from django_keyspace.node.replication.parts import Parts
from django_keyspace.node.state.snapshot_files import THREAD as FILES_THREAD
from django_keyspace.node.state.snapshot_transfer import (
    DONE,
    REFUSED,
    SnapshotAck,
    SnapshotBegin,
    SnapshotChunk,
    SnapshotSender,
)

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

logger = logging.getLogger("django_keyspace.node")

THREAD: Final = "snapshot sender"
"""Reads the open files, so that transfers continue while the leader makes its next snapshot."""
BEGIN: Final = "begin"
CHUNK: Final = "chunk"


class _Sending:
    """One transfer to a peer."""

    def __init__(self, request: SnapshotRequest, number: int) -> None:
        self.request = request
        self.number = number
        self.sender: SnapshotSender | None = None
        self.is_heard = False
        self.has_answered_retry = False


class SnapshotSending:
    """The leader's transfers. ``not_possible`` is called with a description and the error of a failed one."""

    def __init__(self, driver: RaftDriver, parts: Parts, not_possible: Callable[[str, Exception], None]) -> None:
        self._driver = driver
        self._snapshots = parts.snapshots
        self._journal = parts.journal
        self._scheduler = parts.scheduler
        self._links = parts.links
        self._settings = parts.settings
        self._not_possible = not_possible
        self._sendings: dict[str, _Sending] = {}
        self._catching_up: dict[str, int] = {}  # the index of each peer's snapshot, until the peer has caught up
        self._counter = 0
        self._timer: Handle | None = None

    def send(self, request: SnapshotRequest) -> None:
        """Send a snapshot together with the request, unless a transfer is already in progress."""
        in_flight = self._sendings.get(request.to)
        if in_flight is not None and in_flight.request.term == request.term:
            return
        self._end(request.to, arrived=None)
        snapshot = self._snapshots.latest
        if snapshot is None or snapshot.last_index < request.snapshot.index:
            self._driver.report_snapshot(request.to, arrived=False)
            return
        self._counter += 1
        request = request._replace(snapshot=snapshot.meta)
        sending = _Sending(request, request.term << 32 | self._counter & 0xFFFFFFFF)
        self._sendings[request.to] = sending
        self._catching_up[request.to] = snapshot.last_index
        logger.info("Sending the snapshot of entry %d to %s", snapshot.last_index, request.to)

        def open_file() -> SnapshotSender:
            if snapshot not in self._snapshots.kept:
                raise StorageError(f"The snapshot of entry {snapshot.last_index} was replaced by a newer one.")
            return SnapshotSender(self._snapshots, snapshot, sending.number)

        self._scheduler.in_thread(FILES_THREAD, open_file, partial(self._opened, sending))
        if self._timer is None:
            self._timer = self._scheduler.call_later(self._settings.transfer_retry_ms, self._check_transfers)

    def take_ack(self, peer: str, ack: SnapshotAck) -> None:
        """Process a peer's acknowledgement."""
        sending = self._sendings.get(peer)
        if sending is not None and ack.transfer == sending.number:
            sending.is_heard = sending.has_answered_retry = True
            self._next(sending, lambda sender: sender.step(ack))

    def stop(self) -> None:
        """Cancel all transfers, because this node no longer leads."""
        for peer in list(self._sendings):
            self._end(peer, arrived=None)
        self._catching_up.clear()

    def sent_bytes(self, peer: str) -> int:
        """Return how much of a snapshot a peer has acknowledged; 0 if none is being sent."""
        sending = self._sendings.get(peer)
        return sending.sender.acknowledged if sending is not None and sending.sender is not None else 0

    def limit_compaction(self, index: int) -> int:
        """Lower a compaction index, so that peers which got a snapshot can continue from the log."""
        if not self._catching_up:
            return index
        status = self._driver.raft.status()
        for peer, snapshot_index in list(self._catching_up.items()):
            progress = status.peers.get(peer)
            if progress is None or progress.match >= status.commit:
                del self._catching_up[peer]
            elif self._can_continue(peer, reached := max(snapshot_index, progress.match)):
                index = min(index, reached)
        return index

    def _can_continue(self, peer: str, index: int) -> bool:
        """Return whether a peer is alive, and the log has all entries after an index."""
        progress = self._driver.raft.status().peers.get(peer)
        is_alive = progress is not None and progress.heard_ticks_ago < self._settings.raft.snapshot_ticks
        return is_alive and index + 1 >= self._journal.first_index()

    def _opened(self, sending: _Sending, sender: SnapshotSender | Exception) -> None:
        if isinstance(sender, Exception):
            self._send_messages(sending, sender)
            return
        sending.sender = sender
        is_wanted = self._sendings.get(sending.request.to) is sending
        self._next(sending, lambda sender: None if is_wanted else sender.cancel())

    def _next(self, sending: _Sending, change: Callable[[SnapshotSender], None]) -> None:
        sender = sending.sender
        if sender is None:
            return

        def work() -> list[SnapshotBegin | SnapshotChunk]:
            change(sender)
            return sender.messages()

        self._scheduler.in_thread(THREAD, work, partial(self._send_messages, sending))

    def _send_messages(self, sending: _Sending, found: list[SnapshotBegin | SnapshotChunk] | Exception) -> None:
        peer = sending.request.to
        if isinstance(found, Exception):
            self._end(peer, arrived=False)
            self._not_possible(f"Could not send a snapshot to {peer}", found)
            return
        if self._sendings.get(peer) is not sending or sending.sender is None:
            return
        for message in found:
            if isinstance(message, SnapshotBegin):
                self._links.send(peer, (BEGIN, to_wire(sending.request), *message))
            else:
                self._links.send(peer, (CHUNK, *message))
        if sending.sender.state == DONE:
            self._end(peer, arrived=True)

    def _check_transfers(self) -> None:
        for peer, sending in list(self._sendings.items()):
            if sending.sender is not None and sending.sender.state == REFUSED:
                # Report the refusal only now, or a peer without room would get the start of a snapshot again and again.
                logger.warning("The snapshot for %s did not arrive: %s", peer, sending.sender.reason)
                self._end(peer, arrived=False)
                continue
            if not sending.is_heard:
                self._retry(peer, sending)
            sending.is_heard = False
            self._driver.report_snapshot(peer, arrived=None)
        self._timer = None
        if self._sendings:
            self._timer = self._scheduler.call_later(self._settings.transfer_retry_ms, self._check_transfers)

    def _retry(self, peer: str, sending: _Sending) -> None:
        """Resend after a silence. A peer that answers heartbeats but not the transfer is busy with a file."""
        is_busy = not sending.has_answered_retry and self._can_continue(peer, sending.request.snapshot.index)
        sending.has_answered_retry = False
        self._next(sending, lambda sender: sender.retry(is_busy=is_busy))

    def _end(self, peer: str, *, arrived: bool | None) -> None:
        """End a transfer, and report it to the core unless `arrived` is None."""
        sending = self._sendings.pop(peer, None)
        if sending is None:
            return
        if sending.sender is not None:
            self._scheduler.in_thread(THREAD, sending.sender.cancel, lambda result: None)
        if not arrived:
            self._catching_up.pop(peer, None)
        if arrived is not None:
            self._driver.report_snapshot(peer, arrived=arrived)
