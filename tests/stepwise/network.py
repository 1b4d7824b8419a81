"""Connections between virtual event loops. As with TCP, bytes arrive in order or the connection is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from django_keyspace.node.cluster.link import ALIVE
from django_keyspace.node.raft import Heartbeat, HeartbeatResponse, from_wire
from django_keyspace.node.replication.member_room import ROOM
from django_keyspace.node.replication.peer_messages import RAFT
from django_keyspace.protocol.frames import HEADER_BYTES, Decoder
from tests.sim.world import World
from tests.stepwise.loop import Loop
from tests.stepwise.steps import Steps

if TYPE_CHECKING:
    from tests.stepwise.hosts import Host

LATENCY_US = 1_000


def step_name(data: bytes) -> str | None:
    """Return the name of the first frame in some bytes, or None if nodes send that frame periodically."""
    size = int.from_bytes(data[:HEADER_BYTES], "big")
    body = data[HEADER_BYTES : HEADER_BYTES + size]
    if body[0] == ALIVE:
        return None
    if body[0] < ALIVE:
        return "piece"
    kind, *fields = Decoder().decode(body)
    if kind == RAFT:
        message = from_wire(fields)
        return None if isinstance(message, Heartbeat | HeartbeatResponse) else type(message).__name__
    if kind == ROOM:
        return None
    return kind if isinstance(kind, str) else "refusal"


def can_reach(sender: Host, receiver: Host) -> bool:
    return receiver.has_power and not sender.is_cut_off and not receiver.is_cut_off


class Network:
    """Connects the hosts by their ports, and reports each arrival as a step."""

    def __init__(self, world: World, steps: Steps) -> None:
        self.world = world
        self.steps = steps
        self.hosts: dict[int, Host] = {}
        self._listeners: dict[Loop, Callable[[], asyncio.Protocol]] = {}

    def listen(self, loop: Loop, factory: Callable[[], asyncio.Protocol]) -> Any:
        """Accept connections until the result is closed, or the process ends."""
        self._listeners[loop] = factory
        return SimpleNamespace(close=lambda: self._listeners.pop(loop))

    async def connect(self, loop: Loop, factory: Callable[[], asyncio.Protocol], port: int) -> tuple[Any, Any]:
        """See ``loop.create_connection``."""
        other = self.hosts[port]
        await asyncio.sleep(2 * LATENCY_US / 1e6)
        if not can_reach(loop.host, other):
            await loop.create_future()  # until the caller's timeout
        if other.loop not in self._listeners:
            raise ConnectionRefusedError("Connection refused")
        near = Transport(self, loop, factory())
        far = Transport(self, other.loop, self._listeners[other.loop]())
        near.other = far
        far.other = near
        other.loop.call_soon(far.protocol.connection_made, far)
        near.protocol.connection_made(near)
        return near, near.protocol


class Transport(asyncio.Transport):
    """One end of a connection."""

    other: Transport

    def __init__(self, network: Network, loop: Loop, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.protocol = protocol
        self._network = network
        self._loop = loop
        self._is_closed = False
        self._has_gap = False

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """No-op: the buffer never fills."""

    def write(self, data: bytes) -> None:
        if self._is_open:
            self._send(self.other._receive, bytes(data))

    def close(self) -> None:
        if self._is_open:
            self._send(self.other._receive_end, None)
            self._end(None)

    abort = close

    @property
    def _is_open(self) -> bool:
        return not self._is_closed and not self._loop.dead

    @property
    def _is_reachable(self) -> bool:
        return can_reach(self.other._loop.host, self._loop.host)

    def _send(self, arrive: Callable[[Any], None], content: object) -> None:
        self._network.world.at(LATENCY_US, None, arrive, content)

    def _receive(self, data: bytes) -> None:
        steps = self._network.steps
        if steps.is_counting and self._is_open and (name := step_name(data)):
            steps.arrival(name, self.other._loop.host, self._loop.host)
        if not self._is_reachable:
            self._has_gap = True
        elif self._is_open and not self._has_gap:
            self._network.world.at(0, self._loop, self._deliver, data)
        else:
            self._send(self.other._receive_end, ConnectionResetError("Connection reset by peer"))

    def _deliver(self, data: bytes) -> None:
        if self._is_open:
            self.protocol.data_received(data)

    def _receive_end(self, error: Exception | None) -> None:
        if self._is_reachable:
            self._network.world.at(0, self._loop, self._end, error)

    def _end(self, error: Exception | None) -> None:
        if self._is_open:
            self._is_closed = True
            self._loop.call_soon(self.protocol.connection_lost, error)
