"""Formats records for people and programs: type, size, time left, and the value as text.

Without a site's settings nothing is unpickled, because signatures cannot be verified.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from django_keyspace.backend.values.codec import SIGNATURE_BYTES
from django_keyspace.exceptions import DamagedStore
from django_keyspace.management.output.tables import counted, duration, plain, size
from django_keyspace.operations import VALUE_BYTES_MAX_DEFAULT
from django_keyspace.store.records.record import (
    FLAGS_AT,
    HEADER_BYTES,
    TYPE_AT,
    Flag,
    ValueType,
    inflate,
    payload_of,
    unpack_header,
)

NOT_READ: Final = object()
"""Stands for a value that must not or cannot be decoded here."""
INVALIDATED: Final = "invalidated"
"""The kind of a tagged value that the site reads as a miss."""
_KINDS: Final = {value_type.value: value_type.name.lower() for value_type in ValueType} | {
    ValueType.LARGE_PICKLE.value: "pickle"
}
_LOADERS: Final[dict[int, Callable[[bytes], Any]]] = {
    ValueType.BYTES: bytes,
    ValueType.TEXT: bytes.decode,
    ValueType.INTEGER: int,
    ValueType.FLOAT: float,
    ValueType.BOOLEAN: b"1".__eq__,
    ValueType.JSON: json.loads,
    ValueType.MSGPACK: lambda payload: msgpack.unpackb(payload, raw=False, strict_map_key=False),
    ValueType.RAW: bytes,
}


@dataclass(frozen=True, slots=True)
class DisplayedValue:
    """A record, decoded as far as is safe.

    Attributes:
        kind: its type: ``text``, ``integer``, ``pickle``...
        size_bytes: the stored size of its payload.
        expires_ms: milliseconds until it expires; None if it never does.
        is_evictable: whether a full store may drop it.
        value: the value, or :data:`NOT_READ`.
        tags: the tags that the value depends on.
        length: the number of members of a collection. ``value`` may have only the first ones.
    """

    kind: str
    size_bytes: int
    expires_ms: int | None
    is_evictable: bool
    value: Any
    tags: tuple[str, ...] = ()
    length: int | None = None

    @property
    def left(self) -> str:
        """The time until expiry, for display."""
        return "never" if self.expires_ms is None else f"in {duration(self.expires_ms)}"

    @property
    def summary(self) -> str:
        """Type, size and time left."""
        kept = "" if self.is_evictable else ", never evicted"
        expires = "never expires" if self.expires_ms is None else f"expires in {duration(self.expires_ms)}"
        members = "" if self.length is None else f" of {counted(self.length, 'member')}"
        if self.length is not None and self.value is not NOT_READ and len(self.value) < self.length:
            members += f" (the first {len(self.value):,} are shown)"
        return f"{self.kind}{members}, {size(self.size_bytes)}, {expires}{kept}"

    def text(self, characters_max: int | None = None) -> str:
        """Return the value for a terminal, truncated to ``characters_max`` characters."""
        if self.value is NOT_READ:
            return f"({INVALIDATED})" if self.kind == INVALIDATED else f"({self.kind}: not decoded)"
        value = self.value
        if isinstance(value, str):
            text = value
        elif isinstance(value, bytes):
            text = repr(value[:characters_max])  # cut first: the repr of a large value takes up to four times its size
        else:
            text = repr(value)
        if characters_max is not None and len(text) > characters_max:
            text = f"{text[:characters_max]}..."
        return plain(text)

    def as_json(self) -> dict[str, Any]:
        """Return the value for ``--json``."""
        facts: dict[str, Any] = {
            "type": self.kind,
            "size_bytes": self.size_bytes,
            "expires_ms": self.expires_ms,
            "evictable": self.is_evictable,
            **({"tags": list(self.tags)} if self.tags else {}),
            **({} if self.length is None else {"length": self.length}),
        }
        value = self.value
        if value is NOT_READ:
            return facts
        if isinstance(value, bytes):
            return facts | {"value_base64": base64.b64encode(value).decode("ascii")}
        try:
            if isinstance(value, float) and not math.isfinite(value):
                raise ValueError("JSON has no such number")
            json.dumps(value, allow_nan=False)
        except (TypeError, ValueError, RecursionError):
            return facts | {"value_repr": repr(value)}
        return facts | {"value": value}


def show(record: bytes, now_ms: int, decode: Callable[[bytes], Any] | None = None) -> DisplayedValue:
    """Decode a record for display.

    Arguments:
        record: its bytes.
        now_ms: the time by which it expires.
        decode: a site's codec; None decodes only what needs no signature.
    """
    value_type, flags, _, _, deadline_ms, _ = unpack_header(record)
    expires_ms = max(deadline_ms - now_ms, 0) if deadline_ms else None
    size_bytes = len(record) - HEADER_BYTES
    kind = _KINDS.get(value_type, f"type {value_type}")
    return DisplayedValue(kind, size_bytes, expires_ms, bool(flags & Flag.EVICTABLE), (decode or _decode)(record))


def _decode(record: bytes) -> Any:
    value_type = record[TYPE_AT]
    flags = record[FLAGS_AT]
    load = _LOADERS.get(value_type)
    if load is None:
        return NOT_READ
    try:
        payload = payload_of(record)
        if flags & Flag.SIGNED:
            payload = payload[SIGNATURE_BYTES:]
        if flags & Flag.COMPRESSED:
            payload = inflate(payload, VALUE_BYTES_MAX_DEFAULT)
        return load(payload)
    except (DamagedStore, ValueError, TypeError, RecursionError, msgpack.UnpackException):
        return NOT_READ
