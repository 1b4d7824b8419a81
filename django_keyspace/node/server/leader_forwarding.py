"""Forwards operations from a follower to the leader, for clients whose protocol has no redirects.

All clients share one connection, which keeps their writes in order. Nothing is retried: if the connection fails during a
write, the client gets :class:`UnknownOutcome`.
"""

from __future__ import annotations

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
from django_keyspace.node.config import parse_listen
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
_QUIET_S: Final = 30.0
"""A refusal that comes this long after the previous one belongs to another election."""

Take = Callable[[list[Any]], None]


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
        self._refused_s = self._wait_until_s = -math.inf

    def expects_leader(self, now_s: float) -> bool:
        """Note that an operation has found no leader. Returns True during the first seconds without one."""
        if now_s - self._refused_s > _QUIET_S:
            self._wait_until_s = now_s + ELECTION_WAIT_S
        self._refused_s = now_s
        return now_s < self._wait_until_s

    def found_leader(self) -> None:
        """Note that an operation has succeeded."""
        self._refused_s = -math.inf

    def forward(self, address: str, call: Call, take: Take) -> None:
        """Send an operation to the leader.

        Arguments:
            address: the leader's address.
            call: the operation.
            take: later receives a list with its result or :class:`KeyspaceError`.
        """
        link = self._link
        if link is None or link.is_over or link.address != address:
            # The old connection closes once all its requests are answered.
            if link is not None:
                link.finish()
            link = self._link = LeaderLink(address, self._name, self._secret())
            link.connect(self._tls())
        link.send(call, take)

    def close(self) -> None:
        """End the connection."""
        if self._link is not None:
            self._link.end(NoConnection("The node is shutting down."))


class LeaderLink(asyncio.Protocol):
    """One connection to a leader.

    Arguments:
        address: the leader's address.
        name: this node's name.
        secret: the shared secret, or None.

    Attributes:
        is_over: whether it accepts no more operations.
    """

    def __init__(self, address: str, name: str, secret: bytes | None) -> None:
        self.address = address
        self.is_over = False
        self._loop = asyncio.get_running_loop()
        self._name = name
        self._link = Link(Endpoint(*parse_listen(address)), secret=secret)
        self._transport: asyncio.Transport | None = None
        self._is_greeted = False
        self._waiting: list[tuple[Call, Take]] = []
        self._in_flight: dict[int, tuple[Call, Take]] = {}
        self._heard_s = self._loop.time()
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
            self.end(
                NoConnection(f"The node at {self.address} cannot be reached: {str(error) or 'it does not answer'}.")
            )

    def send(self, call: Call, take: Take) -> None:
        """Send an operation, or queue it until the handshake is complete."""
        if not self._is_busy():
            self._heard_s = self._loop.time()
        if not self._is_greeted or self._transport is None:
            self._waiting.append((call, take))
            return
        try:
            self._transport.write(self._link.request(call[0], call[1:]))
        except KeyspaceError as error:
            self._loop.call_soon(take, [error])
        else:
            self._in_flight[self._link.last_id] = call, take

    def _is_busy(self) -> bool:
        return bool(self._in_flight or self._waiting)

    def _answer(self, request_id: int, result: Any) -> None:
        asked = self._in_flight.pop(request_id, None)
        if asked is not None:
            asked[1]([result])
        if self.is_over:
            self.finish()

    # Event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._link.hello(self._name))

    def data_received(self, data: bytes) -> None:
        """Complete the handshake, or deliver answers."""
        self._heard_s = self._loop.time()
        try:
            answers = self._link.receive(data)
        except KeyspaceError as error:
            self.end(error)
            return
        for request_id, status, result in answers:
            self._answer(request_id, result if status == OK else _error(status, result))
        if self._link.ended_by is not None:
            self.end(self._link.ended_by)
        elif not self._is_greeted and self._link.node is not None and self._transport is not None:
            self._is_greeted = True
            self._transport.write(self._link.proof() or b"")
            waiting, self._waiting = self._waiting, []
            for call, take in waiting:
                self.send(call, take)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the pending operations."""
        self._transport = None
        self.end(NoConnection(f"The connection to the node at {self.address} has ended."))

    # Closing

    def _check_timeout(self) -> None:
        """Close the connection if the leader has stopped answering."""
        self._timer = self._loop.call_later(ANSWER_TIMEOUT_S / 4, self._check_timeout)
        if self._is_busy() and self._loop.time() - self._heard_s > ANSWER_TIMEOUT_S:
            self.end(NoConnection(f"The node at {self.address} has not answered for {ANSWER_TIMEOUT_S:.0f} seconds."))

    def finish(self) -> None:
        """Accept no more operations, and close once all are answered."""
        self.is_over = True
        if not self._is_busy():
            self.end(NoConnection("The connection is not needed any more."))

    def end(self, reason: KeyspaceError) -> None:
        """Close the connection, and fail the pending operations."""
        self.is_over = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._transport is not None:
            self._transport.abort()
            self._transport = None
        sent = self._in_flight
        unsent = self._waiting
        self._in_flight = {}
        self._waiting = []
        # A goodbye from the leader means that it has not applied the requests that it did not answer.
        is_goodbye = reason is self._link.ended_by and isinstance(reason, NoConnection)
        for call, take in sent.values():
            take(
                [
                    UnknownOutcome(f"{reason} The write may or may not have been applied.")
                    if call[0] in CHANGES and not is_goodbye
                    else reason
                ]
            )
        for _, take in unsent:
            take([reason])


def _error(status: str, result: Any) -> KeyspaceError:
    """Decode an error answer, without the address that ``NotLeader`` carries."""
    sentence = result[0] if isinstance(result, tuple) and result else result
    return error_from_code(status, str(sentence))
