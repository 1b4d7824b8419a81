"""Turn the bytes that another cache holds into Python values.

Django's backends pickle everything but numbers, and some compress what they pickled. Loading one can run code, so the user has
to say that the source is trusted. Otherwise pickles are left out: as bytes they would break the code that reads them.

Even a trusted source holds what visitors have typed or uploaded. memcached's flags tell that from a pickle. Other servers have
no flags, so a pickle that could also be text needs a second permission.
"""

import json
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from django_keyspace.backend.config.options import Config
from django_keyspace.backend.values.codec import Codec, Unreadable
from django_keyspace.backend.values.msgpack_values import load_msgpack
from django_keyspace.backend.values.pickle_syntax import parse_pickle
from django_keyspace.exceptions import InvalidArgument, ValueTooLarge
from django_keyspace.operations import INT64_MAX, INT64_MIN
from django_keyspace.store import StoreOptions
from django_keyspace.store.records.plain_values import is_integer, text_type_of
from django_keyspace.store.records.record import ValueType, pack_header
from django_keyspace.tools.importers.base import Row
from django_keyspace.tools.importers.compression import Content, decompress, lacks_library

PICKLED: Final = "pickles, which --trust-pickles loads"
TEXT_PICKLED: Final = "pickles that could also be text, which --load-text-pickles loads"
NO_DECOMPRESSOR: Final = "compressed values, which need the extra lz4, or a Python that was built with their format"
UNREADABLE: Final = "pickles that cannot be loaded here"
SESSION: Final = "sessions in a form that cannot be read here"
SESSION_KEY: Final = b"django.contrib.sessions."
_INTEGER_DIGITS_MAX: Final = 20
_BINARY_HEADERS: Final = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")
"""Pickles of protocol 2 and later begin with these bytes, and no UTF-8 text does."""
_PRINTABLE_PICKLES: Final = (b"N.", b"].", b"}.", b").", b"(t.")
"""None and empty containers. Other pickled objects, except some floats, contain a line break or an unprintable byte."""
_PRINTABLE: Final = re.compile(rb"[ -~]*")
_UNSIGNED_CODEC: Final = Codec(Config("", is_remote=False, store=StoreOptions(value_bytes_max=2**31), signed=False))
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
        return load_msgpack(payload)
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


@dataclass(frozen=True, slots=True)
class Decoding:
    """How the values for one alias are read.

    Attributes:
        values: a choice of :data:`VALUES`.
        limit_bytes: the alias's limit for a value. Decompression stops there.
        trusts_pickles: whether pickles may be loaded.
        loads_text_pickles: whether that includes those that could also be text.
        is_djangos: whether one of Django's cache backends wrote the values. They store no plain text in Redis, so text is a
            serializer's JSON.
    """

    values: str
    limit_bytes: int
    trusts_pickles: bool
    loads_text_pickles: bool
    is_djangos: bool


def value_of(row: Row, decoding: Decoding) -> Any:
    """Return the value of a record that :func:`uncompressed` has returned.

    Raises:
        SkippedRecord: it must not be imported, or cannot.
        InvalidArgument, UnicodeDecodeError: it is not what ``--values`` says.
        ValueTooLarge: it expands beyond the limit.
    """
    if decoding.values in ("text", "bytes"):
        return VALUES[decoding.values](row.value)
    if decoding.values == "auto" and row.form:
        value = _flagged_value(row, decoding)
    else:
        value = _recognized_value(row, decoding)
    # A session must be a dictionary, so try the other serializers that it may have been stored with.
    if SESSION_KEY in row.key and not isinstance(value, dict):
        return _parse_session(decompress(row.value, decoding.limit_bytes).data)
    return value


def uncompressed(row: Row, limit_bytes: int) -> Row:
    """Undo the compression that a client of memcached has flagged. Raises :class:`ValueTooLarge` or :class:`SkippedRecord`."""
    if not row.is_compressed:
        return row
    if lacks_library(row.value):
        raise SkippedRecord(NO_DECOMPRESSOR)
    content = decompress(row.value, limit_bytes)
    if not content.is_whole:
        raise _expands_too_far(limit_bytes)
    return replace(row, value=content.data, is_compressed=False)


def holds_pickle(row: Row, limit_bytes: int) -> bool:
    """Return whether a record's value is a pickle, compressed or not. Loads nothing."""
    if row.has_pickle_flag is False:
        return False
    return _is_pickle(decompress(row.value, limit_bytes))


def lacks_decompressor(row: Row) -> bool:
    """Return whether a record's value needs a library that is not installed."""
    is_stored_as_given = bool(row.form) and not row.is_compressed
    return not is_stored_as_given and lacks_library(row.value)


