"""Counts the objects that last longer than ``Meta.timeout`` would let a new one, as after that option was shortened."""

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.records import Found
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import deadline_of


def count_outliving(storage: Storage, rows: list[Found]) -> Steps[int]:
    """Return how many of some objects have more time left than ``Meta.timeout``, or never expire despite it.

    Arguments:
        rows: the objects' keys in the store, with the records that were just read.
    """
    timeout_ms = storage.meta.expire
    if not isinstance(timeout_ms, int):
        return 0
    deadlines_ms = {key: deadline_ms for key, record in rows if (deadline_ms := deadline_of(record)[0])}
    lasting_count = len(rows) - len(deadlines_ms)
    if not deadlines_ms:
        return lasting_count
    # Only the store knows its clock. If the last object to expire has time left, that tells the time for all.
    latest_key = max(deadlines_ms, key=deadlines_ms.__getitem__)
    left_ms = yield from ops.ttl(storage.database, latest_key)
    if left_ms is None or left_ms <= timeout_ms:
        return lasting_count
    now_ms = deadlines_ms[latest_key] - left_ms
    return lasting_count + sum(deadline_ms - now_ms > timeout_ms for deadline_ms in deadlines_ms.values())
