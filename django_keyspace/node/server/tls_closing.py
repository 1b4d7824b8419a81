"""Closes a TLS connection without losing output, and without waiting for an idle client.

A TLS transport hides the output that it has passed to the transport below it, so these functions turn to the socket.
"""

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
    with contextlib.suppress(OSError), _borrow_socket(transport) as raw_socket, contextlib.ExitStack() as stack:
        if TCP_NOTSENT_LOWAT is not None:
            # With a low-water mark of one byte, the socket is writable only once the kernel has sent everything.
            raw_socket.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1)
            stack.callback(raw_socket.setsockopt, socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 0)
        selector = stack.enter_context(selectors.DefaultSelector())
        selector.register(raw_socket, selectors.EVENT_WRITE)
        return not selector.select(0)
    return False


def close_without_waiting(transport: asyncio.Transport) -> None:
    """Send the closing alert, and end the input. Otherwise the transport would wait for the client's alert."""
    with contextlib.suppress(OSError), _borrow_socket(transport) as raw_socket:
        raw_socket.shutdown(socket.SHUT_RD)
    transport.close()


@contextlib.contextmanager
def _borrow_socket(transport: asyncio.Transport) -> Iterator[socket.socket]:
    """Yield a real socket object for a transport, and leave it open. uvloop's own wrapper lacks ``shutdown``."""
    wrapper = transport.get_extra_info("socket")
    if wrapper is None or wrapper.fileno() < 0:
        raise ConnectionResetError
    raw_socket = socket.socket(fileno=wrapper.fileno())
    try:
        yield raw_socket
    finally:
        raw_socket.detach()
