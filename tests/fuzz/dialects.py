"""Fuzz targets for the protocols of other servers that a node speaks."""

from struct import pack
from typing import Any

from django_keyspace.exceptions import KeyspaceError, NotSupported
from django_keyspace.node.kyoto.connection import Dialect
from django_keyspace.node.kyoto.feeding import Request
from django_keyspace.node.kyoto.tycoon import TycoonDialect
from django_keyspace.node.kyoto.tyrant import TyrantDialect
from django_keyspace.operations import RUNS, WRITES, Call, check_call
from django_keyspace.store import Store

from .targets import FLAG_BYTES, FRAME_BYTES_MAX, LIMITS, expect, pieces


def _hold(data: bytes, store: Store, whole: Dialect, cut: Dialect, begins: tuple[bytes, ...]) -> None:
    requests = list(whole.feed(data[FLAG_BYTES:]))
    parts = [request for piece in pieces(data) for request in cut.feed(piece)]
    expect(len(requests) == len(parts), "The same stream in pieces has other requests.")
    expect(whole.is_over == cut.is_over, "The same stream in pieces ends otherwise.")
    for request in requests:
        answer = _answer(request, store)
        expect(not answer or answer.startswith(begins), "An answer is none of this protocol.")
        expect(not (answer and request.is_silent), "A silent request is answered.")


def _answer(request: Request, store: Store) -> bytes:
    result = None
    while True:
        try:
            call = request.steps.throw(result) if isinstance(result, KeyspaceError) else request.steps.send(result)
        except StopIteration as end:
            found: bytes = end.value
            return found
        result = _result(call, store)


def _result(call: Call, store: Store) -> Any:
    try:
        check_call(call, LIMITS)
        if call[0] in RUNS:
            return NotSupported("There are no scripts here.")
        return store.write_many([call])[0] if call[0] in WRITES else store.read(*call)
    except KeyspaceError as error:
        return error


def hold_tycoon(data: bytes, store: Store) -> None:
    """Feed a stream to Kyoto Tycoon's protocol."""
    whole, cut = (TycoonDialect(LIMITS, FRAME_BYTES_MAX) for _ in range(2))
    _hold(data, store, whole, cut, (b"HTTP/1.1 ", b"\xb4", b"\xb8", b"\xb9", b"\xba", b"\xbf"))


def hold_tyrant(data: bytes, store: Store) -> None:
    """Feed a stream to Tokyo Tyrant's protocol."""
    whole, cut = (TyrantDialect(LIMITS, FRAME_BYTES_MAX) for _ in range(2))
    _hold(data, store, whole, cut, (b"\0", b"\1"))


def _http(path: str, body: str, encoding: str = "") -> bytes:
    head = f"POST {path} HTTP/1.1\r\nContent-Type: text/tab-separated-values{encoding}\r\nContent-Length: {len(body)}\r\n\r\n"
    return (head + body).encode()


_SET = b"\xb8" + pack("!II", 0, 1) + pack("!HIIq", 0, 1, 1, 100) + b"kv"
_SILENT = b"\xb8" + pack("!II", 1, 1) + pack("!HIIq", 1, 1, 1, -5) + b"kv"
_GET = b"\xba" + pack("!II", 0, 2) + pack("!HI", 0, 1) + b"k" + pack("!HI", 1, 1) + b"k"
_REMOVE = b"\xb9" + pack("!II", 0, 1) + pack("!HI", 0, 1) + b"k"
_SCRIPT = b"\xb4" + pack("!III", 0, 4, 1) + b"list" + pack("!II", 1, 1) + b"ab"
_CALLS = [
    _http("/rpc/set", "key\tk\nvalue\tv\nxt\t5\n"),
    _http("/rpc/increment", "DB\t1\nkey\tn\nnum\t5\norig\tset\n"),
    _http("/rpc/cas", "a2V5\taw==\nb3ZhbA==\tdg==\n", "; colenc=B"),
    _http("/rpc/set_bulk", "_a\t1\n_b\t2\n"),
    _http("/rpc/match_prefix", "prefix\t\nmax\t2\n"),
    _http("/rpc/cur_jump?CUR=1", "key\ta\n"),
    _http("/rpc/cur_get", "CUR\t1\nstep\t\n"),
    _http("/rpc/cur_remove", "CUR\t1\n"),
    b"GET /rpc/status?DB=0 HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
]
_BINARY = [_SET, _SILENT, _GET, _REMOVE, _SCRIPT]


def _command(number: int, layout: str, numbers: list[int], rest: bytes = b"") -> bytes:
    return bytes([0xC8, number]) + pack(f"!{layout}", *numbers) + rest


_COMMANDS = [
    *(_command(number, "II", [1, 1], b"kv") for number in (0x10, 0x11, 0x12, 0x18)),
    _command(0x13, "IIi", [1, 1, 2], b"kv"),
    *(_command(number, "I", [1], b"k") for number in (0x20, 0x30, 0x38, 0x71, 0x73)),
    _command(0x31, "II", [2, 1], b"k" + pack("!I", 1) + b"n"),
    *(_command(number, "", []) for number in (0x50, 0x51, 0x70, 0x80, 0x81, 0x88)),
    _command(0x58, "Ii", [1, -1], b"k"),
    _command(0x60, "Ii", [1, 5], b"n"),
    _command(0x61, "Iqq", [1, 1, 5], b"n"),
    _command(0x68, "IiII", [1, 0, 1, 1], b"fkv"),
    *(
        _command(0x90, "IiI", [len(name), 0, 1], name + pack("!I", 1) + b"k")
        for name in (b"get", b"range", b"getlist", b"regex", b"iterinit", b"iternext", b"error", b"put")
    ),
]

DIALECT_SEEDS: dict[str, list[bytes]] = {
    "kyoto": [b"\0\0" + b"".join([*_BINARY, *_CALLS, *_BINARY]), *(b"\0\3" + one for one in [*_BINARY, *_CALLS])],
    "tyrant": [b"\0\0" + b"".join(_COMMANDS), *(b"\0\3" + one for one in _COMMANDS)],
}
"""Inputs that follow the protocol, by target."""
