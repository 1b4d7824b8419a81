"""The connection of a Kyoto Tycoon or Tokyo Tyrant client. Requests run one at a time.

Both protocols have *silent writes*, which get no reply. A client cannot wait for those, so the node does: a request
with a reply starts only after the silent writes that were counted before it, on any connection of the listener.
"""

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
from django_keyspace.node.server.foreign_calls import HeldReply, StepRunner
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

    Attributes:
        begun: how many have started, or are next in line on their connection.
        ended: how many of those have finished, or were dropped.
        waiting: the connections to wake when another one ends.
    """

    def __init__(self) -> None:
        self.begun = 0
        self.ended = 0
        self.waiting: set[DialectConnection] = set()


class DialectConnection(BaseConnection):
    """Serves one client.

    Arguments:
        make_dialect: creates the parser of the client's protocol.
        silent_writes: the counters of the listener.
    """

    def __init__(
        self,
        make_dialect: Callable[[Service], Dialect],
        silent_writes: SilentWrites,
        service: Service,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(service, loop)
        self._dialect = make_dialect(service)
        self._runner = StepRunner(service, self, loop)
        self._backlog: deque[Request] = deque()
        self._silent_writes = silent_writes
        self._silent_writes_to_await: int | None = None
        self._counted_silent_writes = 0  # silent writes at the front of the backlog, which count as begun
        # Whether the request in flight has a reply.
        self._owes_reply = False

    def client_hello(self) -> ClientHello:
        """Describe the client by its protocol."""
        return ClientHello(site=f"({self._dialect.name})")

    def watch(self, observer: Callable[[Any], None] | None) -> None:
        """Pass each operation to ``observer``, or stop doing so if it is None."""
        self._runner.observer = observer

    def _on_open(self) -> None:
        self._admit()

    def data_received(self, data: bytes) -> None:
        """Add the complete requests to the backlog, and schedule serving them."""
        if self._input_ended:
            return
        for request in self._dialect.feed(data):
            # Count a silent write as begun already if only counted silent writes are ahead of it, in the backlog or in
            # flight. A request with a reply that is ahead of it could otherwise wait for it forever.
            if request.is_silent and self._counted_silent_writes == len(self._backlog) and not self._owes_reply:
                self._counted_silent_writes += 1
                self._silent_writes.begun += 1
            self._backlog.append(request)
        self._input_ended = self._dialect.is_over
        # Deferred until all sockets are read: an earlier silent write may be waiting on another one.
        self._loop.call_soon(self.make_progress)

    def _serve_backlog(self) -> None:
        """Start the requests in order, each after the previous one has finished."""
        while self._backlog and not self._in_flight and self._may_start(self._backlog[0]):
            request = self._backlog.popleft()
            began_s = perf_counter()
            # Count a silent write as begun, unless data_received() has done so.
            if self._counted_silent_writes:
                self._counted_silent_writes -= 1
            elif request.is_silent:
                self._silent_writes.begun += 1
            self._in_flight = 1
            self._owes_reply = not request.is_silent
            # _may_start() works this out anew for the next request.
            self._silent_writes_to_await = None
            self._runner.run(request.steps, request.size_bytes, self._on_request_done, is_silent=request.is_silent)
            self._charge_turn(began_s)

    def _may_start(self, request: Request) -> bool:
        """Return whether the next request may start. One with a reply waits for the silent writes begun so far."""
        if request.is_silent:  # it adds no output, and other connections may be waiting for it
            return True
        # Fixed at the first check, so that later silent writes cannot postpone the request forever.
        if self._silent_writes_to_await is None:
            self._silent_writes_to_await = self._silent_writes.begun
        if self._silent_writes.ended < self._silent_writes_to_await:
            self._silent_writes.waiting.add(self)
            return False
        return self._may_serve()

    def _on_request_done(self, reply: object) -> None:
        """Queue the reply to the request in flight, or count a silent write as ended.

        ``reply`` is the encoded reply, or the unexpected exception that the request has raised.
        """
        if isinstance(reply, HeldReply):
            reply.hold(partial(self._release_reply, reply.reply))
            return
        if not isinstance(reply, bytes):
            logger.error("Unexpected error in a %s request", self._dialect.name, exc_info=cast("Exception", reply))
            reply = self._dialect.refusal(KeyspaceError("The node failed. See its log."))
        # A large reply is refused if memory is short, but only if the request has not written anything.
        elif len(reply) > OUTPUT_BYTES_HIGH and not self._runner.has_written:
            try:
                self._service.output_budget.require_room(len(reply))
            except Overloaded as error:
                reply = self._dialect.refusal(error)
        if self._owes_reply:
            self._queue_output(reply)
        else:
            self._end_silent_writes(1)
        self._in_flight = 0
        self._owes_reply = False

    def _release_reply(self, reply: object, sync_error: KeyspaceError | None) -> None:
        """Queue a reply that has waited for the disk."""
        if sync_error is None:
            self._on_request_done(reply)
        else:
            self._on_request_done(self._dialect.refusal(sync_error))
            self.leave(sync_error)  # a refusal has one form for all commands, so the client may wait for more of it
        self._service.unflushed.add(self)

    def _end_silent_writes(self, number: int) -> None:
        """Count silent writes as ended, and let the waiting connections check again."""
        self._silent_writes.ended += number
        while number and self._silent_writes.waiting:
            self._loop.call_soon(self._silent_writes.waiting.pop().make_progress)

    def _has_backlog(self) -> bool:
        return bool(self._backlog)

    def _drop_backlog(self) -> None:
        self._backlog.clear()
        self._end_silent_writes(self._counted_silent_writes)
        self._counted_silent_writes = 0

    def _closing_message(self, reason: KeyspaceError) -> bytes:
        return self._dialect.refusal(reason) if isinstance(reason, Overloaded) else b""


def dialect_factory(
    make_dialect: Callable[[Service], Dialect], service: Service, loop: asyncio.AbstractEventLoop
) -> Callable[[], DialectConnection]:
    """Return the protocol factory of a listener."""
    return partial(DialectConnection, make_dialect, SilentWrites(), service, loop)
