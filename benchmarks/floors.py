"""Floors: clients and servers in Python that do nothing but what a call cannot do without.

They use what the package uses (py-lmdb, msgpack, uvloop, one journal for each member) and have no expiry, eviction, checks,
limits, retries or elections. ``processor_time.py`` measures them: no cache of this kind can take less.

``python -m benchmarks.floors FOLDER PORT [PORT...]`` serves on the first port; the others are those of its two followers.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import lmdb
import msgpack
import uvloop

from benchmarks.raw_lmdb import RawLmdb
from benchmarks.servers import Workspace

HOST = "127.0.0.1"
JOURNAL_BYTES = 2**26


class Folder(RawLmdb):
    """py-lmdb, and a lock among writers that has a time limit, which LMDB's own has not."""

    def __init__(self, folder: str, params: Mapping[str, Any]) -> None:
        super().__init__(folder, params)
        self._lock = os.open(Path(folder, "lock"), os.O_RDWR | os.O_CREAT)

    def set(self, key: str, value: str, timeout: Any = None) -> None:
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        super().set(key, value)
        fcntl.flock(self._lock, fcntl.LOCK_UN)

    def set_many(self, data: Mapping[str, str], timeout: Any = None) -> list[str]:
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        super().set_many(data)
        fcntl.flock(self._lock, fcntl.LOCK_UN)
        return []


class Client:
    """Asks one server, one thing at a time. Has the calls of Django's cache that are measured.

    Arguments:
        address: host and port.
        params: taken as Django passes them, and ignored.
    """

    def __init__(self, address: str, params: Mapping[str, Any]) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._pack, self._unpacker = msgpack.Packer().pack, msgpack.Unpacker()

    def _ask(self, *call: Any) -> Any:
        self._socket.sendall(self._pack(call))
        while True:
            self._unpacker.feed(self._socket.recv(65_536))
            for answer in self._unpacker:
                return answer

    def get(self, key: str | bytes) -> Any:
        return self._ask("get", key)

    def set(self, key: str | bytes, value: str | bytes) -> Any:
        return self._ask("set", key, value)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        return dict(zip(keys, self._ask("get_many", list(keys)), strict=True))

    def set_many(self, data: Mapping[str, str]) -> Any:
        return self._ask("set_many", data)

    def close(self, **kwargs: Any) -> None:
        """Nothing to do: the process ends soon."""


class Connection(asyncio.Protocol):
    """A connection, at either end.

    Arguments:
        take: is given the connection and each message.
    """

    def __init__(self, take: Callable[[Connection, Any], None]) -> None:
        self._take = take
        self._unpacker = msgpack.Unpacker(raw=True)  # bytes, whether it was text or not
        self._pack = msgpack.Packer(use_bin_type=False).pack

    def connection_made(self, transport: Any) -> None:
        self._write = transport.write

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            self._take(self, message)

    def send(self, message: Any) -> None:
        self._write(self._pack(message))


class Server:
    """A node by itself, or one of three.

    Arguments:
        folder: for its files.
    """

    def __init__(self, folder: str) -> None:
        self._store = lmdb.open(folder, map_size=2**30, sync=False)
        self._journal, self._end = os.open(Path(folder, "journal"), os.O_RDWR | os.O_CREAT), 0
        os.posix_fallocate(self._journal, 0, JOURNAL_BYTES)
        self._followers: list[Connection] = []
        self._number = 0
        self._asked: tuple[Connection, Any] | None = None
        self._logged: Any = None

    async def serve(self, port: int, followers: Iterable[int]) -> None:
        loop = asyncio.get_running_loop()
        for follower in followers:
            _, connection = await loop.create_connection(lambda: Connection(self._confirmed), HOST, follower)
            self._followers.append(connection)
        server = await loop.create_server(lambda: Connection(self._take), HOST, port)
        await server.serve_forever()

    def _take(self, connection: Connection, call: Any) -> None:
        """Answer a client, or the leader."""
        if self._followers:
            self._number += 1
            self._asked = connection, call
            entry = call if call[0] == b"set" else None  # a read only asks whether this server still leads
            for follower in self._followers:
                follower.send([b"log", self._number, entry])
            self._log(entry)
        elif call[0] == b"log":
            self._log(call[2])
            connection.send(call[1])
            if self._logged is not None:  # the leader goes on, so what it sent before is committed
                self._do(self._logged)
            self._logged = call[2]
        else:
            connection.send(self._do(call))

    def _confirmed(self, _: Connection, number: int) -> None:
        """A follower has answered: with this server that is a majority."""
        if self._asked is not None and number == self._number:
            (connection, call), self._asked = self._asked, None
            connection.send(self._do(call))

    def _log(self, entry: Any) -> None:
        if entry is not None:
            record = msgpack.packb(entry)
            os.pwrite(self._journal, record, self._end)
            os.fdatasync(self._journal)
            self._end = (self._end + len(record)) % (JOURNAL_BYTES // 2)

    def _do(self, call: Any) -> Any:
        name = call[0]
        with self._store.begin(write=name in (b"set", b"set_many")) as txn:
            if name == b"get":
                return txn.get(call[1])
            if name == b"get_many":
                return [txn.get(key) for key in call[1]]
            for key, value in [call[1:]] if name == b"set" else call[1].items():
                txn.put(key, value)
            txn.put(b"\0done", b"session and number of this write, so that it is done once")
            return True


def start(workspace: Workspace, members: int = 1) -> tuple[str, list[int]]:
    """Start a server alone, or one with followers. Returns: its address, and the ids of all processes."""
    ports: list[str] = []
    pids: list[int] = []
    for number in reversed(range(members)):
        folder, followers = workspace.folder(f"floor-{number}"), [] if number else list(ports)
        server = workspace.start_server(
            f"floor-{number}",
            lambda port, folder=folder, followers=followers: [
                sys.executable, "-P", "-m", "benchmarks.floors", str(folder), str(port), *followers
            ],
        )  # fmt: skip
        ports.append(str(server.port))
        pids.append(server.process.pid)
    return f"{HOST}:{ports[-1]}", pids


if __name__ == "__main__":
    uvloop.run(Server(sys.argv[1]).serve(int(sys.argv[2]), map(int, sys.argv[3:])))
