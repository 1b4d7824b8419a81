"""Tells which keys and ranges a failed call leaves outdated."""

from collections.abc import Iterator
from typing import Final

from django_keyspace.operations import BY_KEY, DELETIONS, OPERATIONS, Call, named_keys

_OVERWRITES: Final = frozenset(name for name, row in OPERATIONS.items() if row.outdates)
_DELETIONS_BY_KEY: Final = DELETIONS & BY_KEY

type Target = bytes | Call
"""A key, or the call that deletes a range."""


def outdated_by(call: Call, evictable: bool) -> Iterator[tuple[Target, bool]]:
    """Yield each target that a failed call leaves outdated, and whether the caller asked for its deletion.

    ``evictable`` is the alias's option. A non-evictable record may be the only copy, so it is deleted only if the call deletes
    its key unconditionally. A failed ``touch`` or ``incr`` invalidates nothing: deleting the key would free a lock or reset a
    rate limit.
    """
    match call:
        case ("batch" | "atomic") as name, *_, calls:
            # The deletes of an atomic block are conditional, so a non-evictable alias does not repeat them.
            for inner_call in calls if evictable or name == "batch" else ():
                yield from outdated_by(inner_call, evictable)
        case ("set", _, _, _, _, "absent", *_) | ("cas", _, ("absent", _), _, _):
            pass  # it would not have changed an existing value, which may be another process's lock
        case "invalidate", _, tag_keys:
            yield from ((key, True) for key in tag_keys)
        case "remove", _, _ if not evictable:
            pass  # the caller has not received the value
        case _ if _deletes(call):
            yield from ((key, True) for key in named_keys(call) or ())
        # From here on, only evictable records are deleted. A cas that only renews a timeout leaves its value valid.
        case _ if not evictable or _renews(call):
            pass
        case name, *_ if name in _OVERWRITES:
            yield from ((key, False) for key in named_keys(call) or ())
        # An expiry of 0 deletes the key.
        case "set_expiry", _, key, 0:
            yield key, True
        case "prune", database, prefix:
            # The last two arguments are a filter for the keys and "atomic". None lets delete_range() choose.
            yield ("delete_range", database, prefix, None, None), True
        case "delete_range", database, prefix, matches, atomic:
            # The late delete does not insist on being atomic.
            yield ("delete_range", database, prefix, matches, False if atomic is False else None), True
        case "clear", database, _:
            # False spares the records that are not evictable.
            yield ("clear", database, False), True


def _deletes(call: Call) -> bool:
    """Return whether a call deletes its keys, including through a timeout of 0."""
    match call:
        case ("set", _, _, _, expire, _, *_) | ("set_many", _, _, expire, *_) | ("touch", _, _, expire):
            return bool(expire == 0)
    return call[0] in _DELETIONS_BY_KEY


def _renews(call: Call) -> bool:
    """Return whether a call is a ``cas`` that only gives a value another timeout, as the holder of a lock does."""
    match call:
        case "cas", _, ("value", _, old_type, old_payload), (value_type, _, payload), expire:
            return bool(expire != 0 and (old_type, old_payload) == (value_type, payload))
    return False
