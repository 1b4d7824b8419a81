"""The parts that all sources of ``keyspace_import`` have in common."""

import contextlib
import socket
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol
from urllib.parse import SplitResult

from django_keyspace._utils.quoting import printable, shown
from django_keyspace.exceptions import ConfigurationError, KeyspaceError, TransportError

PAGE_KEYS: Final = 500
PAGE_BYTES: Final = 4 * 1024 * 1024
"""A page ends with the value that brings it to this many bytes."""
CONNECT_TIMEOUT_S: Final = 10
READ_TIMEOUT_S: Final = 60


@dataclass(frozen=True, slots=True)
class Row:
    """One record of a source.

    Attributes:
        key, value: bytes.
        deadline_ms: in milliseconds since the epoch; None if it never expires.
        form: ``text``, ``bytes`` or ``bool`` if the source reports the value's type; otherwise empty. For a collection,
            its type.
        words: reads a collection, and returns the arguments of the command that adds its members.
        is_plain: a Redis client has written it, so its bytes are stored as they are.
        has_pickle_flag: whether the writer has marked the value as a pickle; None if the source has no such marks.
        is_compressed: the writer has marked the value as compressed.
    """

    key: bytes
    value: bytes
    deadline_ms: int | None = None
    form: str = ""
    words: Callable[[], Generator[bytes]] | None = None
    is_plain: bool = False
    has_pickle_flag: bool | None = None
    is_compressed: bool = False


@dataclass(slots=True)
class Page:
    """Some records, what was left out, and where to resume.

    Attributes:
        rows: records to import.
        mark: pass it to :meth:`Source.pages` to resume after this page; None after the last one.
        examined: how many of the server's keys this page covers.
        skipped: how many were left out, by reason.
    """

    rows: list[Row]
    mark: str | None
    examined: int
    skipped: dict[str, int] = field(default_factory=dict)

    def skip(self, reason: str) -> None:
        """Count a key that is left out."""
        self.skipped[reason] = self.skipped.get(reason, 0) + 1


class Source(Protocol):
    """A server as the command sees it."""

    def identity(self) -> str | None:
        """Return a string that stays the same while this server's marks remain valid; None if there is none."""

    def warnings(self) -> list[str]:
        """Return what the user should know before the import begins."""

    def total(self) -> int | None:
        """Return the approximate number of keys, or None."""

    def names(self) -> Iterable[bytes]:
        """Return all keys, without reading their values."""

    def pages(self, mark: str | None) -> Iterator[Page]:
        """Yield every record, in pages; after ``mark`` if there is one."""

    def close(self) -> None:
        """Close the connection."""


@contextlib.contextmanager
def as_transport_errors(parts: SplitResult) -> Iterator[None]:
    """Turn the errors of libraries and sockets into :class:`TransportError`."""
    try:
        yield
    except KeyspaceError:
        raise
    except Exception as error:  # each library has its own exception classes, and lets system errors through
        address = parts.netloc.rpartition("@")[2] or parts.path
        raise TransportError(
            f"{parts.scheme}://{address} could not be read: {type(error).__name__}: {printable(error, 500)}. Records "
            "imported so far are kept. Check the server and run the command again; with --mark, it resumes."
        ) from error


def address_of(parts: SplitResult, port: int) -> tuple[str, int]:
    """Return the host and port of a URL. Raises :class:`ConfigurationError`."""
    try:
        return parts.hostname or "127.0.0.1", parts.port or port
    except ValueError as error:
        raise ConfigurationError(f"{shown(parts.geturl())} has an invalid port: {error}.") from error


def database_of(parts: SplitResult) -> int:
    """Return the number at the end of a URL. Raises :class:`ConfigurationError`."""
    text = parts.path.strip("/") or "0"
    if not text.isascii() or not text.isdigit():
        raise ConfigurationError(
            f"The database in {shown(parts.geturl())} must be a number, as in .../0, not {shown(text, 40)}."
        )
    return int(text)


class Stream:
    """A connection whose answers are read piece by piece.

    Arguments:
        address: host and port.
    """

    def __init__(self, address: tuple[str, int]) -> None:
        self._socket = socket.create_connection(address, CONNECT_TIMEOUT_S)
        self._socket.settimeout(READ_TIMEOUT_S)
        self._file = self._socket.makefile("rb")

    def send(self, data: bytes) -> None:
        """Send a request."""
        self._socket.sendall(data)

    def read(self, size: int) -> bytes:
        """Return exactly ``size`` bytes. Raises :class:`ConnectionError` if the server closes the connection first."""
        data = self._file.read(size)
        if len(data) < size:
            raise ConnectionResetError("the server ended the connection in the middle of an answer")
        return data

    def line(self) -> bytes:
        """Return the next line without its end."""
        line = self._file.readline()
        if not line.endswith(b"\n"):
            raise ConnectionResetError("the server ended the connection in the middle of an answer")
        return line.rstrip(b"\r\n")

    def close(self) -> None:
        """Close the connection."""
        self._file.close()
        self._socket.close()


class KeyListingSource:
    """A source that lists all keys at once. They are sorted, and the mark is the last key of a page."""

    request_keys = PAGE_KEYS
    """The number of values to fetch per request."""
    _parts: SplitResult
    _sorted_keys: list[bytes] | None = None

    def _all_keys(self) -> list[bytes]:
        raise NotImplementedError

    def _read_rows(self, keys: list[bytes], page: Page) -> Iterator[Row]:
        """Yield the records of some keys as they arrive; ``page`` counts those that are left out."""
        raise NotImplementedError

    def identity(self) -> str | None:
        """Return a constant: a key means the same after a restart."""
        return "keys"

    def warnings(self) -> list[str]:
        """Return nothing."""
        return []

    def names(self) -> list[bytes]:
        """Return all keys, sorted."""
        if self._sorted_keys is None:
            with as_transport_errors(self._parts):
                self._sorted_keys = sorted(self._all_keys())
        return self._sorted_keys

    def total(self) -> int | None:
        """Return the number of keys."""
        return len(self.names())

    def pages(self, mark: str | None) -> Iterator[Page]:
        """Yield the records in the order of their keys, starting after the key ``mark``, which is in hexadecimal.

        Each request for values gives one page, or several if the values are large. Only the request's last page
        advances the mark, so an interrupted import repeats the request unless all its keys were written. The very last
        mark is None.
        """
        keys = self.names()
        if mark is not None:
            last_key = bytes.fromhex(mark)
            keys = [key for key in keys if key > last_key]
        for begin in range(0, len(keys), self.request_keys):
            requested_keys = keys[begin : begin + self.request_keys]
            # A Page has rows, a mark, the number of keys examined, and the skipped keys by reason. This one only
            # collects the rows and the skipped keys. The request's keys all count as examined with its last page.
            page = Page([], mark, 0)
            page_bytes = 0
            # This also counts the keys that it leaves out, in page.skipped.
            rows = self._read_rows(requested_keys, page)
            while True:
                with as_transport_errors(self._parts):
                    row = next(rows, None)
                if row is None:
                    break
                page.rows.append(row)
                page_bytes += len(row.value)
                if page_bytes >= PAGE_BYTES:
                    # An empty mark resumes at the beginning, while None would mean that the import is complete.
                    yield Page(page.rows, mark or "", 0, page.skipped)
                    page.rows = []
                    page.skipped = {}
                    page_bytes = 0
            mark = requested_keys[-1].hex()
            has_more = begin + self.request_keys < len(keys)
            yield Page(page.rows, mark if has_more else None, len(requested_keys), page.skipped)
