"""Parses Redis requests, and encodes RESP2 and RESP3 replies. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django_keyspace.exceptions import ProtocolError
from django_keyspace.store.collections.words import score_text

INLINE_BYTES_MAX: Final = 64 * 1024
ARGUMENTS_MAX: Final = 1024 * 1024
UNAUTHENTICATED_ARGUMENTS_MAX: Final = 10
UNAUTHENTICATED_BYTES_MAX: Final = 16 * 1024
"""The limit for one argument before authentication."""
_LINE_BYTES_MAX: Final = 32

RedisRequest = Sequence[bytes]
"""A command's name and its arguments."""


class ErrorReply(Exception):
    """A RESP error.

    Arguments:
        text: an uppercase error code, which clients check, followed by a message.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


@dataclass(frozen=True, slots=True)
class Status:
    """A RESP simple string, such as ``OK``."""

    text: str


@dataclass(frozen=True, slots=True)
class Verbatim:
    """A RESP3 verbatim string, which is a bulk string in RESP2."""

    text: str


class SetReply(list[Any]):
    """A RESP3 set, which is an array in RESP2."""


class PairsReply(list[Any]):
    """An array of pairs in RESP3, and one flat array in RESP2."""


class MapReply(PairsReply):
    """Pairs that are a map in RESP3."""


def flattened(reply: Sequence[Any]) -> Sequence[Any]:
    """Return the items of an array as RESP2 has them."""
    return [item for pair in reply for item in pair] if isinstance(reply, PairsReply) else reply


class NullArray:
    """RESP's null array."""


OK: Final = Status("OK")
NULL_ARRAY: Final = NullArray()


class RequestReader:
    """Parses a stream into requests: arrays of strings, or inline commands.

    Arguments:
        request_bytes_max: the limit of one request.

    Attributes:
        is_restricted: True before authentication. Requests must then be small, and :meth:`feed` returns one at a time,
            since each may lift the restriction.
        error: the first protocol error, or None. The requests before it are valid.
    """

    __slots__ = (
        "_arguments",
        "_at",
        "_bytes",
        "_rest",
        "_size",
        "_wanted",
        "error",
        "is_restricted",
        "request_bytes_max",
    )

    def __init__(self, request_bytes_max: int) -> None:
        self.request_bytes_max = request_bytes_max
        self.is_restricted = False
        self.error: ProtocolError | None = None
        self._rest: bytes | bytearray = b""
        self._at = 0
        self._wanted = 0
        self._size = -1
        self._arguments: list[bytes] = []
        self._bytes = 0

    def feed(self, data: bytes) -> list[RedisRequest]:
        """Take the next bytes and return the requests that are complete."""
        if self.error is not None:
            return []
        rest = self._rest
        if rest:
            rest = rest if isinstance(rest, bytearray) else bytearray(rest)
            rest += data
        else:
            rest = data
        self._rest = rest
        self._at = 0
        found: list[RedisRequest] = []
        try:
            while (request := self._next()) is not None:
                if request:
                    found.append(request)
                    if self.is_restricted:
                        break
        except ProtocolError as error:
            self.error = error
            self._rest = b""
            self._arguments = []
            return found
        at = self._at
        if at == len(rest):
            self._rest = b""
        elif isinstance(rest, bytearray):
            del rest[:at]
        else:
            self._rest = rest[at:]
        return found

    def _next(self) -> RedisRequest | None:
        """Return the next request, which is empty for a blank one, or None if it is incomplete."""
        if not self._wanted:
            head = self._line(INLINE_BYTES_MAX, "too big inline request")
            if head is None:
                return None
            if head[:1] != b"*":
                return split_line(head)
            self._wanted = self._number(head, ARGUMENTS_MAX, UNAUTHENTICATED_ARGUMENTS_MAX, "multibulk")
            if not self._wanted:
                return ()
            self._arguments = []
            self._bytes = 0
        rest = self._rest
        while self._wanted:
            if self._size < 0:
                head = self._line(_LINE_BYTES_MAX, "too big bulk count string")
                if head is None:
                    return None
                if head[:1] != b"$":
                    raise ProtocolError(f"expected '$', got '{_shown(head[:1])}'")
                self._size = self._number(head, self.request_bytes_max, UNAUTHENTICATED_BYTES_MAX, "bulk")
                self._bytes += self._size
                if self._bytes > self.request_bytes_max:
                    raise ProtocolError("the request is larger than the largest value")
            end = self._at + self._size
            if len(rest) < end + 2:
                return None
            if rest[end : end + 2] != b"\r\n":
                raise ProtocolError("a string does not end where it should")
            self._arguments.append(bytes(rest[self._at : end]))
            self._at = end + 2
            self._size = -1
            self._wanted -= 1
        return self._arguments

    def _line(self, bytes_max: int, sentence: str) -> bytes | None:
        """Return the next line without its end, None if it is not complete."""
        end = self._rest.find(b"\n", self._at, self._at + bytes_max + 2)
        if end < 0:
            if len(self._rest) - self._at > bytes_max:
                raise ProtocolError(sentence)
            return None
        line = bytes(self._rest[self._at : end])
        self._at = end + 1
        return line.removesuffix(b"\r")

    def _number(self, line: bytes, highest: int, restricted_highest: int, what: str) -> int:
        """Return the length in a line such as ``*3``."""
        text = line[1:]
        if text == b"-1" and what == "multibulk":
            return 0
        is_number = text.isdigit() and len(text) <= _LINE_BYTES_MAX
        length = int(text) if is_number else None
        if length is None or length > highest:
            raise ProtocolError(f"invalid {what} length")
        if self.is_restricted and length > restricted_highest:
            raise ProtocolError(f"unauthenticated {what} length")
        return length


