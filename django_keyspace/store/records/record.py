"""A record's bytes: a fixed header and the payload.

==========  =====  ==============================================================================================
field       bytes  meaning
==========  =====  ==============================================================================================
value_type  1      type of the payload, see :class:`ValueType`
flags       1      bits of :class:`Flag`
checksum    4      CRC-32 of the payload
revision    8      number of the write that made this record: the log index, or the store's own write counter
deadline    8      milliseconds since the epoch by the log clock; 0 for none
bucket      4      where the deadline index has its entry for this key (see ``store/tables/expiry.py``); 0 for none
==========  =====  ==============================================================================================

Little-endian, no padding. The store reads the header, and payloads of native types when it increments or appends. It
never decodes, decompresses or unpickles other payloads; ``backend/values/codec.py`` does that.
"""

import struct
from enum import IntEnum, IntFlag
from typing import Any, Final

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import DamagedStore

try:
    from isal import isal_zlib as zlib
except ImportError:  # there is no wheel for this processor
    import zlib  # type: ignore[no-redef]


class ValueType(IntEnum):
    """The type of the payload. The first five are native: the same from every API, and never pickled."""

    BYTES = 1
    TEXT = 2
    """UTF-8."""
    INTEGER = 3
    """Decimal text within the signed 64-bit range."""
    FLOAT = 4
    """The shortest decimal text that reads back as the same float."""
    BOOLEAN = 5
    """``1`` or ``0``."""
    PICKLE = 16
    JSON = 17
    MSGPACK = 18
    RAW = 19
    LARGE_PICKLE = 20
    """An evictable pickle after a BLAKE3 signature.

    Unless it is compressed, it lacks the flag ``SIGNED``, so that earlier releases treat it as another serializer's
    value, which is a silent miss.
    """
    PLACEHOLDER = 32
    """With ``LEASE``, reserves a missing key while single flight computes its value. Without, see ``tag_records.py``."""
    HASH = 48
    SET = 49
    ZSET = 50
    LIST = 51


NATIVE_TYPES: Final = frozenset(
    {ValueType.BYTES, ValueType.TEXT, ValueType.INTEGER, ValueType.FLOAT, ValueType.BOOLEAN}
)
COLLECTION_TYPES: Final[dict[int, str]] = {
    ValueType.HASH: "hash",
    ValueType.SET: "set",
    ValueType.ZSET: "zset",
    ValueType.LIST: "list",
}
"""Redis' name of each type of collection.

Their payloads are not plain values: see ``store/collections/collection.py``.
"""


class Flag(IntFlag):
    """Bits of a record's flags."""

    COMPRESSED = 1
    """The payload is compressed with zlib."""
    SIGNED = 2
    """The payload begins with a keyed signature."""
    EVICTABLE = 4
    """The record was written through the cache API and may be dropped when the store is full."""
    DECIMAL = 16
    """Text or bytes that can be incremented if they are a decimal integer.

    Keyspace's API, which wrote them, is untyped.
    """
    OVERLAID = 8
    """The key itself has an expiry.

    The header has the earlier of the two deadlines; the overlay has the record's own.
    """
    LEASE = 32
    """A lock that is held until its deadline: never chosen for eviction, but deleted by ``clear`` as evictable ones are."""
    AUTOMATIC = 64
    """With ``COMPRESSED``: compression was automatic, so ``cache.length`` ignores it. See also ``REDIS_KEY``."""
    PAGED = 128
    """The record has pages or pieces, which are deleted with it: see ``store/tables/pages.py``."""


REDIS_KEY: Final = int(Flag.AUTOMATIC)
"""The flags of a non-evictable record that a Redis client has created, so that ``DjangoRedisCache.clear`` can find it.

No bit is free, but every release ignores this one without ``COMPRESSED``. Releases before 0.19.0 drop it from a
collection that they change, so applying a write must never depend on it.
"""
_REDIS_KEY_MASK: Final = int(Flag.AUTOMATIC | Flag.COMPRESSED | Flag.EVICTABLE)

META_KEY: Final = b"\0keyspace"
"""Key of the meta record in the unnamed database: see ``environment.Meta``."""

