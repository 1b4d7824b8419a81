"""Incremental parsing of requests from a stream.

A parser is a generator. It yields the number of bytes that it needs, or a delimiter to read up to, and receives those
bytes. It also yields each complete request. Each byte is parsed once, however the stream is split.
"""

from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple

from django_keyspace.exceptions import KeyspaceError, ProtocolError
from django_keyspace.operations.steps import Steps

HEAD_BYTES_MAX: Final = 16 * 1024
"""The limit for a read up to a delimiter."""
RECORDS_MAX: Final = 1_000_000
"""The limit for one request."""

type Reading = Generator[Any, bytes, Any]
"""A parser, or a part of one."""


class Request(NamedTuple):
    """A complete request.

    Attributes:
        steps: run it, and return the encoded reply.
        size_bytes: its size on the wire.
        is_silent: whether it is a write without a reply, which later requests on other connections must see.
    """

    steps: Steps[bytes]
    size_bytes: int = 0
    is_silent: bool = False


def at_once(reply: bytes) -> Steps[bytes]:
    """Return the steps of a request that needs no operation."""
    return reply
    yield  # never reached: makes this a generator, as its caller expects


class Feeder:
    """Feeds a parser.

    Arguments:
        parser: a generator, as described above. Once it ends, further input is ignored.
        refusal: encodes the final reply if the parser raises a :class:`KeyspaceError`.

    Attributes:
        is_over: whether the parser has ended.
    """

    def __init__(self, parser: Reading, refusal: Callable[[KeyspaceError], bytes]) -> None:
        self._parser = parser
        self._encode_refusal = refusal
        self._buffer = bytearray()
        self._last_yielded: Any = next(parser)
        self.is_over = False

    def feed(self, data: bytes) -> list[Request]:
        """Parse received bytes, and return the complete requests.

        If the parser raises an error, a last request is added, whose reply is that error.
        """
        requests: list[Request] = []
        if self.is_over:
            return requests
        self._buffer += data
        try:
            while True:
                yielded = self._last_yielded
                if isinstance(yielded, Request):
                    requests.append(yielded)
                    self._last_yielded = next(self._parser)
                    continue
                # The parser needs either a number of bytes, or everything through a delimiter.
                size = yielded if isinstance(yielded, int) else self._length_through(yielded)
                if size is None or len(self._buffer) < size:
                    return requests
                piece = bytes(self._buffer[:size])
                del self._buffer[:size]
                self._last_yielded = self._parser.send(piece)
        except StopIteration:
            pass
        except KeyspaceError as error:
            requests.append(Request(at_once(self._encode_refusal(error))))
        self.is_over = True
        self._buffer.clear()
        return requests

    def _length_through(self, delimiter: bytes) -> int | None:
        """Return the length up to and including a delimiter, or None if it has not arrived."""
        offset = self._buffer.find(delimiter, 0, HEAD_BYTES_MAX)
        if offset < 0:
            if len(self._buffer) >= HEAD_BYTES_MAX:
                raise ProtocolError(f"The request's headers exceed {HEAD_BYTES_MAX:,} bytes.")
            return None
        return offset + len(delimiter)


class Budget:
    """Limits the total size of a request.

    Arguments:
        limit_bytes: the limit.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._remaining_bytes = self._limit_bytes = limit_bytes

    @property
    def used(self) -> int:
        """The bytes read so far."""
        return self._limit_bytes - self._remaining_bytes

    def read(self, size: int) -> Reading:
        """Read ``size`` bytes. Raises :class:`ProtocolError` above the limit."""
        self.take(size)
        return (yield size) if size else b""

    def take(self, size: int) -> None:
        """Count bytes that are about to be read. Raises :class:`ProtocolError` above the limit."""
        if not 0 <= size <= self._remaining_bytes:
            raise ProtocolError(f"A request can have at most {self._limit_bytes:,} bytes. Nothing was changed.")
        self._remaining_bytes -= size

    def check_count(self, number: int) -> int:
        """Validate a request's record count. Raises :class:`ProtocolError` above the limit."""
        if not 0 <= number <= RECORDS_MAX:
            raise ProtocolError(
                f"A request can have at most {RECORDS_MAX:,} records, not {number:,}. Nothing was changed."
            )
        return number
