"""Lets a cached value expire with the objects that a query has only counted or skipped.

Expiry is no write, so it invalidates no tag. A node of 0.20.0 cannot tell the first deadline. A query then loads the objects.
"""

from django_keyspace.backend.tagging.computations import expire_at
from django_keyspace.backend.tagging.key_value_models import note_read
from django_keyspace.exceptions import UnknownOperation
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import QueryState
from django_keyspace.kv.reads.scans import scan, survey
from django_keyspace.kv.records import Found
from django_keyspace.operations.scan_questions import UNLIMITED, ExpiringCount
from django_keyspace.operations.steps import Steps


def note_found(storage: Storage, found: list[Found]) -> None:
    """End the running computations with the first of some objects to expire, which were loaded but not decoded."""
    note_read(storage.meta.label_lower, (record for _, record in found))


def count_and_expire(storage: Storage, state: QueryState, plan: QueryPlan, limit: int) -> Steps[int | None]:
    """Count a plan's rows up to a limit, and end the running computations with the first of them to expire.

    Returns None if the node cannot do that.
    """
    try:
        reply = yield from scan(storage, state, plan.bounds(), ("count_expiring", plan.parts(), limit))
    except UnknownOperation:
        return None
    return _expire_with(reply.result)


def expire_with_plan(storage: Storage, plan: QueryPlan) -> Steps[bool]:
    """End the running computations with the first of a plan's rows to expire. Call this before the rows are read.

    It need not see the query's state: an object that expires in between is included, and any write invalidates the value.
    Returns False if the node cannot do that.
    """
    try:
        result = yield from survey(storage, plan.bounds(), ("count_expiring", plan.parts(), UNLIMITED))
    except UnknownOperation:
        return False
    _expire_with(result)
    return True


def _expire_with(result: tuple[int, int]) -> int:
    """Note the deadline in a scan's result, and return its number of rows."""
    count = ExpiringCount._make(result)
    if count.first_deadline_ms:
        expire_at(count.first_deadline_ms)
    return count.number