_WORD: Final = re.compile(
    rb"""\s*(?:"((?:[^"\\]|\\.)*)"(?=\s|$)|'((?:[^'\\]|\\.)*)'(?=\s|$)|([^\s"']\S*))\s*""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_line(line: bytes) -> RedisRequest:
    """Split an inline command into words, honouring quotes."""
    words = []
    at = 0
    line = line.strip()
    while at < len(line):
        found = _WORD.match(line, at)
        if found is None:
            raise ProtocolError("unbalanced quotes in request")
        double, single, plain = found.groups()
        if double is not None:
            words.append(_ESCAPE.sub(_unescaped, double))
        else:
            words.append(plain if single is None else single.replace(b"\\'", b"'"))
        at = found.end()
    return words


def _unescaped(found: re.Match[bytes]) -> bytes:
    word = found[1]
    if len(word) == 3:  # x and two hexadecimal digits
        return bytes([int(word[1:], 16)])
    return _ESCAPES.get(word, word)


def encode(reply: Any, version: int) -> bytes:
    """Encode a reply.

    Arguments:
        reply: None, a number, text, bytes, a list or dict of these, or one of this module's classes.
        version: the protocol version that the client has chosen, 2 or 3.
    """
    kind = type(reply)
    if kind is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if kind is int:
        return b":%d\r\n" % reply
    if reply is None:
        return b"$-1\r\n" if version == 2 else b"_\r\n"
    if kind is Status:
        return b"+%b\r\n" % _one_line(reply.text)
    if kind is ErrorReply:
        return b"-%b\r\n" % _one_line(reply.text)
    if kind is str:
        return encode(reply.encode(errors="replace"), version)
    if kind is Verbatim:
        text = reply.text.encode(errors="replace")
        return encode(text, 2) if version == 2 else b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text)
    if kind is NullArray:
        return b"*-1\r\n" if version == 2 else b"_\r\n"
    if kind is float:
        return encode(score_text(reply), 2) if version == 2 else b",%b\r\n" % score_text(reply)
    if isinstance(reply, Mapping):
        reply = MapReply(reply.items())
        kind = MapReply
    parts = flattened(reply) if version == 2 or kind is MapReply else reply
    head = b"*%d\r\n" % len(parts)
    if version == 3 and kind in (MapReply, SetReply):
        head = b"%b%d\r\n" % (b"%" if kind is MapReply else b"~", len(reply))
    return b"".join([head, *[encode(part, version) for part in parts]])


def encode_in_parts(reply: Any, version: int) -> list[bytes]:
    """Like :func:`encode`, but do not join the items of a list: that would be another copy of a large reply."""
    if type(reply) is not list:
        return [encode(reply, version)]
    return [b"*%d\r\n" % len(reply), *[encode(part, version) for part in reply]]


def _one_line(text: str) -> bytes:
    return text.replace("\r", " ").replace("\n", " ").encode(errors="replace")


def _shown(text: bytes) -> str:
    return text.decode("ascii", "backslashreplace")
