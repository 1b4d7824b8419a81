"""Warns of queries that load many objects in vain."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_keyspace.kv.errors import warn
from django_keyspace.kv.queries.planner import QueryPlan
from django_keyspace.kv.queries.terms import fields_of

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage


class ScanWarning(RuntimeWarning):
    """A query reads many objects that it does not need, because neither the key nor an index narrows it."""


def warn_of_scan(storage: Storage, how: object, names: list[str]) -> None:
    """Issue the :class:`ScanWarning` for a query that selects or groups by some fields."""
    meta = storage.meta
    leading_fields = {name: index.field_names[0] for name, index in meta.indexes.items()}
    indexes = {name: field for name, field in leading_fields.items() if field in names}
    indexed = {meta.key_names[0], *indexes.values()}
    unindexed = [name for name in names if name not in indexed]
    if unbuilt := sorted(indexes.keys() - storage.schema.known.ready):
        advice = f"Run keyspace_reindex to build the index on {' and '.join(unbuilt)}"
    elif lacking := [name for name in unindexed if meta.plans[name].is_ordered]:
        advice = f"Add {' or '.join(lacking)} to Meta.indexes and run keyspace_reindex"
    else:
        advice = "Its indexes cannot serve this query. Narrow it with a value or a range of an indexed field"
    warn(
        f"A query for {meta.label} has looked at more than {storage.alias_state.config.scan_warning_keys:,} objects: {how}. "
        f"{advice}, or raise the scan_warning_keys option.",
        ScanWarning,
    )


def note_examined(storage: Storage, plan: QueryPlan, before: int, after: int) -> None:
    """Warn when the number of objects that a scan has loaded passes the alias's limit."""
    most = storage.alias_state.config.scan_warning_keys
    if most and before <= most < after and plan.is_scan and not plan.is_decided:
        warn_of_scan(storage, plan, fields_of([plan.rest]))
