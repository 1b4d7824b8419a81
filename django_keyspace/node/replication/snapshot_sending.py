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
from django_keyspace.node.log.parts import Parts
from django_keyspace.node.raft import SnapshotRequest, to_wire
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
        self.was_acked_since_check = False
        self.was_acked_since_retry = False


class SnapshotSending:
    """The leader's snapshot transfers, at most one for each peer.

    Each has a :class:`SnapshotSender`, which reads the file on another thread and produces the messages. The consensus
    core is told the outcome: ``arrived`` is True or False, or None while the transfer goes on. ``not_possible`` is
    called with a description and the error of a failed transfer.
    """

    def __init__(self, driver: RaftDriver, parts: Parts, not_possible: Callable[[str, Exception], None]) -> None:
        self._driver = driver
        self._snapshots = parts.snapshots
        self._journal = parts.journal
        self._scheduler = parts.scheduler
        self._links = parts.links
        self._settings = parts.settings
        self._warn_or_fail = not_possible
        self._sendings: dict[str, _Sending] = {}
        self._catching_up: dict[str, int] = {}  # the index of each peer's snapshot, until the peer has caught up
        self._transfer_count = 0
        self._timer: Handle | None = None

    def send(self, request: SnapshotRequest) -> None:
        """Start to send the newest snapshot to the request's peer, unless a transfer of this term is in progress."""
        current = self._sendings.get(request.to)
        if current is not None and current.request.term == request.term:
            return
        # Cancel a transfer from an earlier term, if there is one.
        self._end_transfer(request.to, arrived=None)
        snapshot = self._snapshots.latest
        if snapshot is None or snapshot.last_index < request.snapshot.index:
            self._driver.report_snapshot(request.to, arrived=False)
            return
        self._transfer_count += 1
        # The newest snapshot may be later than the one that the core knows of.
        request = request._replace(snapshot=snapshot.meta)
        # The transfer's number has the term in its upper bits, so that a later leader's transfers have higher numbers.
        sending = _Sending(request, request.term << 32 | self._transfer_count & 0xFFFFFFFF)
        self._sendings[request.to] = sending
        self._catching_up[request.to] = snapshot.last_index
        logger.info("Sending the snapshot of entry %d to %s", snapshot.last_index, request.to)

        def open_file() -> SnapshotSender:
            if snapshot not in self._snapshots.kept:
                raise StorageError(f"The snapshot of entry {snapshot.last_index} was replaced by a newer one.")
            return SnapshotSender(self._snapshots, snapshot, sending.number)

        self._scheduler.in_thread(FILES_THREAD, open_file, partial(self._on_opened, sending))
        if self._timer is None:
            self._timer = self._scheduler.call_later(self._settings.transfer_retry_ms, self._check_transfers)

    def take_ack(self, peer: str, ack: SnapshotAck) -> None:
        """Process a peer's acknowledgement."""
        sending = self._sendings.get(peer)
        if sending is not None and ack.transfer == sending.number:
            sending.was_acked_since_check = sending.was_acked_since_retry = True
            self._advance(sending, lambda sender: sender.step(ack))

    def stop(self) -> None:
        """Cancel all transfers, because this node no longer leads."""
        for peer in list(self._sendings):
            self._end_transfer(peer, arrived=None)
        self._catching_up.clear()

    def sent_bytes(self, peer: str) -> int:
        """Return how much of a snapshot a peer has acknowledged; 0 if none is being sent."""
        sending = self._sendings.get(peer)
        return sending.sender.acknowledged if sending is not None and sending.sender is not None else 0

    def limit_compaction(self, index: int) -> int:
        """Return ``index``, lowered so that compaction keeps the entries that peers need after their snapshots.

        A peer is forgotten once it has caught up or is no longer tracked. One that could not continue from the log
        anyway lowers nothing.
        """
        if not self._catching_up:
            return index
        status = self._driver.raft.status()
        for peer, snapshot_index in list(self._catching_up.items()):
            progress = status.peers.get(peer)
            if progress is None or progress.match >= status.commit:
                del self._catching_up[peer]
            elif self._can_continue(peer, peer_index := max(snapshot_index, progress.match)):
                index = min(index, peer_index)
        return index

    def _can_continue(self, peer: str, index: int) -> bool:
        """Return whether a peer is alive, and the log has all entries after an index."""
        progress = self._driver.raft.status().peers.get(peer)
        is_alive = progress is not None and progress.heard_ticks_ago < self._settings.raft.snapshot_ticks
        return is_alive and index + 1 >= self._journal.first_index()

    def _on_opened(self, sending: _Sending, sender: SnapshotSender | Exception) -> None:
        """Begin to send once the file is open, or close it again if the transfer has ended meanwhile."""
        if isinstance(sender, Exception):
            self._send_messages(sending, sender)
            return
        sending.sender = sender
        is_current = self._sendings.get(sending.request.to) is sending
        self._advance(sending, lambda sender: None if is_current else sender.cancel())

    def _advance(self, sending: _Sending, change: Callable[[SnapshotSender], None]) -> None:
        """Apply ``change`` to a transfer's sender on the sending thread, and then send its next messages."""
        sender = sending.sender
        if sender is None:
            return

        def work() -> list[SnapshotBegin | SnapshotChunk]:
            change(sender)
            return sender.messages()

        self._scheduler.in_thread(THREAD, work, partial(self._send_messages, sending))

    def _send_messages(self, sending: _Sending, messages: list[SnapshotBegin | SnapshotChunk] | Exception) -> None:
        """Send a transfer's next messages. ``messages`` is an exception if the other thread could not produce them."""
        peer = sending.request.to
        # The transfer may have ended while the other thread was reading, and the next one may have begun.
        is_current = self._sendings.get(peer) is sending
        if isinstance(messages, Exception):
            if is_current:
                self._end_transfer(peer, arrived=False)
            self._warn_or_fail(f"Could not send a snapshot to {peer}", messages)
            return
        if not is_current or sending.sender is None:
            return
        for message in messages:
            if isinstance(message, SnapshotBegin):
                # The first message carries the core's request, which the peer processes once it has the whole file.
                self._links.send(peer, (BEGIN, to_wire(sending.request), *message))
            else:
                self._links.send(peer, (CHUNK, *message))
        if sending.sender.state == DONE:
            self._end_transfer(peer, arrived=True)

    def _check_transfers(self) -> None:
        """End the transfers that peers have refused, and retry the silent ones. Runs on a timer."""
        for peer, sending in list(self._sendings.items()):
            if sending.sender is not None and sending.sender.state == REFUSED:
                # Report the refusal only now, or a peer without room would get the start of a snapshot again and again.
                logger.warning("The snapshot for %s did not arrive: %s", peer, sending.sender.reason)
                self._end_transfer(peer, arrived=False)
                continue
            if not sending.was_acked_since_check:
                self._retry(peer, sending)
            sending.was_acked_since_check = False
            # Tell the core that the transfer is still in progress.
            self._driver.report_snapshot(peer, arrived=None)
        self._timer = None
        if self._sendings:
            self._timer = self._scheduler.call_later(self._settings.transfer_retry_ms, self._check_transfers)

    def _retry(self, peer: str, sending: _Sending) -> None:
        """Resend after a silence. A peer that answers heartbeats but not the transfer is busy with a file."""
        is_busy = not sending.was_acked_since_retry and self._can_continue(peer, sending.request.snapshot.index)
        sending.was_acked_since_retry = False
        self._advance(sending, lambda sender: sender.retry(is_busy=is_busy))

    def _end_transfer(self, peer: str, *, arrived: bool | None) -> None:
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
