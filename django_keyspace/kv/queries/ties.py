"""Tells a scan how to order the objects that tie in a plan's index, so that a slice need not load them all.

For ``order_by("status", "-created")`` with an index on each field, the first level walks the index on ``status``. Objects with
the same status tie there, so the second level walks the index on ``created`` backwards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_keyspace.kv.queries.planner import QueryPlan, Range, Source, fixed_fields, presorted, sources
from django_keyspace.kv.queries.terms import Order
from django_keyspace.operations.scan_arguments import LEVELS_MAX
from django_keyspace.operations.scan_questions import Level, Ranges

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage


def levels_of(storage: Storage, plan: QueryPlan) -> list[Level]:
    """Return the levels of a plan's order, as far as its own source or other indexes provide it."""
    if not plan.sort:  # the source has the whole order
        return [Level(plan.bounds(), plan.forward, prefix_bytes=0, columns=0, can_probe=False)]

    levels: list[Level] = []
    # At the start of each pass, walking `ranges` of `source` gives the first `provided` terms of `remaining`. The objects
    # that are left to order agree in the `known` fields.
    source = plan.source
    ranges: Ranges = plan.bounds()
    remaining = plan.presorted + plan.sort
    provided = len(plan.presorted)
    known = fixed_fields([*plan.used, *plan.rest.children])
    while provided and len(levels) < LEVELS_MAX:
        terms = remaining[:provided]
        remaining = remaining[provided:]
        fields = {sort.field or "" for sort in terms}
        known |= fields
        columns = source.names_through(fields)
        level = Level(
            ranges,
            forward=not terms[0].descends,
            prefix_bytes=len(source.prefix),
            columns=len(columns) if remaining else 0,
            can_probe=_is_run_a_probe(plan, source, columns, known),
        )
        levels.append(level)

        # The same source may order the ties, in the other direction. The next level then walks each run itself.
        ranges = []
        provided = presorted(source, remaining, known)
        if remaining and not provided:
            other = _source_for(storage, remaining)
            if other is not None:
                source = other
                ranges = [Range(other.prefix, other.prefix, None).bounds]
                provided = presorted(other, remaining, known)
    return levels


def _is_run_a_probe(plan: QueryPlan, source: Source, columns: list[str], known: set[str]) -> bool:
    """Return whether an object belongs to a run exactly if the run's prefix, followed by its key, is an entry."""
    index = source.index
    if index is None or index.unique:  # the rows of these do not consist of values and a key
        return False
    if tuple(columns) != index.field_names:  # further values stand between the prefix and the key
        return False
    # The probe replaces the plan's ranges, so it must imply the conditions that those enforce.
    return all(condition.field in known for condition in plan.used)


def _source_for(storage: Storage, order: Order) -> Source | None:
    """Return a source of all objects that begins with the first term of an order."""
    for source in sources(storage.meta, storage.schema.known.ready):
        if source.columns[0].name == order[0].field and source.has_every_object:
            return source
    return None
