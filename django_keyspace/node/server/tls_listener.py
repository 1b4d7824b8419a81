"""Accepts TLS connections, and counts them as unauthenticated during the handshake.

asyncio's servers report a connection only after its TLS handshake, so stalled handshakes would escape the connection limit.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Final, Protocol

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.node.security.audit_log import AuditLog, Caller, caller_at
from django_keyspace.node.server.interfaces import SPARE_CONNECTIONS
from django_keyspace.node.server.unauthenticated import UnauthenticatedConnections

logger = logging.getLogger("django_keyspace.node")

HANDSHAKE_TIMEOUT_S: Final = 10.0
NO_FILES_PAUSE_S: Final = 0.5


class TlsServer(Protocol):
    """The parts of the server that a TLS listener uses."""

    audit_log: AuditLog
    connections_max: int
    unauthenticated: UnauthenticatedConnections

    @property
    def known_connections(self) -> int:
        """Return how many connections are past their handshake."""


class _Handshake:
    """A connection whose TLS handshake is in progress."""

    def __init__(self, connection: socket.socket, caller: Caller) -> None:
        self.connection = connection
        self.caller = caller

    def abort(self) -> None:
        """Shut the socket down, which fails the handshake."""
        with contextlib.suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)


class TlsListener:
    """Accepts connections on a socket until it is closed.

    Arguments:
        server: the server that owns the connections.
        listening: the listening socket.
        context: the server's TLS settings.
        factory: creates the protocol object of a connection after its handshake.
    """

    def __init__(
        self,
        server: TlsServer,
        listening: socket.socket,
        context: ssl.SSLContext,
        factory: Callable[[], asyncio.BaseProtocol],
    ) -> None:
        self._server = server
        self._listening = listening
        self._context = context
        self._factory = factory
        self._log = RateLimitedLog(logger)
        self._handshake_tasks: set[asyncio.Task[None]] = set()
        self._accept_task = asyncio.get_running_loop().create_task(self._accept())

    def close(self) -> None:
        """Stop accepting connections, and cancel pending handshakes."""
        self._accept_task.cancel()
        for task in self._handshake_tasks:
            task.cancel()

    async def _accept(self) -> None:
        """Accept connections until cancelled, and start a task for each one's handshake. Then close the socket."""
        loop = asyncio.get_running_loop()
        with self._listening:
            while True:
                try:
                    connection, address = await loop.sock_accept(self._listening)
                except OSError as error:  # the client disconnected, or no file descriptor is left
                    message = f"A connection could not be accepted: {error.strerror or error}."
                    self._log.log(logging.WARNING, ("accept",), message)
                    await asyncio.sleep(NO_FILES_PAUSE_S)
                    continue
                connection.setblocking(False)
                caller = caller_at(address, self._listening.getsockname())
                task = loop.create_task(self._run_handshake(_Handshake(connection, caller)))
                self._handshake_tasks.add(task)
                task.add_done_callback(self._handshake_tasks.discard)

    async def _run_handshake(self, handshake: _Handshake) -> None:
        """Run the TLS handshake, and pass the connection to a new protocol object.

        The connection counts as unauthenticated meanwhile. It is closed if there is no room for it, or if the
        handshake fails.
        """
        server = self._server
        connection = handshake.connection
        limit = server.connections_max + SPARE_CONNECTIONS
        try:
            if server.unauthenticated.add_handshake(handshake, server.known_connections, limit):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                await asyncio.get_running_loop().connect_accepted_socket(
                    self._factory, connection, ssl=self._context, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
                )
            else:
                connection.close()
        except ssl.SSLError as error:
            server.audit_log.failed_login(handshake.caller, f"The TLS handshake failed: {error.reason or error}.")
            connection.close()
        except OSError as error:  # the client left, ran out of time, or was dropped to make room
            logger.debug("A TLS handshake failed: %s", error)
            connection.close()
        finally:
            server.unauthenticated.discard_handshake(handshake)


class _AbsentServer:
    """Stands in for the server of a node that is still looking for its cluster."""

    known_connections = 0

    def __init__(self, connections_max: int) -> None:
        self.audit_log = AuditLog()
        self.connections_max = connections_max
        self.unauthenticated = UnauthenticatedConnections()


async def listen_without_server(
    connections_max: int, listening: socket.socket, context: ssl.SSLContext, factory: Callable[[], asyncio.BaseProtocol]
) -> TlsListener:
    """Return a listener for a node that has no server yet. Unlike asyncio's, it logs and limits handshakes."""
    listening.listen()
    listener = TlsListener(_AbsentServer(connections_max), listening, context, factory)
    await asyncio.sleep(0)  # the listener's task closes the socket, but only if it has started
    return listener
