"""Closes a TLS connection without losing output, and without waiting for an idle client.

A TLS transport hides the output that it has passed to the transport below it, so these functions turn to the socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import socket
from collections.abc import Iterator

from django_keyspace.node.cluster.link import TCP_NOTSENT_LOWAT


def is_sending(transport: asyncio.Transport) -> bool:
    """Return whether output still waits for the client, in the transports or in the kernel."""
    if transport.get_write_buffer_size():
        return True
    with contextlib.suppress(OSError), _socket_of(transport) as connected, contextlib.ExitStack() as stack:
        if TCP_NOTSENT_LOWAT is not None:
            # With a low-water mark of one byte, the socket is writable only once the kernel has sent everything.
            connected.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1)
            stack.callback(connected.setsockopt, socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 0)
        selector = stack.enter_context(selectors.DefaultSelector())
        selector.register(connected, selectors.EVENT_WRITE)
        return not selector.select(0)
    return False


def close_without_waiting(transport: asyncio.Transport) -> None:
    """Send the closing alert, and end the input. Otherwise the transport would wait for the client's alert."""
    with contextlib.suppress(OSError), _socket_of(transport) as connected:
        connected.shutdown(socket.SHUT_RD)
    transport.close()


@contextlib.contextmanager
def _socket_of(transport: asyncio.Transport) -> Iterator[socket.socket]:
    """Borrow a transport's socket. uvloop's stand-in for it lacks ``shutdown``."""
    stand_in = transport.get_extra_info("socket")
    if stand_in is None or stand_in.fileno() < 0:
        raise ConnectionResetError
    connected = socket.socket(fileno=stand_in.fileno())
    try:
        yield connected
    finally:
        connected.detach()
