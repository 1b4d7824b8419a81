"""The connection of a Kyoto Tycoon or Tokyo Tyrant client. Requests run one at a time."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from time import perf_counter
from typing import Any, Protocol, cast

from django_keyspace.exceptions import KeyspaceError, Overloaded
from django_keyspace.node.kyoto.feeding import Request
from django_keyspace.node.server.base_connection import BaseConnection
from django_keyspace.node.server.foreign_calls import StepRunner
from django_keyspace.node.server.interfaces import Service
from django_keyspace.node.server.output_memory import OUTPUT_BYTES_HIGH
from django_keyspace.protocol.frames import ClientHello

logger = logging.getLogger("django_keyspace.node")


class Dialect(Protocol):
    """One connection's side of a protocol, without a socket.

    Attributes:
        name: the protocol's name.
        is_over: whether the connection closes after the pending replies.
    """

    name: str
    is_over: bool

    def feed(self, data: bytes) -> Iterable[Request]:
        """Parse received bytes, and return the complete requests. Their steps return the encoded reply."""

    def refusal(self, error: KeyspaceError) -> bytes:
        """Encode an error reply."""


class SilentWrites:
    """Counts the writes without a reply, over all connections of a listener.

    A client may send such a write on one connection and read the key on another, so later requests wait for it.
    """

    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        self.waiting: set[DialectConnection] = set()


class DialectConnection(BaseConnection):
    """Serves one client.

    Arguments:
        make: creates the parser of the client's protocol.
        silent: the counters of the listener.
    """

    def __init__(
        self,
        make: Callable[[Service], Dialect],
        silent: SilentWrites,
        service: Service,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(service, loop)
        self._dialect = make(service)
        self._runner = StepRunner(service, self, loop)
        self._backlog: deque[Request] = deque()
        self._silent = silent
        self._waits_for: int | None = None
        self._announced = 0  # silent writes at the front of the backlog, which count as begun
        self._owes_reply = False

    def client_hello(self) -> ClientHello:
        """Describe the client by its protocol."""
        return ClientHello(site=f"({self._dialect.name})")

    def watch(self, note: Callable[[Any], None] | None) -> None:
        """Pass each operation to ``note``, or stop doing so if it is None."""
        self._runner.note = note

    def _opened(self) -> None:
        self._admit()

    def data_received(self, data: bytes) -> None:
        """Serve the requests that are complete."""
        if self._input_ended:
            return
        for request in self._dialect.feed(data):
            if request.is_silent and self._announced == len(self._backlog) and not self._owes_reply:
                self._announced += 1
                self._silent.begun += 1
            self._backlog.append(request)
        self._input_ended = self._dialect.is_over
        # Deferred until all sockets are read: an earlier silent write may be waiting on another one.
        self._loop.call_soon(self.group_done)

    def _serve_backlog(self) -> None:
        while self._backlog and not self._in_flight and self._may_start(self._backlog[0]):
            request = self._backlog.popleft()
            began_s = perf_counter()
            if self._announced:
                self._announced -= 1
            elif request.is_silent:
                self._silent.begun += 1
            self._in_flight = 1
            self._owes_reply = not request.is_silent
            self._waits_for = None
            self._runner.run(request.steps, request.size_bytes, self._reply, is_silent=request.is_silent)
            self._served(began_s)

    def _may_start(self, request: Request) -> bool:
        if request.is_silent:  # it adds no output, and other connections may be waiting for it
            return True
        if self._waits_for is None:
            self._waits_for = self._silent.begun
        if self._silent.ended < self._waits_for:
            self._silent.waiting.add(self)
            return False
        return self._may_serve()

    def _reply(self, reply: object) -> None:
        if not isinstance(reply, bytes):
            logger.error("Unexpected error in a %s request", self._dialect.name, exc_info=cast("Exception", reply))
            reply = self._dialect.refusal(KeyspaceError("The node failed. See its log."))
        elif len(reply) > OUTPUT_BYTES_HIGH and not self._runner.has_written:
            try:
                self._service.outputs.require_room(len(reply))
            except Overloaded as error:
                reply = self._dialect.refusal(error)
        if self._owes_reply:
            self._put(reply)
        else:
            self._end_silent_writes(1)
        self._in_flight = 0
        self._owes_reply = False

    def _end_silent_writes(self, number: int) -> None:
        self._silent.ended += number
        while number and self._silent.waiting:
            self._loop.call_soon(self._silent.waiting.pop().group_done)

    def _has_backlog(self) -> bool:
        return bool(self._backlog)

    def _drop_backlog(self) -> None:
        self._backlog.clear()
        self._end_silent_writes(self._announced)
        self._announced = 0

    def _closing_message(self, reason: KeyspaceError) -> bytes:
        return self._dialect.refusal(reason) if isinstance(reason, Overloaded) else b""


def dialect_factory(
    make: Callable[[Service], Dialect], service: Service, loop: asyncio.AbstractEventLoop
) -> Callable[[], DialectConnection]:
    """Return the protocol factory of a listener."""
    return partial(DialectConnection, make, SilentWrites(), service, loop)
