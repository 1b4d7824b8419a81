"""In-process proxies between nodes, which can hold back traffic.

Held data is not lost and no connection breaks, as with TCP retransmission on a network that drops packets. The first frame names
the sender, so each direction of each pair can be cut separately.
"""

import asyncio
import contextlib
import threading
from collections.abc import Iterable

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.cluster.handshake import PeerHello, is_peer_hello
from django_keyspace.protocol.frames import HELLO_BYTES_MAX, Decoder, FrameReader

CLIENTS = "clients"
"""The source of connections that do not come from a node."""
Direction = tuple[str, str]
"""A sender and a receiver."""
_CHUNK_BYTES = 65_536


class Wires:
    """Listeners in front of nodes, on a thread of their own."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._held: set[Direction] = set()
        self._changed = asyncio.Event()
        self._targets: dict[str, tuple[str, int]] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=self._loop.run_forever, name="wires", daemon=True)
        self._thread.start()

    def add(self, name: str, address: str, target: str, source: str = "") -> None:
        """Listen at one address on behalf of a server at another. Raises OSError if the address is in use.

        Arguments:
            name: of the server.
            address: where to listen.
            target: where it listens.
            source: who connects there; if empty, the first frame says it.
        """
        host, _, port = target.rpartition(":")
        self._targets[name] = host, int(port)
        if address not in self._servers:
            asyncio.run_coroutine_threadsafe(self._listen(name, address, source), self._loop).result(30)

    def hold(self, directions: Iterable[Direction]) -> None:
        """Let nothing pass in these directions any more, besides those that are held already."""
        self._set(self._held | set(directions))

    def release(self) -> None:
        """Let everything pass."""
        self._set(set())

    def _set(self, held: set[Direction]) -> None:
        async def change() -> None:
            self._held = held
            self._changed.set()
            self._changed = asyncio.Event()

        asyncio.run_coroutine_threadsafe(change(), self._loop).result(30)

    def close(self) -> None:
        """End all connections, and the thread."""

        async def end() -> None:
            for server in self._servers.values():
                server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(end(), self._loop).result(30)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(30)
        self._loop.close()

    # On the loop's thread

    async def _listen(self, name: str, address: str, source: str) -> None:
        host, _, port = address.rpartition(":")

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            if task is not None:
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            with contextlib.suppress(OSError, KeyspaceError, asyncio.CancelledError):
                await self._serve(name, source, reader, writer)
            writer.close()

        self._servers[address] = await asyncio.start_server(serve, host, int(port))

    async def _serve(self, name: str, source: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        first = b""
        if not source:
            source, first = await _read_source(reader)
            if not first:
                return
        await self._gate(source, name)
        there, back = await asyncio.open_connection(*self._targets[name])
        back.write(first)
        ways = [self._pass(reader, back, source, name), self._pass(there, writer, name, source)]
        tasks = [asyncio.ensure_future(way) for way in ways]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            back.transport.abort()
            writer.transport.abort()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str, to: str) -> None:
        """Forward data and the end of the stream."""
        while data := await reader.read(_CHUNK_BYTES):
            await self._gate(source, to)
            writer.write(data)
            await writer.drain()
        await self._gate(source, to)
        raise ConnectionResetError("one side has closed the connection")

    async def _gate(self, source: str, to: str) -> None:
        while (source, to) in self._held:
            await self._changed.wait()


async def _read_source(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Who has connected to a node, and what was read to find out; nothing if the connection has ended."""
    frames, first = FrameReader(HELLO_BYTES_MAX), b""
    frames.one_by_one = True
    while data := await reader.read(_CHUNK_BYTES):
        first += data
        if bodies := frames.feed(data):
            hello = Decoder().decode(bodies[0])
            return PeerHello.parse(hello).name if is_peer_hello(hello) else CLIENTS, first
    return "", b""
