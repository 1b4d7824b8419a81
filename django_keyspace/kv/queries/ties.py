"""Tells a scan how to order the objects that tie in a plan's index, so that a slice need not load them all."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_keyspace.kv.queries.planner import QueryPlan, Range, Source, fixed_fields, presorted, sources
from django_keyspace.kv.queries.terms import Order
from django_keyspace.operations.scan_arguments import LEVELS_MAX
from django_keyspace.operations.scanner import Level

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage


def levels_of(storage: Storage, plan: QueryPlan) -> list[Level]:
    """Return the levels of a plan's order, as far as its own source or other indexes provide it."""
    source, ranges, levels = plan.source, plan.bounds(), list[Level]()
    if not plan.sort:
        return [(ranges, plan.forward, 0, 0, False)]
    order, shared = plan.presorted + plan.sort, len(plan.presorted)
    known = fixed_fields([*plan.used, *plan.rest.children])
    while shared and len(levels) < LEVELS_MAX:
        forward, fields, order = not order[0].descends, {sort.field or "" for sort in order[:shared]}, order[shared:]
        names, known = source.names_through(fields), known | fields
        # The prefix of a run is a probe if it holds all fields of its index, and all conditions on them.
        is_whole = source.index is not None and not source.index.unique and tuple(names) == source.index.field_names
        can_probe = is_whole and all(each.field in known for each in plan.used)
        levels.append((ranges, forward, len(source.prefix), len(names) if order else 0, can_probe))
        ranges, shared = [], presorted(source, order, known)
        if order and not shared and (other := _source_for(storage, order)):
            source, shared = other, presorted(other, order, known)
            ranges = [Range(other.prefix, other.prefix, None).bounds]
    return levels


def _source_for(storage: Storage, order: Order) -> Source | None:
    """Return a source of all objects that begins with the first term of an order."""
    for source in sources(storage.meta, storage.schema.known.ready):
        if source.columns[0].name == order[0].field and source.has_every_object:
            return source
    return None
