"""Parses Redis requests, and encodes RESP2 and RESP3 replies. Does no I/O."""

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

type RedisRequest = Sequence[bytes]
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
    """Parses a stream of bytes into requests, keeping its position between calls.

    A request is either an inline command, such as the line ``GET key``, or an array of strings. An array has the line
    ``*count``, and then for each string the line ``$size`` and the string's bytes with a line end. Redis' errors call
    the array "multibulk", and the string "bulk".

    Arguments:
        request_bytes_max: the limit of one request.

    Attributes:
        is_restricted: True before authentication. Requests must then be small, and :meth:`feed` returns one at a time,
            since each may lift the restriction.
        error: the first protocol error, or None. The requests before it are valid.
        _rest, _at: the buffered bytes, and the offset of the first one that is not parsed yet.
        _wanted: how many strings the current array still lacks; 0 between requests.
        _size: the size of the current string; -1 until its ``$size`` line has been read.
        _arguments, _bytes: the strings of the current array so far, and the sum of their announced sizes.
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
        """Add received bytes, and return the requests that are now complete. Unparsed bytes are kept for the next call.

        A protocol error is stored in :attr:`error` instead of raised. After that, all input is ignored.
        """
        if self.error is not None:
            return []
        buffer = self._rest
        if buffer:
            # A bytearray grows in place, so a large request is not copied again for each part that arrives.
            buffer = buffer if isinstance(buffer, bytearray) else bytearray(buffer)
            buffer += data
        else:
            buffer = data
        self._rest = buffer
        self._at = 0
        requests: list[RedisRequest] = []
        try:
            while (request := self._read_request()) is not None:
                # Blank lines and empty arrays are skipped.
                if request:
                    requests.append(request)
                    if self.is_restricted:
                        break
        except ProtocolError as error:
            self.error = error
            self._rest = b""
            self._arguments = []
            return requests
        # Drop the parsed bytes from the buffer.
        parsed_bytes = self._at
        if parsed_bytes == len(buffer):
            self._rest = b""
        elif isinstance(buffer, bytearray):
            del buffer[:parsed_bytes]
        else:
            self._rest = buffer[parsed_bytes:]
        return requests

    def _read_request(self) -> RedisRequest | None:
        """Parse the next request from the buffer, continuing where the last call stopped.

        Returns its words, which are empty for a blank request, or None if more bytes must arrive first.
        """
        if not self._wanted:
            # A new request begins: an inline command, or the count of an array.
            line = self._read_line(INLINE_BYTES_MAX, "too big inline request")
            if line is None:
                return None
            if line[:1] != b"*":
                return split_line(line)
            self._wanted = self._parse_length(line, ARGUMENTS_MAX, UNAUTHENTICATED_ARGUMENTS_MAX, "multibulk")
            if not self._wanted:
                return ()
            self._arguments = []
            self._bytes = 0
        buffer = self._rest
        # Read the strings that the array still lacks, each as its "$size" line and then its bytes.
        while self._wanted:
            if self._size < 0:
                line = self._read_line(_LINE_BYTES_MAX, "too big bulk count string")
                if line is None:
                    return None
                if line[:1] != b"$":
                    raise ProtocolError(f"expected '$', got '{_printable(line[:1])}'")
                self._size = self._parse_length(line, self.request_bytes_max, UNAUTHENTICATED_BYTES_MAX, "bulk")
                self._bytes += self._size
                if self._bytes > self.request_bytes_max:
                    raise ProtocolError("the request is larger than the largest value")
            end = self._at + self._size
            # The string is complete only with the two bytes of its line end.
            if len(buffer) < end + 2:
                return None
            if buffer[end : end + 2] != b"\r\n":
                raise ProtocolError("a string does not end where it should")
            self._arguments.append(bytes(buffer[self._at : end]))
            self._at = end + 2
            self._size = -1
            self._wanted -= 1
        return self._arguments

    def _read_line(self, bytes_max: int, too_long_message: str) -> bytes | None:
        """Consume the next line, and return it without its line end. Returns None if it is not complete yet."""
        end = self._rest.find(b"\n", self._at, self._at + bytes_max + 2)
        if end < 0:
            if len(self._rest) - self._at > bytes_max:
                raise ProtocolError(too_long_message)
            return None
        line = bytes(self._rest[self._at : end])
        self._at = end + 1
        return line.removesuffix(b"\r")

    def _parse_length(self, line: bytes, maximum: int, restricted_maximum: int, kind: str) -> int:
        """Return the length in a line such as ``*3`` or ``$5``.

        Raises :class:`ProtocolError` if it is malformed or too large.

        ``kind`` is ``"multibulk"`` or ``"bulk"``. ``restricted_maximum`` is the lower limit that applies before
        authentication.
        """
        text = line[1:]
        # A null array counts as an empty request.
        if text == b"-1" and kind == "multibulk":
            return 0
        is_number = text.isdigit() and len(text) <= _LINE_BYTES_MAX
        length = int(text) if is_number else None
        if length is None or length > maximum:
            raise ProtocolError(f"invalid {kind} length")
        if self.is_restricted and length > restricted_maximum:
            raise ProtocolError(f"unauthenticated {kind} length")
        return length


_WORD: Final = re.compile(
    rb"""\s*(?:"((?:[^"\\]|\\.)*)"(?=\s|$)|'((?:[^'\\]|\\.)*)'(?=\s|$)|([^\s"']\S*))\s*""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_line(line: bytes) -> RedisRequest:
    r"""Split an inline command into words, honouring quotes.

    Double quotes allow escapes such as ``\n`` and ``\x00``. Within single quotes, only the quote itself can be escaped.
    """
    words = []
    offset = 0
    line = line.strip()
    while offset < len(line):
        match = _WORD.match(line, offset)
        if match is None:
            raise ProtocolError("unbalanced quotes in request")
        double_quoted, single_quoted, unquoted = match.groups()
        if double_quoted is not None:
            words.append(_ESCAPE.sub(_unescape, double_quoted))
        else:
            words.append(unquoted if single_quoted is None else single_quoted.replace(b"\\'", b"'"))
        offset = match.end()
    return words


