"""Counts the records of a backup that no restore writes, so that its report can give the true reasons."""

from collections import Counter

from django_keyspace.exceptions import DamagedStore
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.records.record import payload_of
from django_keyspace.store.records.store_mark import MARK_KEY
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.copy_plan import CopyPlan
from django_keyspace.tools.transfer.record_pages import Database, belongs_to_tags, is_lease


def count_unrestorable(source: Target, plan: CopyPlan) -> Counter[str]:
    """Return the number of such records by their reason, in words for the report."""
    counts = Counter[str]()
    stored_counts = source.record_counts()
    unexpired_count = 0
    for number, _ in plan.parts():
        for key, record in Database(source.engine.execute, number).rows():
            if number >= MODELS_BASE and key == MARK_KEY:
                continue  # the stored counts leave it out too
            unexpired_count += 1
            if number < MODELS_BASE and (reason := _reason(key, record)):
                counts[reason] += 1
    counts["expired"] = sum(stored_counts[number] for number in plan.databases) - unexpired_count
    return +counts


def _reason(key: bytes, record: bytes) -> str | None:
    if is_lease(record):
        return "locks (never restored)"
    if belongs_to_tags(key, record):
        return "tags or tagged values (never restored)"
    try:
        payload_of(record)
    except DamagedStore:
        return "damaged"
    return None