_HEADER = struct.Struct("<BBIQQI")
HEADER_BYTES: Final = _HEADER.size
TYPE_AT: Final = 0
FLAGS_AT: Final = 1
"""Offsets in the header: ``record[TYPE_AT]`` is the value type, and ``record[FLAGS_AT]`` the flags."""
SIGNATURE_BYTES: Final = 16
FINGERPRINT_BYTES: Final = HEADER_BYTES + SIGNATURE_BYTES
"""The header and the signature: what a client sends of a record that it holds."""
_SIGNED: Final = int(Flag.SIGNED)
_LARGE_PICKLE: Final = int(ValueType.LARGE_PICKLE)
_signed_content_of = struct.Struct(f"<BBI20x{SIGNATURE_BYTES}s").unpack_from
pack_header = _HEADER.pack
"""``pack_header(value_type, flags, checksum, revision, deadline_ms, bucket)``: a record is this and its payload."""
unpack_header = _HEADER.unpack_from
"""``unpack_header(record) -> (value_type, flags, checksum, revision, deadline_ms, bucket)``."""
content_of = struct.Struct("<BBI").unpack_from
"""``content_of(record) -> (value_type, flags, checksum)``: what decoding needs."""
deadline_of = struct.Struct("<14xQ").unpack_from
"""``deadline_of(record) -> (deadline_ms,)``: the one field that every read needs."""
type_and_deadline = struct.Struct("<B13xQ").unpack_from
"""``type_and_deadline(record) -> (value_type, deadline_ms)``."""
flags_and_bucket = struct.Struct("<xB20xI").unpack_from
"""``flags_and_bucket(record) -> (flags, bucket)``: what an overwrite needs of the record that it replaces."""
flags_and_deadline = struct.Struct("<xB12x12s").unpack_from
"""``(flags, bytes of the deadline and the bucket)`` of a record."""
flags_and_revision = struct.Struct("<xB4xQ").unpack_from
"""``flags_and_revision(record) -> (flags, revision)``: what eviction needs."""
revision_of = struct.Struct("<6xQ").unpack_from
"""``revision_of(record) -> (revision,)``."""


def record_of(value: tuple[int, int, bytes]) -> bytes:
    """Return the record of a ``(value_type, flags, payload)`` that is not stored itself, so has no revision or deadline."""
    value_type, flags, payload = value
    return pack_header(value_type, flags, crc32(payload), 0, 0, 0) + payload


def unchanged(key: bytes, record: bytes | None) -> tuple[Any, ...]:
    """Return the condition that a key still has the record that was read, or is still absent.

    Writing under this condition makes a read-modify-write of several operations atomic.
    """
    return ("absent", key) if record is None else ("revision", key, revision_of(record)[0])


def is_redis_key(record: bytes) -> bool:
    """Return whether a record has the mark :data:`REDIS_KEY`."""
    return record[FLAGS_AT] & _REDIS_KEY_MASK == REDIS_KEY


def is_signed(record: bytes) -> bool:
    """Return whether a record's payload begins with a signature."""
    return bool(record[FLAGS_AT] & _SIGNED) or record[TYPE_AT] == _LARGE_PICKLE


def is_auto_compressed_text(record: bytes) -> bool:
    """Return whether the compressor ``auto`` has compressed a record that an append could change."""
    compressed_automatically = Flag.COMPRESSED | Flag.AUTOMATIC
    return record[FLAGS_AT] & compressed_automatically == compressed_automatically and not is_signed(record)


def same_signature(first: bytes, second: bytes) -> bool:
    """Return whether two records, or their fingerprints, are signed and have the same type, flags, checksum and signature."""
    have_full_fingerprints = len(first) >= FINGERPRINT_BYTES <= len(second)
    return have_full_fingerprints and is_signed(first) and _signed_content_of(first) == _signed_content_of(second)


def with_deadline(record: bytes, revision: int, deadline_ms: int, bucket: int) -> bytes:
    """Return the record with a new revision, deadline and bucket."""
    value_type, flags, checksum, _, _, _ = unpack_header(record)
    return pack_header(value_type, flags, checksum, revision, deadline_ms, bucket) + record[HEADER_BYTES:]


def payload_of(record: bytes) -> bytes:
    """Return the payload after verifying its checksum.

    Raises:
        DamagedStore: the payload is corrupted.
    """
    payload = record[HEADER_BYTES:]
    if crc32(payload) != unpack_header(record)[2]:
        raise DamagedStore(
            "A record's checksum does not match its payload: the file was changed by something else or the disk is "
            "failing. The record was not used. Check the disk. If the store holds non-evictable records, restore a backup."
        )
    return payload


def inflate(payload: bytes, limit_bytes: int) -> bytes:
    """Decompress a payload with :attr:`Flag.COMPRESSED`.

    Arguments:
        payload: zlib data.
        limit_bytes: the largest output allowed; decompression stops there.
    Raises:
        DamagedStore: the payload is not zlib data, or it is larger than any value may be.
    """
    inflater = zlib.decompressobj()
    try:
        data = inflater.decompress(payload, limit_bytes)
    except zlib.error as error:  # type: ignore[misc]  # isal's stubs declare an instance
        raise DamagedStore("A record's payload cannot be decompressed. The record was not used.") from error
    if not inflater.eof:
        raise DamagedStore(
            f"A record decompresses to more than {limit_bytes:,} bytes, or is cut short. It was not used."
        )
    return data
