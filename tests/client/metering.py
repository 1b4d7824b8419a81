"""A proxy that records the traffic between clients and a node."""

import contextlib
import socket
from collections.abc import Callable
from typing import NamedTuple

import msgpack

from django_keyspace.operations import CHANGES, Call, changes_data
from django_keyspace.protocol.frames import FRAME_BYTES_CEILING, FrameReader
from tests.client.forgetful import ForgetfulProxy


class Cost(NamedTuple):
    """The requests to a node, how many of them change data, how many enter a cluster's log, and the bytes in both directions."""

    trips: int
    writes: int
    entries: int
    traffic_bytes: int


class MeteringProxy(ForgetfulProxy):
    """Stands between clients and the node at ``host:port``.

    Attributes:
        calls: the requests of the last measurement.
    """

    def __init__(self, address: str) -> None:
        self.calls: list[Call] = []
        self._sizes: list[int] = []
        super().__init__(address)

    def measure(self, action: Callable[[], object]) -> Cost:
        """Run an action, and return its cost."""
        self.calls, self._sizes = [], []
        action()
        writes = sum(map(changes_data, self.calls))
        entries = sum(call[0] in CHANGES for call in self.calls)
        return Cost(len(self.calls), writes, entries, sum(self._sizes))

    def _pump(self, number: int, source: socket.socket, target: socket.socket) -> None:
        (client, _), frames = self.links[number], FrameReader(FRAME_BYTES_CEILING)
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                self._sizes.append(len(data))
                for body in frames.feed(data) if source is client else ():
                    match msgpack.unpackb(body, use_list=False):
                        case (int(), tuple(), *call) | (int(), *call):  # with an extra, or without
                            self.calls.append(tuple(call))
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)
