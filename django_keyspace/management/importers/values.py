"""Turn the bytes that another cache holds into Python values.

Django's backends pickle everything but numbers, and some compress what they pickled. Loading one can run code, so the user has
to say that the source is trusted. Otherwise pickles are left out: as bytes they would break the code that reads them.
"""

from __future__ import annotations

import bz2
import gzip
import json
import logging
import lzma
import pickletools
import zlib
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, Final

import msgpack

from django_keyspace.backend.config.options import Config
from django_keyspace.backend.values.codec import Codec, Unreadable
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.management.importers.base import Row
from django_keyspace.operations import INT64_MAX, INT64_MIN
from django_keyspace.store import StoreOptions
from django_keyspace.store.records.plain_values import is_integer
from django_keyspace.store.records.record import ValueType, pack_header

logger = logging.getLogger("django_keyspace.import")

PICKLED: Final = "pickles, which --trust-pickles loads"
UNREADABLE: Final = "pickles that cannot be loaded here"
SESSION: Final = "sessions in a form that cannot be read here"
SESSION_KEY: Final = b"django.contrib.sessions."
_INTEGER_DIGITS_MAX: Final = 20
_LZ4: Final = b"\x04\x22\x4d\x18"
_ZSTD: Final = b"\x28\xb5\x2f\xfd"
_PROTOCOLS: Final = range(2, 6)
_TRUSTING: Final = Codec(Config("", is_remote=False, store=StoreOptions(value_bytes_max=2**31), signed=False))
"""Loads pickles that this site did not sign."""


class SkippedRecord(Exception):
    """A value that is not imported. The message is the reason under which it is counted."""


def as_auto(payload: bytes) -> Any:
    """Return an integer if the bytes are one in its usual form, text if they are UTF-8, or else the bytes."""
    digits = payload[1:] if payload[:1] == b"-" else payload
    if digits.isdigit() and len(payload) <= _INTEGER_DIGITS_MAX:
        number = int(payload)
        if INT64_MIN <= number <= INT64_MAX and b"%d" % number == payload:
            return number
    try:
        return payload.decode()
    except UnicodeDecodeError:
        return payload


def as_json(payload: bytes) -> Any:
    """Parse JSON."""
    try:
        return json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"invalid JSON: {error}.") from error


def as_msgpack(payload: bytes) -> Any:
    """Parse msgpack."""
    try:
        return msgpack.unpackb(payload, raw=False, strict_map_key=False)
    except Exception as error:  # the library raises many exception types
        raise InvalidArgument(f"invalid msgpack: {error}.") from error


VALUES: Final[dict[str, Callable[[bytes], Any]]] = {
    "auto": as_auto,
    "text": bytes.decode,
    "bytes": bytes,
    "json": as_json,
    "msgpack": as_msgpack,
}
"""The choices of ``--values``: what a server's bytes become."""


def value_of(row: Row, values: str, *, trusts_pickles: bool, is_djangos: bool = False) -> Any:
    """Return the value of a record.

    Arguments:
        row: the record.
        values: a choice of :data:`VALUES`.
        trusts_pickles: whether pickles may be loaded.
        is_djangos: whether one of Django's cache backends wrote it. They store no plain text in Redis, so text is a
            serializer's JSON.
    Raises:
        SkippedRecord: it must not be imported, or cannot.
        InvalidArgument, UnicodeDecodeError: it is not what ``values`` says.
    """
    if values in ("text", "bytes"):
        return VALUES[values](row.value)
    payload = _unpacked(row.value)
    if is_pickle(payload):
        value = _unpickled(payload, trusts_pickles)
    elif is_djangos and values == "msgpack" and is_integer(payload):  # integers bypass the serializer
        value = int(payload)
    elif values != "auto":
        value = VALUES[values](payload)
    elif row.form == "text":
        value = row.value.decode()
    elif row.form == "bool":
        value = row.value == b"1"
    elif row.form == "bytes" and is_djangos:
        value = row.value
    else:
        value = _serialized(payload) if is_djangos else as_auto(row.value)
    if SESSION_KEY in row.key and not isinstance(value, dict):
        return _session(payload)
    return value


def is_packed_pickle(data: bytes) -> bool:
    """Return whether the bytes are a pickle, compressed or not."""
    return is_pickle(_unpacked(data))


def lacks_decompressor(data: bytes) -> bool:
    """Return whether the bytes are compressed in a format whose library is not installed."""
    return data.startswith((_LZ4, _ZSTD)) and _unpacked(data) is data


def _serialized(payload: bytes) -> Any:
    try:
        return as_json(payload)
    except InvalidArgument:
        return as_auto(payload)


def _session(payload: bytes) -> dict[str, Any]:
    """Return a session that was stored as JSON or msgpack. Anything but a dict would break every page of its visitor."""
    for read in (as_json, as_msgpack):
        try:
            found = read(payload)
        except InvalidArgument:
            continue
        if isinstance(found, dict):
            return found
    raise SkippedRecord(SESSION)


def is_pickle(payload: bytes) -> bool:
    """Return whether the bytes are a pickle."""
    if payload[-1:] != b".":
        return False
    if payload[:1] == b"\x80":
        return payload[1] in _PROTOCOLS
    if b"\n" not in payload and payload not in (b"N.", b"].", b"}.", b")."):
        return False
    try:  # the oldest protocols are text; other text rarely parses as a pickle that ends at its last byte
        *_, (last, _, position) = pickletools.genops(payload)
    except Exception:
        return False
    return last.name == "STOP" and position == len(payload) - 1


def _unpickled(payload: bytes, trusts_pickles: bool) -> Any:
    if not trusts_pickles:
        raise SkippedRecord(PICKLED)
    header = pack_header(int(ValueType.PICKLE), 0, zlib.crc32(payload), 0, 0, 0)
    try:
        return _TRUSTING.decode(header + payload)
    except Unreadable as error:
        raise SkippedRecord(UNREADABLE) from error


def _with_library(name: str, payload: bytes) -> bytes:
    opened: bytes = import_module(name).decompress(payload)
    return opened


_COMPRESSORS: Final[tuple[tuple[bytes, Callable[[bytes], bytes]], ...]] = (
    (b"\x78", zlib.decompress),
    (b"\x1f\x8b", gzip.decompress),
    (b"BZh", bz2.decompress),
    (b"\xfd7zXZ\0", lzma.decompress),
    (_LZ4, partial(_with_library, "lz4.frame")),
    (_ZSTD, partial(_with_library, "compression.zstd")),
    (_ZSTD, partial(_with_library, "backports.zstd")),
    (_ZSTD, partial(_with_library, "zstandard")),
    (_ZSTD, partial(_with_library, "pyzstd")),
)
"""The magic bytes of each compression format, with its decompressor."""


def _unpacked(payload: bytes) -> bytes:
    """Decompress what a django-redis compressor has produced, or return the bytes unchanged."""
    for beginning, decompress in _COMPRESSORS:
        if payload.startswith(beginning):
            try:
                return decompress(payload)
            except Exception as error:  # each library has its own exception types
                logger.debug("Importing a value unchanged that looks compressed but cannot be decompressed: %r", error)
    return payload