def _unescape(match: re.Match[bytes]) -> bytes:
    escape = match[1]
    if len(escape) == 3:  # x and two hexadecimal digits
        return bytes([int(escape[1:], 16)])
    return _ESCAPES.get(escape, escape)


def encode(reply: Any, version: int) -> bytes:
    """Encode a reply in RESP, the protocol of Redis.

    Types that only RESP3 has fall back to strings and arrays in RESP2.

    Arguments:
        reply: None, a number, text, bytes, a list or dict of these, or one of this module's classes.
        version: the protocol version that the client has chosen, 2 or 3.
    """
    reply_type = type(reply)
    if reply_type is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if reply_type is int:
        return b":%d\r\n" % reply
    if reply is None:
        return b"$-1\r\n" if version == 2 else b"_\r\n"
    if reply_type is Status:
        return b"+%b\r\n" % _encode_as_one_line(reply.text)
    if reply_type is ErrorReply:
        return b"-%b\r\n" % _encode_as_one_line(reply.text)
    if reply_type is str:
        return encode(reply.encode(errors="replace"), version)
    if reply_type is Verbatim:
        text = reply.text.encode(errors="replace")
        return encode(text, 2) if version == 2 else b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text)
    if reply_type is NullArray:
        return b"*-1\r\n" if version == 2 else b"_\r\n"
    if reply_type is float:
        return encode(score_text(reply), 2) if version == 2 else b",%b\r\n" % score_text(reply)
    if isinstance(reply, Mapping):
        reply = MapReply(reply.items())
        reply_type = MapReply
    # Only collections remain. RESP2 has no pairs, and a RESP3 map also sends its keys and values in turn.
    items = flattened(reply) if version == 2 or reply_type is MapReply else reply
    header = b"*%d\r\n" % len(items)
    if version == 3 and reply_type in (MapReply, SetReply):
        # The header of a map counts its pairs, not its items.
        header = b"%b%d\r\n" % (b"%" if reply_type is MapReply else b"~", len(reply))
    return b"".join([header, *[encode(item, version) for item in items]])


def encode_in_parts(reply: Any, version: int) -> list[bytes]:
    """Like :func:`encode`, but do not join the items of a list: that would be another copy of a large reply."""
    if type(reply) is not list:
        return [encode(reply, version)]
    return [b"*%d\r\n" % len(reply), *[encode(part, version) for part in reply]]


def _encode_as_one_line(text: str) -> bytes:
    return text.replace("\r", " ").replace("\n", " ").encode(errors="replace")


def _printable(text: bytes) -> str:
    return text.decode("ascii", "backslashreplace")
