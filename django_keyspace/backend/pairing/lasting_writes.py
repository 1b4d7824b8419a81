"""Decides which writes are *lasting*: those of an object, a job, or a value without a timeout.

A site that keeps only sessions and locks may discard its store at each deploy, so their writes must not count.
"""

from typing import Final

from django_keyspace.operations import BLOCKS, MODELS_BASE, Call, Expire, collections
from django_keyspace.store.records.record import Flag

_OBJECT_PREFIX: Final = b"r"
"""Begins the key of an object: see ``kv/key_layout.py``. A deploy may write the other keys of models into any store."""
_FLEETING: Final = int(Flag.EVICTABLE | Flag.LEASE)


def is_lasting(call: Call) -> bool:
    """Return whether a call stores something that the site would miss. What a script writes is not known."""
    match call:
        case name, *_, inner_calls if name in BLOCKS:
            return any(map(is_lasting, inner_calls))
        case ("set", database, key, (_, flags, _), expire, _) | ("append", database, key, (_, flags, _), expire):
            return _is_lasting_record(database, key, flags, expire)
        # Without a value, a cas deletes, as when it releases a lock.
        case "cas", database, (_, key, *_), (_, flags, _), expire:
            return _is_lasting_record(database, key, flags, expire)
        case "set_many", database, pairs, expire:
            return any(_is_lasting_record(database, key, flags, expire) for key, (_, flags, _) in pairs)
        # Without a default, an increment keeps the timeout of an existing record, such as that of a rate limit.
        case "incr" | "incr_float", database, key, _, default, expire, flags if default is not None:
            return _is_lasting_record(database, key, flags, expire)
        case "collection_write", database, *_, flags, expire if collections.command_of(call).grows:
            return _is_lasting_record(database, b"", flags, expire)
    return False


def _is_lasting_record(database: int, key: bytes, flags: int, expire: Expire) -> bool:
    if database >= MODELS_BASE:
        return key.startswith(_OBJECT_PREFIX)
    return not flags & _FLEETING and expire in (None, ("set", None))