def _flagged_value(row: Row, decoding: Decoding) -> Any:
    """Return a value whose type the source has reported."""
    if row.form == "text":
        return row.value.decode()
    if row.form == "bool":
        return row.value == b"1"
    # Programs that set no flags store their numbers and text as bytes too.
    return row.value if decoding.is_djangos else as_auto(row.value)


def _recognized_value(row: Row, decoding: Decoding) -> Any:
    """Return the value of a record by looking at its bytes, which may be compressed.

    A pickle is loaded if that is permitted. Other bytes are read in the format that ``--values`` names. With ``auto``,
    they become an integer, text or bytes, except that the values of a Django cache are tried as JSON first.
    """
    # content.is_whole is False if decompression has stopped at the limit.
    content = decompress(row.value, decoding.limit_bytes)
    # A phrase such as "Good luck." is also a valid pickle of an old protocol, and normally counts as text. With
    # --load-text-pickles, the user says that Django's backend pickled with such a protocol, so it stored no phrases.
    may_be_phrase = not (decoding.is_djangos and decoding.loads_text_pickles)
    # The flag is None if the source has no flags. Even a flagged value must look like a pickle, because a custom
    # serializer may give that flag to text.
    if row.has_pickle_flag is not False and _is_pickle(content, may_be_phrase):
        return _unpickle(row, content, decoding)
    if decoding.values == "auto":
        # Django's backends store no plain text in Redis, so text from them is a serializer's JSON.
        if decoding.is_djangos and content.is_whole:
            return _as_json_or_auto(content.data)
        return as_auto(row.value)
    if not content.is_whole:
        raise _expands_too_far(decoding.limit_bytes)
    if decoding.is_djangos and decoding.values == "msgpack" and is_integer(content.data):
        return int(content.data)  # integers bypass the serializer
    return VALUES[decoding.values](content.data)


def _expands_too_far(limit_bytes: int) -> ValueTooLarge:
    return ValueTooLarge(
        f"The value decompresses to more than {limit_bytes:,} bytes. To import it, raise the option value_bytes_max."
    )


def _as_json_or_auto(payload: bytes) -> Any:
    try:
        return as_json(payload)
    except InvalidArgument:
        return as_auto(payload)


def _parse_session(payload: bytes) -> dict[str, Any]:
    """Return a session that was stored as JSON or msgpack. Anything but a dict would break every page of its visitor."""
    for parse in (as_json, as_msgpack):
        try:
            session = parse(payload)
        except InvalidArgument:
            continue
        if isinstance(session, dict):
            return session
    raise SkippedRecord(SESSION)


def _is_pickle(content: Content, may_be_phrase: bool = True) -> bool:
    """Return whether the decompressed value of a record is a pickle."""
    data = content.data
    if data.startswith(_BINARY_HEADERS):
        return data.endswith(b".") or not content.is_whole
    # Protocols 0 and 1 have no header. A phrase such as "Good luck." is valid in them: it reads as a float.
    is_phrase = may_be_phrase and data not in _PRINTABLE_PICKLES and _PRINTABLE.fullmatch(data)
    return not is_phrase and parse_pickle(data) is not None


def _could_be_text(row: Row, content: Content) -> bool:
    """Return whether a pickle may be what a visitor has typed."""
    if row.has_pickle_flag:
        return False
    if not content.data.startswith(_BINARY_HEADERS):
        return True
    # Text can be crafted to be valid compressed data, with any content.
    return text_type_of(row.value) == ValueType.TEXT


def _unpickle(row: Row, content: Content, decoding: Decoding) -> Any:
    """Load a pickle if the user has permitted that. Raises :class:`SkippedRecord` if not, or if it cannot be loaded.

    Arguments:
        content: the row's value, decompressed.
    """
    if not content.is_whole:
        raise _expands_too_far(decoding.limit_bytes)
    if _could_be_text(row, content) and not decoding.loads_text_pickles:
        raise SkippedRecord(TEXT_PICKLED)
    if not decoding.trusts_pickles:
        raise SkippedRecord(PICKLED)
    payload = content.data
    # The codec reads whole records, so give the pickle a record's header. Only its type and checksum matter: the flags,
    # revision, deadline and bucket are 0.
    header = pack_header(int(ValueType.PICKLE), 0, zlib.crc32(payload), 0, 0, 0)
    try:
        return _UNSIGNED_CODEC.decode(header + payload)
    except Unreadable as error:
        raise SkippedRecord(UNREADABLE) from error
