"""Read a memcached for ``keyspace_import``, by its text protocol."""

import base64
import logging
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import SplitResult, unquote_to_bytes

from django_keyspace.exceptions import TransportError
from django_keyspace.tools.importers.base import KeyListingSource, Page, Row, Stream, address_of

logger = logging.getLogger("django_keyspace.management")

PORT: Final = 11211
_KEY_BYTES_MAX: Final = 250
_FORBIDDEN_IN_KEYS: Final = re.compile(rb"[\x00-\x20\x7f]")
_BYTES = 0
_PICKLE = 1
_COMPRESSED = 8
_TEXT = 16
_BOOLEAN = 2**31 + 2
"""Flags of python-memcached, pylibmc and pymemcache."""


def _is_plain(key: bytes) -> bool:
    """Return whether the text protocol can name a key."""
    return 0 < len(key) <= _KEY_BYTES_MAX and not _FORBIDDEN_IN_KEYS.search(key)


def _form_of(type_flags: int) -> str:
    """Return the :attr:`Row.form` that an item's flags stand for."""
    if type_flags & _TEXT:
        return "text"
    if type_flags == _BOOLEAN:
        return "bool"
    if type_flags == _BYTES:
        return "bytes"
    return ""


class MemcachedSource(KeyListingSource):
    """Reads the items that ``lru_crawler metadump`` lists (1.4.31 or newer)."""

    def __init__(self, url: str, parts: SplitResult) -> None:
        self._parts = parts
        self._address = address_of(parts, PORT)
        self._stream = Stream(self._address)
        self._stream.send(b"version\r\n")
        reply = self._stream.line()
        if not reply.startswith(b"VERSION"):
            raise TransportError(f"The server is not memcached: it replied {reply!r:.80}. Check the address.")
        self._deadlines_ms: dict[bytes, int | None] = {}

    def _all_keys(self) -> list[bytes]:
        """Return all keys, and note their deadlines, which ``get`` does not report.

        This uses a separate connection, because the server may still be sending when this stops.
        """
        stream = Stream(self._address)
        try:
            # "all" walks the LRU lists and misses items that move between them, which are the ones in use.
            stream.send(b"lru_crawler metadump hash\r\n")
            line = stream.line()
            # An older server takes "hash" for the number of a slab class.
            if line.startswith(b"BADCLASS"):
                logger.warning(
                    "This memcached is too old to list its keys reliably, and may omit recently read ones. "
                    "Stop its clients before you import, or import again."
                )
                stream.send(b"lru_crawler metadump all\r\n")
                line = stream.line()
            while line != b"END":
                # Each line describes an item: key=URL_ENCODED_KEY exp=UNIX_TIME ...
                fields = dict(part.partition(b"=")[::2] for part in line.split(b" "))
                if b"key" not in fields:
                    raise TransportError(
                        f"memcached does not list its keys: {line.decode('ascii', 'replace').strip()}. Nothing was imported. "
                        "Listing requires version 1.4.31 or newer, and works for one client at a time."
                    )
                # An item that never expires has no positive "exp".
                expires_s = int(fields[b"exp"])
                self._deadlines_ms[unquote_to_bytes(fields[b"key"])] = expires_s * 1000 if expires_s > 0 else None
                line = stream.line()
        finally:
            stream.close()
        return list(self._deadlines_ms)

    def _read_rows(self, keys: list[bytes], page: Page) -> Iterator[Row]:
        """Yield items: with one ``get`` for the keys that the text protocol can name, and then the others one by one."""
        plain_keys = [key for key in keys if _is_plain(key)]
        if plain_keys:
            self._stream.send(b"get " + b" ".join(plain_keys) + b"\r\n")
            while (line := self._stream.line()) != b"END":
                words = line.split(b" ")
                if words[0] != b"VALUE":
                    raise TransportError(f"memcached refuses to send values: {line!r:.200}.")
                flags = int(words[2])  # the line is VALUE <key> <flags> <bytes>
                value = self._read_value(int(words[3]))
                yield self._make_row(words[1], flags, value)
        for key in set(keys).difference(plain_keys):
            row = self._read_with_meta_command(key)
            if row is None:
                page.skip("keys that this release of memcached cannot send")
            else:
                yield row

    def _read_with_meta_command(self, key: bytes) -> Row | None:
        """Read an item whose key the text protocol cannot name, by the meta command that takes it in base64."""
        self._stream.send(b"mg %s b f v\r\n" % base64.b64encode(key))
        words = self._stream.line().split(b" ")
        if words[0] != b"VA":
            return None
        # The line is VA <bytes>, followed by what was asked for, each after its letter. The client's flags follow "f".
        flag_words = [word for word in words[2:] if word.startswith(b"f")]
        flags = int(flag_words[0].removeprefix(b"f")) if flag_words else 0
        value = self._read_value(int(words[1]))
        return self._make_row(key, flags, value)

    def _read_value(self, size: int) -> bytes:
        return self._stream.read(size + 2)[:-2]

    def _make_row(self, key: bytes, flags: int, value: bytes) -> Row:
        type_flags = flags & ~_COMPRESSED
        return Row(
            key,
            value,
            self._deadlines_ms.get(key),
            _form_of(type_flags),
            has_pickle_flag=type_flags == _PICKLE,
            is_compressed=bool(flags & _COMPRESSED),
        )

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()
