"""Warns of queries that load many objects in vain."""

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.errors import warn
from django_keyspace.kv.queries.scan_warning import ScanWarning
from django_keyspace.kv.queries.terms import fields_of
from django_keyspace.kv.reads.planner import QueryPlan


def warn_of_scan(storage: Storage, plan: object, field_names: list[str]) -> None:
    """Issue the :class:`ScanWarning` for a query that selects or groups by some fields, with the advice that fits.

    An index can narrow a query only by its first field. If such an index is declared but not built, the advice is to
    build it. Otherwise it is to add an index on the fields that begin none, if they can have one.
    """
    meta = storage.meta
    first_field_by_index = {name: index.field_names[0] for name, index in meta.indexes.items() if not index.is_partial}
    relevant_indexes = {name: field for name, field in first_field_by_index.items() if field in field_names}
    fields_with_index = {meta.key_names[0], *relevant_indexes.values()}
    unindexed = [name for name in field_names if name not in fields_with_index]
    if unbuilt := sorted(relevant_indexes.keys() - storage.schema.known.ready):
        advice = f"Run keyspace_reindex to build the index on {' and '.join(unbuilt)}"
    elif indexable := [name for name in unindexed if meta.plans[name].is_ordered]:
        advice = f"Add {' or '.join(indexable)} to Meta.indexes and run keyspace_reindex"
    else:
        advice = "Its indexes cannot serve this query. Narrow it with a value or a range of an indexed field"
    warn(
        f"A query for {meta.label} has looked at more than {storage.alias_state.config.scan_warning_keys:,} objects: {plan}. "
        f"{advice}, or raise the scan_warning_keys option.",
        ScanWarning,
    )


def warn_if_scan_passes_limit(storage: Storage, plan: QueryPlan, before: int, after: int) -> None:
    """Warn if the number of objects that a scan has loaded passes the limit between ``before`` and ``after``."""
    limit = storage.alias_state.config.scan_warning_keys
    if limit and before <= limit < after and plan.is_scan and not plan.is_decided_by_keys:
        warn_of_scan(storage, plan, fields_of([plan.residual]))
