"""The stored form of tags.

Each tag in use has a *tag record*: eight random bytes, and four with the size by which eviction weighs it. A *tagged value* wraps
an ordinary record with the keys of its tag records and a digest of them. It is current only while they are all unchanged,
so deleting one, for whatever reason, turns its values into misses. ``backend/tagging/`` and the operation
``set_tagged`` write these records.

A tagged value has the type ``PLACEHOLDER`` without the flag ``LEASE``, which earlier releases read as a miss. Its payload:

======  =====  ========================================================
field   bytes  meaning
======  =====  ========================================================
format  1      1
digest  16     BLAKE2b of the whole tag records, in the order of the keys
length  4      of the keys, little-endian
keys           of the tag records, separated by the byte 0xFE
record         the ordinary record, without revision and deadline
======  =====  ========================================================
"""

import struct
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any, Final

from django_keyspace._utils.checksum import crc32
from django_keyspace.operations import KEY_BYTES_MAX, Value, key_too_long
from django_keyspace.store.records.record import (
    FLAGS_AT,
    HEADER_BYTES,
    TYPE_AT,
    Flag,
    ValueType,
    record_of,
    revision_of,
)

TAGS_MAX: Final = 10_000
"""The most tags that one value may have."""
RESERVED_PREFIX: Final = b"\xfftags:"
"""Not UTF-8, so no cache has such a key. Records under it are evictable, and must not be copied to another store."""
LOG_KEY: Final = RESERVED_PREFIX + b"log"
"""The latest invalidations in a database."""
UNCOUNTED_KEY: Final = RESERVED_PREFIX
"""This key has no record. A ``get_many`` that ends with a reserved key is left out of the hit ratio."""
TAG_PREFIX: Final = RESERVED_PREFIX + b"t"
PLACEHOLDER: Final = int(ValueType.PLACEHOLDER)
TAGGED: Final = PLACEHOLDER
"""The type of a tagged value. It shares its number with placeholders, which have the flag ``LEASE``."""
CHECK_TAGS: Final = b"\xff"
"""Precedes the fingerprint in a ``get`` for which ``UNCHANGED`` must also mean current. It never matches on an older node."""
TAG_RECORD_BYTES: Final = HEADER_BYTES + 12
ENTRY_BYTES: Final = 8
"""An entry of the log has four random bytes, and the :func:`logged_hash` of a tag."""
ENTRIES_FROM: Final = HEADER_BYTES + ENTRY_BYTES
"""The log's first entry only identifies it."""

_FORMAT: Final = 1
_HEAD: Final = struct.Struct("<B16sI")
_KEYS_FROM: Final = HEADER_BYTES + _HEAD.size
_KEY_SEPARATOR: Final = b"\xfe"
_NAME_SEPARATOR: Final = b"\xfd"
_LEASE: Final = int(Flag.LEASE)
_EVICTABLE: Final = int(Flag.EVICTABLE)
_BYTES: Final = int(ValueType.BYTES)


class Current(bytes):
    """A tagged value whose tags were checked when it was read. The codec decodes no other tagged value."""

    __slots__ = ()


class Copied(bytes):
    """A tagged value that a process keeps under a read lease. Its reads count once its tags have been checked.

    Attributes:
        count_read: counts a hit if it gets True, and a miss otherwise.
    """

    count_read: Callable[[bool], None]


def tag_key(key_prefix: str, name: str) -> bytes:
    """Return the key of a tag's record. Tags belong to a ``KEY_PREFIX``, whatever the version."""
    key = b"%b%b%b%b" % (TAG_PREFIX, key_prefix.encode(), _NAME_SEPARATOR, name.encode())
    if len(key) > KEY_BYTES_MAX:
        raise key_too_long(len(key))
    return key


def tag_record_of(payload: bytes) -> Value:
    """Return the tag record with a payload."""
    return _BYTES, _EVICTABLE, payload[: TAG_RECORD_BYTES - HEADER_BYTES]


def value_bytes_of(tag_record: bytes) -> int:
    """Return the size by which eviction weighs a tag record."""
    return int.from_bytes(tag_record[HEADER_BYTES + 8 : HEADER_BYTES + 12], "little")


def is_tagged(record: bytes) -> bool:
    """Return whether a record is a tagged value."""
    return (
        record[TYPE_AT] == TAGGED
        and not record[FLAGS_AT] & _LEASE
        and len(record) >= _KEYS_FROM
        and record[HEADER_BYTES] == _FORMAT
    )


def is_placeholder(record: bytes) -> bool:
    """Return whether a record only reserves its key for single flight."""
    return record[TYPE_AT] == PLACEHOLDER and bool(record[FLAGS_AT] & _LEASE)


