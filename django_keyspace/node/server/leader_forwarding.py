"""Forwards operations from a follower to the leader, for clients whose protocol has no redirects.

All clients share one connection, which keeps their writes in order. Nothing is retried: if the connection fails during a
write, the client gets :class:`UnknownOutcome`.
"""

import asyncio
import math
import ssl
from collections.abc import Callable
from typing import Any, Final, cast

from django_keyspace.exceptions import (
    KeyspaceError,
    NoConnection,
    UnknownOutcome,
    error_from_code,
)
from django_keyspace.node.settings.config import parse_listen
from django_keyspace.operations import CHANGES, Call
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.frames import (
    OK,
)
from django_keyspace.protocol.link import Link
from django_keyspace.protocol.name_lookup import connect_protocol

CONNECT_TIMEOUT_S: Final = 5.0
ANSWER_TIMEOUT_S: Final = 10.0
"""The connection is dropped if the leader is silent for this long while requests are in flight."""
ELECTION_WAIT_S: Final = 3.0
"""How long commands wait for a new leader. It is less than the timeouts of common clients, which resend commands."""
_NEW_ELECTION_AFTER_S: Final = 30.0
"""A refusal that comes this long after the previous one belongs to another election."""

type OnResult = Callable[[list[Any]], None]


class Forwarder:
    """Keeps a connection to the current leader.

    Arguments:
        name: this node's name, which the leader shows to operators.
        secret: returns the shared secret, or None.
        tls: returns the TLS context for connections to other nodes, or None.
    """

    def __init__(self, name: str, secret: Callable[[], bytes | None], tls: Callable[[], ssl.SSLContext | None]) -> None:
        self._name = name
        self._secret = secret
        self._tls = tls
        self._link: LeaderLink | None = None
        self._last_refusal_s = self._wait_until_s = -math.inf

    def expects_leader(self, now_s: float) -> bool:
        """Note that an operation has found no leader, and return whether it should wait for one.

        That is so for :data:`ELECTION_WAIT_S` after the first such refusal. Later operations fail at once.
        """
        if now_s - self._last_refusal_s > _NEW_ELECTION_AFTER_S:
            self._wait_until_s = now_s + ELECTION_WAIT_S
        self._last_refusal_s = now_s
        return now_s < self._wait_until_s

    def found_leader(self) -> None:
        """Note that an operation has succeeded."""
        self._last_refusal_s = -math.inf

    def forward(self, address: str, call: Call, on_result: OnResult) -> None:
        """Send an operation to the leader, over a new connection if the leader has changed or the last one has ended.

        Arguments:
            address: the leader's address.
            call: the operation.
            on_result: later receives a list with its result or :class:`KeyspaceError`.
        """
        link = self._link
        if link is None or link.is_closing or link.address != address:
            # The old connection closes once all its requests are answered.
            if link is not None:
                link.close_when_idle()
            link = self._link = LeaderLink(address, self._name, self._secret())
            link.connect(self._tls())
        link.send(call, on_result)

    def close(self) -> None:
        """End the connection."""
        if self._link is not None:
            self._link.abort(NoConnection("The node is shutting down."))


