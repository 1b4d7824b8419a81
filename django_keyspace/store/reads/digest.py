"""A digest of everything that a store holds, to compare nodes at the same log index.

The digest covers content only: records with their headers, the deadline index, the expiry overlay, client sessions, and
the counts of non-evictable records and of result bytes. From the meta record it covers the format, the revision, the
log clock and the overlay flag. It ignores the page layout, the boot id and the clean flag. It also ignores empty
databases, so the option ``databases`` does not affect it.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.environment import META_OVERLAY

if TYPE_CHECKING:
    from django_keyspace.store.environment import Environment

DIGEST_BYTES: Final = 32
_LENGTHS = struct.Struct("<II")
_TABLE = struct.Struct("<cIQ")
_META = struct.Struct("<HBQQQ")
_KEPT = struct.Struct("<cIQ")
_INDEXES_BASE: Final = 2**31
"""The deadline index, the overlay and the sessions come after all databases."""


def digest(txn: Any, environment: Environment) -> bytes:
    """Return the digest of the data that a transaction sees.

    Arguments:
        txn: the transaction.
        environment: its environment.
    """
    environment.read_ahead(environment.data_bytes(txn))
    meta = environment.read_meta(txn)
    has_overlay = bool(meta.flags & META_OVERLAY)
    facts = _META.pack(meta.format, has_overlay, meta.revision, meta.log_ms, environment.answers_bytes(txn))
    whole = blake2b(facts, digest_size=DIGEST_BYTES)
    for number in sorted(environment.databases):
        kept = environment.kept_records(txn, number)
        if kept:
            whole.update(_KEPT.pack(b"k", number, kept))
        _add_table(whole, txn, number, environment.databases[number])
    for place, handle in enumerate((environment.deadlines, environment.overlay, environment.sessions)):
        _add_table(whole, txn, _INDEXES_BASE + place, handle)
    return whole.digest()


def _add_table(whole: Any, txn: Any, number: int, handle: Any) -> None:
    entries = txn.stat(handle)["entries"]
    if entries:
        whole.update(_TABLE.pack(b"t", number, entries))
        for key, value in txn.cursor(db=handle):
            whole.update(_LENGTHS.pack(len(key), len(value)) + key + value)
