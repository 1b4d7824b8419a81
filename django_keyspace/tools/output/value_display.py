"""Formats records for people and programs: type, size, time left, and the value as text.

Without a site's settings nothing is unpickled, because signatures cannot be verified.
"""

import base64
import json
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from django_keyspace.backend.values.codec import SIGNATURE_BYTES
from django_keyspace.backend.values.collection_items import decode_member, record_in
from django_keyspace.backend.values.msgpack_values import load_msgpack
from django_keyspace.exceptions import DamagedStore, WrongType
from django_keyspace.operations import VALUE_BYTES_MAX_DEFAULT
from django_keyspace.store.records.plain_values import plain_bytes
from django_keyspace.store.records.record import (
    FLAGS_AT,
    HEADER_BYTES,
    TYPE_AT,
    Flag,
    ValueType,
    inflate,
    is_signed,
    payload_of,
    unpack_header,
)
from django_keyspace.tools.output.tables import counted, duration, plain, size

NOT_READ = sentinel("NOT_READ")
"""Stands for a value that must not or cannot be decoded here."""
INVALIDATED: Final = "invalidated"
"""The kind of a tagged value that the site reads as a miss."""
_INFLATED_BYTES_MAX: Final = 1024 * 1024
"""How far the unsigned items of one collection may expand together."""
_NESTING_MAX: Final = 100
"""Python cannot print a value that is nested much more deeply."""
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
    ValueType.MSGPACK: load_msgpack,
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
        eviction_note = "" if self.is_evictable else ", never evicted"
        expires = "never expires" if self.expires_ms is None else f"expires in {duration(self.expires_ms)}"
        members = "" if self.length is None else f" of {counted(self.length, 'member')}"
        if self.length is not None and self.value is not NOT_READ and len(self.value) < self.length:
            members += f" (the first {len(self.value):,} are shown)"
        return f"{self.kind}{members}, {size(self.size_bytes)}, {expires}{eviction_note}"

    def text(self, characters_max: int | None = None) -> str:
        """Return the value for a terminal, truncated to ``characters_max`` characters."""
        if self.value is NOT_READ:
            return f"({INVALIDATED})" if self.kind == INVALIDATED else _not_decoded(self.kind)
        value = self.value
        if isinstance(value, str):
            text = value
        elif isinstance(value, bytes):
            text = repr(value[:characters_max])  # cut first: the repr of a large value takes up to four times its size
        else:
            text = _repr(value)
        if characters_max is not None and len(text) > characters_max:
            text = f"{text[:characters_max]}..."
        return plain(text)

    def as_json(self) -> dict[str, Any]:
        """Return the record for ``--json``: its metadata, and its value if that was decoded.

        The value is under ``value`` if JSON can hold it, under ``value_base64`` if it is bytes, and otherwise under
        ``value_repr``.
        """
        metadata: dict[str, Any] = {
            "type": self.kind,
            "size_bytes": self.size_bytes,
            "expires_ms": self.expires_ms,
            "evictable": self.is_evictable,
            **({"tags": list(self.tags)} if self.tags else {}),
            **({} if self.length is None else {"length": self.length}),
        }
        value = self.value
        if value is NOT_READ:
            return metadata
        if isinstance(value, bytes):
            return metadata | {"value_base64": base64.b64encode(value).decode("ascii")}
        try:
            if isinstance(value, float) and not math.isfinite(value):
                raise ValueError("JSON has no such number")
            json.dumps(value, allow_nan=False)
        except TypeError, ValueError, RecursionError:
            return metadata | {"value_repr": _repr(value)}
        return metadata | {"value": value}


def show(record: bytes, now_ms: int, decode: Callable[[bytes], Any] | None = None) -> DisplayedValue:
    """Decode a record for display.

    Arguments:
        record: its bytes.
        now_ms: the store's clock, from which the time until expiry is counted.
        decode: a site's codec; None decodes only what needs no signature.
    """
    value_type, flags, _, _, deadline_ms, _ = unpack_header(record)
    expires_ms = max(deadline_ms - now_ms, 0) if deadline_ms else None
    size_bytes = len(record) - HEADER_BYTES
    kind = _kind_of(value_type)
    return DisplayedValue(kind, size_bytes, expires_ms, bool(flags & Flag.EVICTABLE), (decode or _decode)(record))


def show_items(items: Iterable[bytes], decode: Callable[[bytes], Any] | None) -> list[Any]:
    """Decode the items of a collection for display. An item that is not decoded becomes a text that says so.

    A Redis client's bytes can pose as a serialized item, so items without a signature are decoded only within bounds.

    Arguments:
        items: their bytes.
        decode: a site's codec; None decodes only what needs no signature.
    """
    values = []
    budget_bytes = _INFLATED_BYTES_MAX
    for item in items:
        record = record_in(item)
        # A simple item, such as a text or a number, is not serialized.
        if record is None:
            values.append(decode_member(item))
            continue
        if decode is not None and is_signed(record):  # the codec checks the signature first
            value = decode(record)
        else:
            # All compressed items share one budget for their expanded size.
            budget_bytes -= _inflated_size(record, budget_bytes)
            value = _decode_unsigned(record, decode) if budget_bytes >= 0 else NOT_READ
        values.append(_not_decoded(_kind_of(record[TYPE_AT])) if value is NOT_READ else value)
    return values


def _inflated_size(record: bytes, budget_bytes: int) -> int:
    """Return the expanded size of a compressed record, or more than the budget if it does not fit or is damaged.

    Returns 0 if the record is not compressed, or the budget is spent already.
    """
    if not record[FLAGS_AT] & Flag.COMPRESSED or budget_bytes < 0:
        return 0
    try:
        return len(plain_bytes(record, budget_bytes + 1))
    except DamagedStore, WrongType:
        return budget_bytes + 1


def _decode_unsigned(record: bytes, decode: Callable[[bytes], Any] | None) -> Any:
    value = (decode or _decode)(record)
    is_tree = record[TYPE_AT] in (ValueType.JSON, ValueType.MSGPACK)
    return NOT_READ if is_tree and _is_too_deep(value) else value


def _is_too_deep(value: Any) -> bool:
    """Return whether lists and dicts are nested beyond the limit. It descends level by level, without recursion."""
    level = [value]
    for _ in range(_NESTING_MAX):
        children: list[Any] = []
        for parent in level:
            if isinstance(parent, dict):
                children.extend(parent.values())
            elif isinstance(parent, list):
                children.extend(parent)
        if not children:
            return False
        level = children
    return True


def _kind_of(value_type: int) -> str:
    return _KINDS.get(value_type, f"type {value_type}")


def _not_decoded(kind: str) -> str:
    return f"({kind}: not decoded)"


def _repr(value: Any) -> str:
    try:
        return repr(value)
    except ValueError, RecursionError:  # Python refuses to print an integer of thousands of digits
        return f"({type(value).__name__}: too large to show)"


def _decode(record: bytes) -> Any:
    """Decode a record without a site's settings.

    Returns :data:`NOT_READ` for a pickle, a collection or an invalid value.
    A signature is skipped without being checked, which is safe because none of these formats can run code.
    """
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
    except DamagedStore, ValueError, TypeError, RecursionError, msgpack.UnpackException:
        return NOT_READ
