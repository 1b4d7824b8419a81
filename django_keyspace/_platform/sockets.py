"""Socket options and event loops, where systems differ."""

import asyncio
import contextlib
import select
import socket
import struct
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

_KEEPALIVE: Final = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}
"""TCP keepalive settings (seconds and attempts) for idle connections. The probes keep firewall entries alive."""


def has_peer_closed(descriptor: int) -> bool:
    """Return whether the peer has closed its side of a socket, without reading from it. Only Linux tells."""
    if sys.platform == "linux" and descriptor >= 0:
        poller = select.poll()
        poller.register(descriptor, select.POLLRDHUP)
        return bool(poller.poll(0))
    return False


def enable_keepalive(connected: socket.socket) -> None:
    """Let the system probe an idle TCP connection, with the options that it has."""
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, number in _KEEPALIVE.items():
        if hasattr(socket, name):
            with contextlib.suppress(OSError):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), number)


if sys.platform == "win32":
    LOOP_SOCKETS_MAX: Final[int | None] = 512
    """How many sockets the loop of :func:`new_event_loop` can watch; None for any number."""
    FORBIDDEN_PORT_REMEDY: Final = "Windows has reserved the port, or another program holds it. Choose another port."

    def allow_rebinding(listening: socket.socket) -> None:
        """Windows allows it by default. There, ``SO_REUSEADDR`` would let two servers listen on one port."""

    def set_kernel_timeout(connected: socket.socket, timeout_s: float) -> bool:
        """Return False: on Windows, a socket is unusable after such a timeout."""
        return False

    def readiness_check(connected: socket.socket) -> Callable[[], object]:
        """Return a function whose result is true if the socket has data or was closed."""
        return lambda: select.select([connected], [], [], 0)[0]

    def new_event_loop() -> asyncio.AbstractEventLoop:
        """Return a selector loop. The default loop closes a listener for good if a client resets during ``accept``."""
        return asyncio.SelectorEventLoop()

else:
    LOOP_SOCKETS_MAX: Final[int | None] = None
    FORBIDDEN_PORT_REMEDY: Final = "choose a port above 1023."

    def allow_rebinding(listening: socket.socket) -> None:
        """Let a socket bind to a port whose earlier connections are still in ``TIME_WAIT``."""
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

    def set_kernel_timeout(connected: socket.socket, timeout_s: float) -> bool:
        """Let the kernel limit how long a call on a blocking socket waits. Returns False if it refuses."""
        limit = struct.pack("ll", int(timeout_s), int(timeout_s % 1 * 1_000_000))
        try:
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
        except OSError:
            return False
        return True

    def readiness_check(connected: socket.socket) -> Callable[[], object]:
        """Return a function whose result is true if the socket has data or was closed."""
        if not hasattr(select, "poll"):  # eventlet removes it
            return lambda: select.select([connected], [], [], 0)[0]
        poller = select.poll()
        poller.register(connected, select.POLLIN)
        return partial(poller.poll, 0)

    def new_event_loop() -> asyncio.AbstractEventLoop:
        """Return a loop of uvloop."""
        import uvloop  # only nodes need it

        loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
        return loop
