"""Incremental parsing of requests from a stream.

A parser is a generator: it yields how many bytes it needs next, or the bytes up to which it needs them, and gets them; or it
yields a request that is complete. Each byte is looked at once, however the stream is cut.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final, NamedTuple

from django_keyspace.exceptions import KeyspaceError, ProtocolError
from django_keyspace.operations.steps import Steps

HEAD_BYTES_MAX: Final = 16 * 1024
"""The limit for a read up to a delimiter."""
RECORDS_MAX: Final = 1_000_000
"""The limit for one request."""

Reading = Generator[Any, bytes, Any]
"""A piece of a parser."""


class Request(NamedTuple):
    """A request that is complete.

    Attributes:
        steps: they return the bytes of its answer.
        size_bytes: the bytes that it had.
        is_silent: whether it is a write without an answer, which requests on other connections have to see.
    """

    steps: Steps[bytes]
    size_bytes: int = 0
    is_silent: bool = False


def at_once(answer: bytes) -> Steps[bytes]:
    """Return the steps of a request that needs no operation."""
    return answer
    yield  # what makes this a generator


class Feeder:
    """Feeds a parser.

    Arguments:
        parser: see above. When it ends, nothing more is read.
        refusal: makes the last answer, if the parser raises a :class:`KeyspaceError`.

    Attributes:
        is_over: whether the parser has ended.
    """

    def __init__(self, parser: Reading, refusal: Callable[[KeyspaceError], bytes]) -> None:
        self._parser = parser
        self._refusal = refusal
        self._buffer = bytearray()
        self._wanted: Any = next(parser)
        self.is_over = False

    def feed(self, data: bytes) -> list[Request]:
        """Take bytes. Returns the requests that are complete."""
        found: list[Request] = []
        if self.is_over:
            return found
        self._buffer += data
        try:
            while True:
                wanted = self._wanted
                if isinstance(wanted, Request):
                    found.append(wanted)
                    self._wanted = next(self._parser)
                    continue
                size = wanted if isinstance(wanted, int) else self._find(wanted)
                if size is None or len(self._buffer) < size:
                    return found
                piece = bytes(self._buffer[:size])
                del self._buffer[:size]
                self._wanted = self._parser.send(piece)
        except StopIteration:
            pass
        except KeyspaceError as error:
            found.append(Request(at_once(self._refusal(error))))
        self.is_over = True
        self._buffer.clear()
        return found

    def _find(self, mark: bytes) -> int | None:
        """Return the length up to and including a delimiter, or None if it has not arrived."""
        place = self._buffer.find(mark, 0, HEAD_BYTES_MAX)
        if place < 0:
            if len(self._buffer) >= HEAD_BYTES_MAX:
                raise ProtocolError(f"The request's headers exceed {HEAD_BYTES_MAX:,} bytes.")
            return None
        return place + len(mark)


class Budget:
    """Limits the total size of a request.

    Arguments:
        most: how many.
    """

    def __init__(self, most: int) -> None:
        self._left = self._most = most

    @property
    def used(self) -> int:
        """The bytes read so far."""
        return self._most - self._left

    def read(self, size: int) -> Reading:
        """Read ``size`` bytes. Raises :class:`ProtocolError` above the limit."""
        self.take(size)
        return (yield size) if size else b""

    def take(self, size: int) -> None:
        """Count bytes that are about to come. Raises :class:`ProtocolError`."""
        if not 0 <= size <= self._left:
            raise ProtocolError(f"A request can have at most {self._most:,} bytes. Nothing was changed.")
        self._left -= size

    def check_count(self, number: int) -> int:
        """Validate a request's record count. Raises :class:`ProtocolError` above the limit."""
        if not 0 <= number <= RECORDS_MAX:
            raise ProtocolError(
                f"A request can have at most {RECORDS_MAX:,} records, not {number:,}. Nothing was changed."
            )
        return number
