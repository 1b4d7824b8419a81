"""Tells from a write's arguments which records it may change."""

from typing import Final

from django_keyspace.operations import BLOCKS, OPERATIONS, Call, named_keys, unwrap_once
from django_keyspace.store.writes.apply import is_culling_write

type Change = tuple[int, list[bytes], bytes | None]
"""A database, keys in it, and a prefix if all keys with that prefix may change too."""

_NAME_THEIR_KEYS: Final = frozenset(name for name, row in OPERATIONS.items() if row.changed_keys == "named") - {"evict"}
"""Only the node itself evicts, and it passes over the records that clients may hold."""
_FIND_THEIR_KEYS: Final = frozenset(name for name, row in OPERATIONS.items() if row.changed_keys == "found")


def changes_of(call: Call) -> list[Change]:
    """Return what a write may change. Keys that a block only reads or tests are left out."""
    call = unwrap_once(call)
    name = call[0]
    if name in _NAME_THEIR_KEYS:
        return [(call[1], named_keys(call) or [], None)]
    if name in _FIND_THEIR_KEYS:
        prefix = call[2] if name == "prune" else b""
        return [(call[1], [], prefix)]
    if name not in BLOCKS:
        return []
    inner_calls = call[-1]
    if name == "batch" and is_culling_write(inner_calls):
        inner_calls = inner_calls[1:]  # this kind of cull is an eviction
    return [change for inner_call in inner_calls for change in changes_of(inner_call)]


def entry_limit_of(call: Call) -> tuple[int, int] | None:
    """Return the database and the ``MAX_ENTRIES`` of a write that culls, or None."""
    call = unwrap_once(call)
    if call[0] != "batch" or not is_culling_write(call[-1]):
        return None
    _, database, _, records_max, _ = call[-1][0]
    return database, records_max