class LeaderLink(asyncio.Protocol):
    """One connection to a leader. ``_link`` implements the client's side of the protocol, without doing any I/O.

    Arguments:
        address: the leader's address.
        name: this node's name.
        secret: the shared secret, or None.

    Attributes:
        is_closing: whether it accepts no more operations.
    """

    def __init__(self, address: str, name: str, secret: bytes | None) -> None:
        self.address = address
        self.is_closing = False
        self._loop = asyncio.get_running_loop()
        self._name = name
        self._link = Link(Endpoint(*parse_listen(address)), secret=secret)
        self._transport: asyncio.Transport | None = None
        self._is_handshake_done = False
        # Calls with their callbacks: those that wait for the handshake, and by request id, those that were sent.
        self._unsent: list[tuple[Call, OnResult]] = []
        self._in_flight: dict[int, tuple[Call, OnResult]] = {}
        self._silent_since_s = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def connect(self, tls: ssl.SSLContext | None) -> None:
        """Start connecting. Operations are queued meanwhile."""
        self._task = self._loop.create_task(self._connect(tls))
        self._timer = self._loop.call_later(ANSWER_TIMEOUT_S, self._check_timeout)

    async def _connect(self, tls: ssl.SSLContext | None) -> None:
        host, port, _ = self._link.endpoint
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await connect_protocol(lambda: self, host, port, tls)
        except (OSError, TimeoutError) as error:
            self.abort(
                NoConnection(f"The node at {self.address} cannot be reached: {str(error) or 'it does not answer'}.")
            )

    def send(self, call: Call, on_result: OnResult) -> None:
        """Send an operation, or queue it until the handshake is complete."""
        # The leader's silence while it had nothing to answer does not count towards the timeout.
        if not self._has_pending_calls():
            self._silent_since_s = self._loop.time()
        if not self._is_handshake_done or self._transport is None:
            self._unsent.append((call, on_result))
            return
        try:
            self._transport.write(self._link.request(call[0], call[1:]))
        except KeyspaceError as error:
            self._loop.call_soon(on_result, [error])
        else:
            self._in_flight[self._link.last_id] = call, on_result

    def _has_pending_calls(self) -> bool:
        return bool(self._in_flight or self._unsent)

    def _deliver_result(self, request_id: int, result: Any) -> None:
        call_and_callback = self._in_flight.pop(request_id, None)
        if call_and_callback is not None:
            call_and_callback[1]([result])
        if self.is_closing:
            self.close_when_idle()

    # Event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._link.hello(self._name))

    def data_received(self, data: bytes) -> None:
        """Deliver the leader's replies. After its hello, complete the handshake and send the queued calls."""
        self._silent_since_s = self._loop.time()
        try:
            replies = self._link.receive(data)
        except KeyspaceError as error:
            self.abort(error)
            return
        for request_id, status, result in replies:
            self._deliver_result(request_id, result if status == OK else _decode_error(status, result))
        # The link sets ended_by when the leader announces that it closes, and node when its hello arrives.
        if self._link.ended_by is not None:
            self.abort(self._link.ended_by)
        elif not self._is_handshake_done and self._link.node is not None and self._transport is not None:
            self._is_handshake_done = True
            self._transport.write(self._link.proof() or b"")
            unsent, self._unsent = self._unsent, []
            for call, on_result in unsent:
                self.send(call, on_result)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the pending operations."""
        self._transport = None
        self.abort(NoConnection(f"The connection to the node at {self.address} has ended."))

    # Closing

    def _check_timeout(self) -> None:
        """Close the connection if the leader has stopped answering."""
        self._timer = self._loop.call_later(ANSWER_TIMEOUT_S / 4, self._check_timeout)
        if self._has_pending_calls() and self._loop.time() - self._silent_since_s > ANSWER_TIMEOUT_S:
            self.abort(NoConnection(f"The node at {self.address} has not answered for {ANSWER_TIMEOUT_S:.0f} seconds."))

    def close_when_idle(self) -> None:
        """Accept no more operations, and close once all are answered."""
        self.is_closing = True
        if not self._has_pending_calls():
            self.abort(NoConnection("The connection is not needed any more."))

    def abort(self, reason: KeyspaceError) -> None:
        """Close the connection, and fail the pending operations with ``reason``.

        A write that was sent may have been applied, so it fails with :class:`UnknownOutcome` instead.
        """
        self.is_closing = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._transport is not None:
            self._transport.abort()
            self._transport = None
        sent = self._in_flight
        unsent = self._unsent
        self._in_flight = {}
        self._unsent = []
        # A goodbye from the leader means that it has not applied the requests that it did not answer.
        is_goodbye = reason is self._link.ended_by and isinstance(reason, NoConnection)
        for call, on_result in sent.values():
            on_result(
                [
                    UnknownOutcome(f"{reason} The write may or may not have been applied.")
                    if call[0] in CHANGES and not is_goodbye
                    else reason
                ]
            )
        for _, on_result in unsent:
            on_result([reason])


def _decode_error(status: str, result: Any) -> KeyspaceError:
    """Decode an error answer, without the address that ``NotLeader`` carries."""
    message = result[0] if isinstance(result, tuple) and result else result
    return error_from_code(status, str(message))