def tag_keys(record: bytes, payload_at: int = HEADER_BYTES) -> list[bytes]:
    """Return the keys of a tagged value's tag records. An ``OUTDATED`` or malformed value has none."""
    start = payload_at + _HEAD.size
    length = _HEAD.unpack_from(record, payload_at)[2]
    keys = record[start : start + length].split(_KEY_SEPARATOR, TAGS_MAX)
    # Any client can write such a record, and LMDB raises for an illegal key.
    if b"" in keys:
        return []
    if length > KEY_BYTES_MAX and max(map(len, keys)) > KEY_BYTES_MAX:
        return []
    return keys


def tag_names(record: bytes) -> list[str]:
    """Return the tags of a tagged value."""
    return [key.partition(_NAME_SEPARATOR)[2].decode(errors="replace") for key in tag_keys(record)]


def inner_record(record: bytes) -> bytes:
    """Return the ordinary record inside a tagged value."""
    return record[inner_start(record) :]


def inner_start(record: bytes) -> int:
    """Return the position of :func:`inner_record`."""
    keys_bytes: int = _HEAD.unpack_from(record, HEADER_BYTES)[2]
    return _KEYS_FROM + keys_bytes


def is_current(record: bytes, tag_records: Sequence[Any]) -> bool:
    """Return whether a tagged value is current, given the record or None under each of its :func:`tag_keys`."""
    if not tag_records or None in tag_records:
        return False
    return record.startswith(_digest(tag_records), HEADER_BYTES + 1)  # the digest follows the format byte


def tagged_value(value: Value, keys: Sequence[bytes], tag_records: Sequence[bytes]) -> Value:
    """Wrap a value, so that it is current while these keys have these records. Without records, the digest is zero."""
    joined = _KEY_SEPARATOR.join(keys)
    head = _HEAD.pack(_FORMAT, _digest(tag_records) if tag_records else b"", len(joined))
    return TAGGED, _EVICTABLE, head + joined + record_of(value)


def keys_in(value: Value) -> list[bytes]:
    """Like :func:`tag_keys`, for any value that is about to be stored."""
    value_type, flags, payload = value
    if value_type != TAGGED or flags & _LEASE:
        return []
    if len(payload) < _HEAD.size or payload[0] != _FORMAT:
        return []
    return tag_keys(payload, 0)


def with_digest(value: Value, tag_records: Sequence[bytes]) -> Value:
    """Return a tagged value that is current while its tags have these records."""
    _, _, payload = value
    digest = _digest(tag_records)
    format_byte = payload[:1]
    after_digest = memoryview(payload)[1 + len(digest) :]  # a view, so that a large value is copied only once
    return TAGGED, _EVICTABLE, b"".join((format_byte, digest, after_digest))


def logged_hash(key: bytes) -> bytes:
    """Return what stands for a tag's key in the log."""
    return crc32(key).to_bytes(4, "little")


def position_of(log: bytes) -> bytes:
    """Return the first entry, the last entry and the revision of a log."""
    first = log[HEADER_BYTES:ENTRIES_FROM]
    last = log[-ENTRY_BYTES:]
    revision: int = revision_of(log)[0]
    return first + last + revision.to_bytes(8)


def may_be_invalidated(keys: Sequence[bytes], tag_records: Sequence[bytes], start: bytes, log: bytes | None) -> bool:
    """Return whether one of a value's tags may have been invalidated since its computation began.

    Arguments:
        keys, tag_records: the keys of the value's tag records, and the records that they have now.
        start: the :func:`position_of` the log when the computation began. Empty means now.
        log: the present record of ``LOG_KEY``, which lists the latest invalidations; None if it is missing.
    """
    if not start:
        return False
    # A position is the log's first entry, which identifies it, its last entry, and its revision in eight bytes.
    log_identity = start[:ENTRY_BYTES]
    last_entry_at_start = start[ENTRY_BYTES:-8]
    start_revision = int.from_bytes(start[-8:])
    if log is None or log[HEADER_BYTES:ENTRIES_FROM] != log_identity:  # the log of the start is gone
        return True
    # A tag record from before the start has survived, so its tag was not invalidated, however many others were.
    keys_written_since = [
        key for key, record in zip(keys, tag_records, strict=True) if revision_of(record)[0] > start_revision
    ]
    position = log.find(last_entry_at_start, ENTRIES_FROM)
    if not keys_written_since:
        return False
    if position < 0:  # the log no longer reaches back to the start
        return True
    later_entries = range(position + ENTRY_BYTES, len(log), ENTRY_BYTES)
    # An entry is four random bytes, followed by the hash of a tag's key.
    invalidated_hashes = {log[offset + 4 : offset + ENTRY_BYTES] for offset in later_entries}
    return bool(invalidated_hashes) and not invalidated_hashes.isdisjoint(map(logged_hash, keys_written_since))


def _digest(tag_records: Sequence[bytes]) -> bytes:
    return blake2b(b"".join(tag_records), digest_size=16).digest()


OUTDATED: Final = with_digest(tagged_value((_BYTES, 0, b""), (), ()), ())
"""Replaces a value whose tags were invalidated while it was computed. It is never current."""
