"""Small servers that speak as much of Redis, memcached, Kyoto Tycoon and Tokyo Tyrant as an import needs."""

import base64
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from struct import pack, unpack
from urllib.parse import quote_from_bytes

SCAN_STEP = 7


class FakeRedis(socketserver.StreamRequestHandler):
    """RESP2: SCAN, GET, PTTL, DBSIZE, PING. ``server.records`` is key -> (value or None for another type, ttl in ms or -1)."""

    def handle(self) -> None:
        while line := self.rfile.readline():
            words = []
            for _ in range(int(line[1:])):
                size = int(self.rfile.readline()[1:])
                words.append(self.rfile.read(size + 2)[:-2])
            self.wfile.write(self.answer([words[0].upper(), *words[1:]]))

    def answer(self, words: list[bytes]) -> bytes:
        records = self.server.records
        keys = sorted(records)
        match words:
            case [b"PING"]:
                return b"+PONG\r\n"
            case [b"DBSIZE"]:
                return b":%d\r\n" % len(keys)
            case [b"SCAN", cursor, *_]:
                begin = int(cursor)
                self.server.scanned.append(begin)
                end = begin + SCAN_STEP
                found = b"".join(bulk(key) for key in keys[begin:end])
                number = len(keys[begin:end])
                return b"*2\r\n" + bulk(b"%d" % (end if end < len(keys) else 0)) + b"*%d\r\n" % number + found
            case [b"INFO", b"server"]:
                return bulk(b"# Server\r\nrun_id:%s\r\n" % self.server.run_id)
            case [b"INFO", b"cluster"]:
                return bulk(b"cluster_enabled:%d\r\n" % bool(self.server.masters))
            case [b"CLUSTER", b"SLOTS"]:
                slots = [
                    b"*3\r\n:0\r\n:9\r\n*2\r\n%s:%d\r\n" % (bulk(b"10.0.0.1"), port) for port in self.server.masters
                ]
                return b"*%d\r\n" % len(slots) + b"".join(slots)
            case [b"STRLEN", key]:
                value = records[key][0]
                return b":%d\r\n" % len(value) if value is not None else b"-WRONGTYPE Operation against a key\r\n"
            case [b"GET", key] if key in self.server.errors:
                return b"-%s\r\n" % self.server.errors[key]
            case [b"GET", key]:
                if key == self.server.breaks_at:
                    raise ConnectionAbortedError("as the test wants it")
                value = records[key][0]
                return bulk(value) if value is not None else b"-WRONGTYPE Operation against a key\r\n"
            case [b"TYPE", key]:
                return b"+stream\r\n" if records[key][0] is None else b"+string\r\n"
            case [b"PTTL", key]:
                return b":%d\r\n" % records[key][1]
        return b"-ERR unknown command\r\n" if words[0] not in (b"CLIENT", b"AUTH") else b"+OK\r\n"


def bulk(data: bytes) -> bytes:
    return b"$%d\r\n%s\r\n" % (len(data), data)


class FakeMemcached(socketserver.StreamRequestHandler):
    """version, lru_crawler metadump, get. ``server.records`` is key -> (value, epoch seconds or -1)."""

    def handle(self) -> None:
        while line := self.rfile.readline():
            match line.split():
                case [b"version"]:
                    self.wfile.write(b"VERSION 1.6.18\r\n")
                case [b"lru_crawler", b"metadump", b"hash"]:  # as an old release; the real server is a current one
                    self.wfile.write(b"BADCLASS invalid class id\r\n")
                case [b"lru_crawler", b"metadump", b"all"]:
                    for key, (value, expires_s) in self.server.records.items():
                        quoted = quote_from_bytes(key).encode()
                        self.wfile.write(
                            b"key=%s exp=%d la=1 cas=1 fetch=no cls=1 size=%d\n" % (quoted, expires_s, len(value))
                        )
                    self.wfile.write(self.server.end)
                case [b"get", *keys]:
                    for key in keys:
                        value = self.server.records[key][0]
                        self.wfile.write(b"VALUE %s 0 %d\r\n%s\r\n" % (key, len(value), value))
                    self.wfile.write(b"END\r\n")
                case _:
                    self.wfile.write(b"ERROR\r\n")


class FakeKyoto(socketserver.StreamRequestHandler):
    """``/rpc/status``, ``/rpc/match_prefix`` and the binary get_bulk. ``server.records`` is key -> (value, xt)."""

    def handle(self) -> None:
        while first := self.rfile.read(1):
            if first == b"\xba":
                _, number = unpack("!II", self.rfile.read(8))
                found = []
                for _ in range(number):
                    database, size = unpack("!HI", self.rfile.read(6))
                    key = self.rfile.read(size)
                    value, expires_s = self.server.records[key]
                    found.append(pack("!HIIq", database, len(key), len(value), expires_s) + key + value)
                self.wfile.write(b"\xba" + pack("!I", number) + b"".join(found))
            else:
                self.call(first + self.rfile.readline())

    def call(self, request: bytes) -> None:
        size = 0
        while (line := self.rfile.readline().lower()) != b"\r\n":
            if line.startswith(b"content-length:"):
                size = int(line.partition(b":")[2])
        body = dict(line.split(b"\t") for line in self.rfile.read(size).splitlines())
        if int(body[b"DB"]) > 1:
            answer, status = b"ERROR\tno such database\n", b"400 Bad Request"
        else:
            names = [b"num", *(b"_" + key for key in self.server.records)] if b"match_prefix" in request else [b"count"]
            answer, status = b"".join(base64.b64encode(name) + b"\tMA==\n" for name in names), b"200 OK"
        self.wfile.write(
            b"HTTP/1.1 %s\r\nContent-Type: text/tab-separated-values; colenc=B\r\nContent-Length: %d\r\n\r\n%s"
            % (status, len(answer), answer)
        )


class FakeTokyo(socketserver.StreamRequestHandler):
    """rnum, fwmkeys, mget. ``server.records`` is key -> value."""

    def handle(self) -> None:
        records = self.server.records
        while magic := self.rfile.read(2):
            if magic == b"\xc8\x80":
                self.wfile.write(b"\0" + pack("!q", len(records)))
            elif magic == b"\xc8\x58":
                assert unpack("!Ii", self.rfile.read(8)) == (0, -1)
                self.wfile.write(
                    b"\0" + pack("!I", len(records)) + b"".join(pack("!I", len(key)) + key for key in records)
                )
            else:
                assert magic == b"\xc8\x31"
                keys = [
                    self.rfile.read(unpack("!I", self.rfile.read(4))[0])
                    for _ in range(unpack("!I", self.rfile.read(4))[0])
                ]
                found = [pack("!II", len(key), len(records[key])) + key + records[key] for key in keys]
                self.wfile.write(b"\0" + pack("!I", len(found)) + b"".join(found))


class Server(socketserver.ThreadingTCPServer):
    """Serves one of the above on a free port; a client that breaks off is no error."""

    daemon_threads = True

    def __init__(self, handler: type, records: dict) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.records, self.scanned, self.breaks_at = records, [], None
        self.end = b"END\r\n"
        self.run_id, self.masters, self.errors = b"first", [], {}

    def handle_error(self, request, client_address) -> None:
        pass

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server_address[1]}"


@contextmanager
def serving(handler: type, records: dict) -> Iterator[Server]:
    with Server(handler, records) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
