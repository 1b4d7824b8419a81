"""Tells from a call's arguments how it relates to a cluster's early answers: see ``store/stores/draft.py``.

A leader answers a cache's write *early* once all voters hold it in an unsynced file, if its client has asked for that.
"""

from collections.abc import Container
from typing import Any, Final

from django_keyspace.operations import BY_KEY, DATA_READS, MODELS_BASE, OPERATIONS, Call, may_take_long

_MAY_BE_LIGHT: Final = frozenset(name for name in BY_KEY if OPERATIONS[name].overlay == "keep") - {"cas"}
"""A ``cas`` mostly ends a lock or a placeholder. It would wait for its turn on the draft in vain."""


class EarlyCall(tuple[Any, ...]):
    """A write whose client has asked for early answers, and that may turn out to be light."""

    __slots__ = ()


def marked_if_light(call: Call) -> Call:
    """Return a validated write as an :class:`EarlyCall`, unless its arguments show that it cannot be light."""
    # Only the end of its session can stop a delayed copy of a write that was lost.
    if call[0] != "once":
        return call
    write = call[5]
    if write[0] == "batch":
        may_be_light = not may_take_long(write) and all(map(_uses_cache_by_key, write[1]))
    else:
        may_be_light = _uses_cache_by_key(write)
    return EarlyCall(call) if may_be_light else call


def _uses_cache_by_key(call: Call) -> bool:
    return call[0] in _MAY_BE_LIGHT and call[1] < MODELS_BASE


def may_read_any(databases: Container[int], read: Call) -> bool:
    """Return whether the result of a read may depend on one of these databases."""
    name: str = read[0]
    if name == "at":
        return may_read_any(databases, read[-1])
    if name == "batch":
        return any(may_read_any(databases, inner) for inner in read[1])
    if name == "in_state":
        # Only its beginning fixes a state. Later reads of it may use the cache of the same alias as its models.
        _, _, begins, inner = read
        inner_reads = inner[1] if inner[0] == "batch" else [inner]
        return bool(begins) and any(call[1] % MODELS_BASE in databases for call in inner_reads)
    if name in DATA_READS:
        return read[1] in databases
    return name != "end_state"  # the others, such as status, describe the whole store
