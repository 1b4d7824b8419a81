"""Recognizes the writes of ``backend/locks.py``. On a node, they pass other writes that wait for read leases."""

from django_keyspace.operations import Call, unwrap_once
from django_keyspace.store.records.record import Flag, ValueType


def is_lock_write(call: Call) -> bool:
    """Return whether a call acquires, extends or releases a lock.

    A release looks like any other deletion of a text that still has a certain value, so those count too.
    """
    match unwrap_once(call):
        case "atomic", [(_, ("absent", _))], [("set", _, _, (_, flags, _), _, _), *_]:
            return bool(flags & Flag.LEASE)
        case "atomic", [(_, ("value", _, ValueType.TEXT, _))], [("touch", *_)]:
            return True
        case "cas", _, ("value", _, ValueType.TEXT, _), None, _:
            return True
    return False
