"""The connection of a Redis client. Commands take effect, and are answered, in the order in which they were sent.

A *blocking pop*, such as ``BLPOP``, polls. While it finds nothing, its result is a ``Waiter``, and the connection tries
again after a pause. The client's later commands stay in the backlog meanwhile.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, Final

from django_keyspace.dialects.redis.blocking import COMMAND_NAMES, Waiter
from django_keyspace.dialects.redis.errors import error_reply
from django_keyspace.dialects.redis.protocol import ErrorReply, RedisRequest, RequestReader, encode, encode_in_parts
from django_keyspace.dialects.redis.session import Listener, Session
from django_keyspace.dialects.redis.table import Context
from django_keyspace.dialects.redis.values import EVICTABLE
from django_keyspace.exceptions import KeyspaceError, Overloaded, ProtocolError
from django_keyspace.node.server.base_connection import BYTES_IN_FLIGHT_MAX, HANDSHAKE_TIMEOUT_S, BaseConnection
from django_keyspace.node.server.foreign_calls import HeldReply, StepRunner
from django_keyspace.node.server.interfaces import Service
from django_keyspace.node.server.output_memory import OUTPUT_BYTES_HIGH
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol.frames import ClientHello
from django_keyspace.store.records.record import REDIS_KEY

_OVERLAPPING: Final = ("read", "write")
"""Kinds of commands that may be in flight together with others of the same kind."""
_SLOT_BYTES: Final = 512
BYTES_BEHIND_WAITER_MAX: Final = 1024 * 1024
"""What a client may send during a blocking pop. Reading goes on meanwhile, since only that shows that a client has left."""


class RedisConnection(BaseConnection):
    """Serves one client of the Redis protocol."""

    def __init__(self, service: Service, listener: Listener, loop: asyncio.AbstractEventLoop, flags: int) -> None:
        super().__init__(service, loop)
        self._reader = RequestReader(service.hello.frame_bytes_max)
        self._runner = StepRunner(service, self, loop, evictable=bool(flags & EVICTABLE))
        context = Context(0, service.limits, service.store.log_time_ms, flags=flags)
        self._session = Session(listener, self.peer, context, lambda: self._input_ended)
        self._backlog: deque[RedisRequest] = deque()
        self._replies: deque[list[bytes]] = deque()  # a slot for each request, empty until its reply is ready
        self._unqueued_bytes = (
            0  # the memory of the replies that are ready, but wait for the disk or for an earlier one
        )
        self._kind_in_flight = ""
        self._is_in_blocking_pop = False  # from the start of a blocking pop to its reply
        # How much the client has sent during blocking pops: see BYTES_BEHIND_WAITER_MAX.
        self._bytes_sent_during_pop = 0

    def client_hello(self) -> ClientHello:
        """Describe the client by the names that it has set."""
        return ClientHello(process=self._session.name, site="(Redis)", release=self._session.library)

    def watch(self, observer: Callable[[Any], None] | None) -> None:
        """Pass each operation to ``observer``, or stop doing so if it is None."""
        self._runner.observer = observer

    def _on_open(self) -> None:
        self._session.listener.sessions.add(self._session)
        if not self._session.is_authenticated:
            self._set_timer(HANDSHAKE_TIMEOUT_S, self.abort)

    def _login_failure(self) -> str | None:
        return self._session.login_failure

    def connection_lost(self, error: Exception | None) -> None:
        """Unregister the connection and its session."""
        self._session.listener.sessions.discard(self._session)
        super().connection_lost(error)

    def data_received(self, data: bytes) -> None:
        """Serve the requests that are complete."""
        if not self._input_ended:
            if self._is_in_blocking_pop:
                self._bytes_sent_during_pop += len(data)
            self._parse(data)
            self.make_progress()

    def _parse(self, data: bytes) -> None:
        self._reader.is_restricted = not self._session.is_authenticated
        self._backlog.extend(self._reader.feed(data))

    def _serve_backlog(self) -> None:
        """Start the commands of the backlog in order, until one has to wait."""
        backlog = self._backlog
        session = self._session
        while backlog and not self._is_in_blocking_pop and self._may_serve():
            kind = session.kind_of(backlog[0])
            # Only a run of plain reads, or of plain writes, may overlap, since the node keeps those in order.
            # A command whose reply waits for the disk has finished, so the writes of a pipeline share their syncs.
            if self._in_flight > self._delayed_replies and (kind != self._kind_in_flight or kind not in _OVERLAPPING):
                return
            # False means that the node is full, and has disconnected the client.
            if not self._admit_if_authenticated():
                return
            self._kind_in_flight = kind
            began_s = perf_counter()
            request = backlog.popleft()
            # COMMAND_NAMES are the blocking pops. Inside MULTI, they have another kind, and do not block.
            self._is_in_blocking_pop = kind == "multistep" and request[0].lower() in COMMAND_NAMES
            self._start_command(session.execute(request), sum(map(len, request)))
            if session.is_leaving:
                # make_progress() closes the connection after the last reply.
                self._input_ended = self._leaving = True
                backlog.clear()
            elif self._reader.is_restricted and self._admit_if_authenticated():
                # Before authentication, the reader returns one request at a time. Fetch the next from its buffer.
                self._parse(b"")
            self._charge_turn(began_s)
        # Report malformed input only after the valid commands before it have started.
        if self._reader.error is not None and not backlog:
            self.leave(self._reader.error)

    def _admit_if_authenticated(self) -> bool:
        """Count the client against the connection limit once it has authenticated.

        Returns False if the client was disconnected because the node is full.
        """
        return self._is_admitted or not self._session.is_authenticated or self._admit()

    def _start_command(self, steps: Steps[object], size_bytes: int) -> None:
        """Run a command, and reserve a slot for its reply behind those of earlier commands."""
        slot: list[bytes] = []
        self._replies.append(slot)
        self._in_flight += 1
        self._in_flight_bytes += size_bytes
        self._runner.run(steps, size_bytes, partial(self._on_command_done, slot, size_bytes))

    def _retry_blocking_pop(self, waiter: Waiter, size_bytes: int) -> None:
        self._start_command(waiter.attempt(), size_bytes)
        self.make_progress()

    def _on_command_done(self, slot: list[bytes], size_bytes: int, reply: object) -> None:
        """Encode a command's reply into its slot, and queue the replies that no earlier command holds back.

        ``reply`` may be an exception. It may also be the ``Waiter`` of a blocking pop that has found nothing yet,
        which is then tried again after a pause.
        """
        self._in_flight -= 1
        self._in_flight_bytes -= size_bytes
        hold = None
        if isinstance(reply, HeldReply):
            reply, hold = reply
        if isinstance(reply, Waiter):
            if self._bytes_sent_during_pop <= BYTES_BEHIND_WAITER_MAX:
                # The next attempt gets a new slot. The pause is not in flight, so it does not delay closing.
                self._replies.pop()
                if not self._input_ended:
                    self._set_timer(reply.next_pause_s(), partial(self._retry_blocking_pop, reply, size_bytes))
                return
            reply = ErrorReply("ERR more than 1 MiB of commands follow this blocking pop. Wait for its reply first.")
        self._is_in_blocking_pop = False
        if not self._backlog:  # or each blocking pop of a pipeline would let the backlog grow further
            self._bytes_sent_during_pop = 0
        version = self._session.version
        try:
            parts = encode_in_parts(error_reply(reply) if isinstance(reply, Exception) else reply, version)
            reply_bytes = sum(map(len, parts))
            if reply_bytes <= OUTPUT_BYTES_HIGH:
                parts = [b"".join(parts)]
            # A large reply is refused if memory is short, but only if the command has not written anything.
            elif not self._runner.has_written:
                self._service.output_budget.require_room(reply_bytes)
        except (TypeError, ValueError, MemoryError, Overloaded) as error:
            parts = [encode(error_reply(error), version)]
        self._unqueued_bytes += _memory_of(parts)
        if hold is None:
            self._fill_slot(slot, parts)
            return
        self._in_flight += 1
        self._delayed_replies += 1
        hold(partial(self._release_reply, slot, parts, version))

    def _release_reply(
        self, slot: list[bytes], parts: list[bytes], version: int, sync_error: KeyspaceError | None
    ) -> None:
        """Put a reply that has waited for the disk into its slot."""
        self._in_flight -= 1
        self._delayed_replies -= 1
        if sync_error is not None:
            self._unqueued_bytes -= _memory_of(parts)
            parts = [encode(error_reply(sync_error), version)]
            self._unqueued_bytes += _memory_of(parts)
        self._fill_slot(slot, parts)
        self._service.unflushed.add(self)

    def _fill_slot(self, slot: list[bytes], parts: list[bytes]) -> None:
        """Put a reply into its slot, and queue the replies that no earlier command holds back."""
        slot += parts
        # The slots are in the order of the commands. An empty one holds back those behind it.
        replies = self._replies
        while replies and replies[0]:
            self._unqueued_bytes -= _memory_of(replies[0])
            for part in replies.popleft():
                self._queue_output(part)

    def _may_serve(self) -> bool:
        return self._unqueued_bytes < BYTES_IN_FLIGHT_MAX and super()._may_serve()

    def _has_backlog(self) -> bool:
        """Return whether commands are waiting. A few behind a blocking pop do not count, so that reading goes on."""
        if self._is_in_blocking_pop:
            return self._bytes_sent_during_pop > BYTES_BEHIND_WAITER_MAX
        return bool(self._backlog)

    def _drop_backlog(self) -> None:
        self._backlog.clear()

    def _closing_message(self, reason: KeyspaceError) -> bytes:
        if isinstance(reason, Overloaded):
            return encode(ErrorReply("ERR max number of clients reached"), 2)
        return encode(ErrorReply(f"ERR Protocol error: {reason}"), 2) if isinstance(reason, ProtocolError) else b""


def _memory_of(parts: list[bytes]) -> int:
    """Estimate the memory that an encoded reply takes while it waits."""
    return _SLOT_BYTES + sum(map(len, parts))


def redis_factory(
    service: Service, loop: asyncio.AbstractEventLoop, *, evictable: bool = False
) -> Callable[[], RedisConnection]:
    """Return the protocol factory of a Redis listener."""
    return partial(RedisConnection, service, Listener(service), loop, EVICTABLE if evictable else REDIS_KEY)
