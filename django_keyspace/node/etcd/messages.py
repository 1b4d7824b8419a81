"""Encodes requests to etcd and decodes its answers: the few protobuf messages of its API, version 3, that a node uses.

Field numbers are those of etcd's ``rpc.proto``, ``kv.proto`` and ``auth.proto``. Unknown fields are skipped, so newer releases
of etcd can add some.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from django_keyspace.node.etcd.failures import CallFailed
from django_keyspace.node.etcd.interfaces import Compare, Delete, Done, KeyValue, Put, Read

_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_NOTHING: Final = memoryview(b"")
_MASK64: Final = 2**64 - 1
_CREATE_REVISION, _VALUE = 1, 3
"""Targets of a comparison."""
_DELETED = 1
"""Type of an event."""


class WatchAnswer(NamedTuple):
    """A message of a watch.

    Attributes:
        revision: of the whole of etcd, when it was sent.
        is_created: whether it confirms the watch.
        is_cancelled: whether the watch has ended.
        compact_revision: the oldest revision that could be watched, if the watch asked for an older one; else 0.
        reason: why the watch has ended.
        is_fragment: whether more events of the last revision follow.
        changed: the events.
    """

    revision: int
    is_created: bool
    is_cancelled: bool
    compact_revision: int
    reason: str
    is_fragment: bool
    changed: Sequence[KeyValue]


class Status(NamedTuple):
    """The state of a member: the leader that it knows (0 for none), and the term."""

    leader: int
    term: int


# --- Protobuf ---------------------------------------------------------------------------------------------------------


def _varint(number: int) -> bytes:
    number &= _MASK64
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _integer(field: int, number: int) -> bytes:
    return _varint(field << 3 | _VARINT) + _varint(number)


def _chunk(field: int, *parts: bytes) -> bytes:
    return b"".join((_varint(field << 3 | _BYTES), _varint(sum(map(len, parts))), *parts))


def _read_varint(data: memoryview, position: int) -> tuple[int, int]:
    number = shift = 0
    while True:
        byte = data[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number & _MASK64, position
        shift += 7
        if shift > 63:
            raise IndexError


def _fields(data: memoryview) -> Iterator[tuple[int, int, memoryview]]:
    """Yield the number of each field with its integer, or with its bytes.

    Raises:
        CallFailed: the message is cut off, or is none.
    """
    position, end = 0, len(data)
    try:
        while position < end:
            tag = data[position]
            position += 1
            if tag > 0x7F:
                tag, position = _read_varint(data, position - 1)
            kind = tag & 7
            if kind == _VARINT:
                number, position = _read_varint(data, position)
                yield tag >> 3, number, _NOTHING
                continue
            if kind == _BYTES:
                size, position = _read_varint(data, position)
            elif kind in (_FIXED32, _FIXED64):
                size = 4 if kind == _FIXED32 else 8
            else:
                raise IndexError
            if position + size > end:
                raise IndexError
            yield tag >> 3, 0, data[position : position + size]
            position += size
    except IndexError:
        raise CallFailed("INTERNAL", "its answer is none of etcd's API, version 3") from None


def _signed(number: int) -> int:
    return number - 2**64 if number >> 63 else number


def _revision_of(header: memoryview) -> int:
    return next((number for field, number, _ in _fields(header) if field == 3), 0)


def _text(data: memoryview) -> str:
    return str(data, "utf-8", "replace")


# --- Requests ---------------------------------------------------------------------------------------------------------


def _compare(compare: Compare) -> bytes:
    if compare.value is not None:
        return _integer(2, _VALUE) + _chunk(3, compare.key) + _chunk(7, compare.value)
    return _integer(2, _CREATE_REVISION) + _chunk(3, compare.key) + _integer(5, compare.create_revision or 0)


def _operation(operation: Put | Delete | Read) -> bytes:
    if isinstance(operation, Put):
        fields = [_chunk(1, operation.key), _chunk(2, operation.value)]
        if operation.lease:
            fields.append(_integer(3, operation.lease))
        return _chunk(2, *fields)
    fields = [_chunk(1, operation.begin)]
    if operation.end:
        fields.append(_chunk(2, operation.end))
    if isinstance(operation, Delete):
        return _chunk(3, *fields)
    if operation.limit:
        fields.append(_integer(3, operation.limit))
    if operation.is_keys_only:
        fields.append(_integer(8, 1))
    return _chunk(1, *fields)


def transaction(
    compares: Iterable[Compare], success: Iterable[Put | Delete | Read], failure: Iterable[Put | Delete | Read]
) -> bytes:
    """Encode a ``TxnRequest``."""
    return b"".join(
        (
            *(_chunk(1, _compare(compare)) for compare in compares),
            *(_chunk(2, _operation(operation)) for operation in success),
            *(_chunk(3, _operation(operation)) for operation in failure),
        )
    )


def create_watch(begin: bytes, end: bytes, revision: int) -> bytes:
    """Encode a ``WatchRequest`` that begins a watch, with news of progress and with large answers in fragments."""
    fields = [_chunk(1, begin), _integer(3, revision), _integer(4, 1), _integer(8, 1)]
    if end:
        fields.append(_chunk(2, end))
    return _chunk(1, *fields)


def compaction(revision: int) -> bytes:
    """Encode a ``CompactionRequest``."""
    return _integer(1, revision)


def grant(ttl_s: int) -> bytes:
    """Encode a ``LeaseGrantRequest`` for a lease whose number etcd chooses."""
    return _integer(1, ttl_s)


def lease(number: int) -> bytes:
    """Encode a ``LeaseRevokeRequest`` or a ``LeaseKeepAliveRequest``."""
    return _integer(1, number)


def authenticate(user: str, password: str) -> bytes:
    """Encode an ``AuthenticateRequest``."""
    return _chunk(1, user.encode()) + _chunk(2, password.encode())


# --- Answers ----------------------------------------------------------------------------------------------------------


def _key_value(data: memoryview) -> KeyValue:
    key = value = b""
    create_revision = mod_revision = 0
    for field, number, chunk in _fields(data):
        if field == 1:
            key = bytes(chunk)
        elif field == 2:
            create_revision = number
        elif field == 3:
            mod_revision = number
        elif field == 5:
            value = bytes(chunk)
    return KeyValue(key, value, create_revision, mod_revision)


def _event(data: memoryview) -> KeyValue:
    is_deleted = False
    changed = KeyValue(b"", b"", 0, 0)
    for field, number, chunk in _fields(data):
        if field == 1:
            is_deleted = number == _DELETED
        elif field == 2:
            changed = _key_value(chunk)
    return KeyValue(changed.key, b"", 0, changed.mod_revision) if is_deleted else changed


def read_transaction(data: bytes) -> Done:
    """Decode a ``TxnResponse``."""
    succeeded, revision = False, 0
    found: list[Sequence[KeyValue]] = []
    for field, number, chunk in _fields(memoryview(data)):
        if field == 1:
            revision = _revision_of(chunk)
        elif field == 2:
            succeeded = bool(number)
        elif field == 3:
            for kind, _, answer in _fields(chunk):
                if kind == 1:  # of a range; those of puts and deletes say nothing that a node asks for
                    found.append([_key_value(part) for place, _, part in _fields(answer) if place == 2])
    return Done(succeeded, revision, found)


def read_watch(data: bytes) -> WatchAnswer:
    """Decode a ``WatchResponse``."""
    revision = compact_revision = 0
    is_created = is_cancelled = is_fragment = False
    reason = ""
    changed: list[KeyValue] = []
    for field, number, chunk in _fields(memoryview(data)):
        if field == 11:
            changed.append(_event(chunk))
        elif field == 1:
            revision = _revision_of(chunk)
        elif field == 3:
            is_created = bool(number)
        elif field == 4:
            is_cancelled = bool(number)
        elif field == 5:
            compact_revision = number
        elif field == 6:
            reason = _text(chunk)
        elif field == 7:
            is_fragment = bool(number)
    return WatchAnswer(revision, is_created, is_cancelled, compact_revision, reason, is_fragment, changed)


def read_lease(data: bytes) -> tuple[int, int]:
    """Decode a ``LeaseGrantResponse`` or a ``LeaseKeepAliveResponse``: the lease's number, and its seconds."""
    number_of_lease = ttl_s = 0
    for field, number, _ in _fields(memoryview(data)):
        if field == 2:
            number_of_lease = _signed(number)
        elif field == 3:
            ttl_s = _signed(number)
    return number_of_lease, ttl_s


def read_status(data: bytes) -> Status:
    """Decode a ``StatusResponse``."""
    leader = term = 0
    for field, number, _ in _fields(memoryview(data)):
        if field == 4:
            leader = number
        elif field == 6:
            term = number
    return Status(leader, term)


def read_token(data: bytes) -> str:
    """Decode an ``AuthenticateResponse``."""
    return next((_text(chunk) for field, _, chunk in _fields(memoryview(data)) if field == 2), "")
