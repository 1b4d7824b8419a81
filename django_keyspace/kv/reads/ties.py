"""Tells a scan how to order the objects that tie in a plan's index, so that a slice need not load them all.

For ``order_by("status", "-created")`` with an index on each field, the first *level* walks the index on ``status``.
Objects with the same status tie there, and form a *run*. The second level orders them by walking the index on
``created`` backwards. It keeps the objects of the run with a *probe*: it looks for each one's entry under that status.

A *source* is an index, or the records in the order of their keys. A plan's source provides the first part of the
query's order, ``presorted``, and leaves the rest, ``sort``.
"""

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.queries.terms import Order
from django_keyspace.kv.reads.planner import QueryPlan, Range, Source, count_presorted, fixed_fields, sources
from django_keyspace.operations.scan_arguments import LEVELS_MAX
from django_keyspace.operations.scan_questions import Level, Ranges


def levels_of(storage: Storage, plan: QueryPlan) -> list[Level]:
    """Return the levels of a plan's order, as far as its source or other indexes provide it."""
    if not plan.sort:  # the source has the whole order
        return [Level(plan.bounds(), plan.forward, prefix_bytes=0, columns=0, can_probe=False)]

    levels: list[Level] = []
    # At the start of each pass, walking `ranges` of `source` gives the first `provided_count` terms of
    # `remaining_order`. The objects that are left to order agree in `tied_fields`.
    source = plan.source
    ranges: Ranges = plan.bounds()
    remaining_order = plan.presorted + plan.sort
    provided_count = len(plan.presorted)
    tied_fields = fixed_fields([*plan.enforced, *plan.residual.children])
    while provided_count and len(levels) < LEVELS_MAX:
        level_order = remaining_order[:provided_count]
        remaining_order = remaining_order[provided_count:]
        fields = {sort.field or "" for sort in level_order}
        tied_fields |= fields
        columns = source.names_through(fields)
        # `columns=0` tells the scan that this level completes the order.
        level = Level(
            ranges,
            forward=not level_order[0].descends,
            prefix_bytes=len(source.prefix),
            columns=len(columns) if remaining_order else 0,
            can_probe=_is_run_a_probe(plan, source, columns, tied_fields),
        )
        levels.append(level)

        # The same source may order the ties, in the other direction. The next level then walks each run itself.
        ranges = []
        provided_count = count_presorted(source, remaining_order, tied_fields)
        if remaining_order and not provided_count:
            # This source cannot order the ties, so walk the whole of another that begins with the next term.
            next_source = _source_for(storage, remaining_order)
            if next_source is not None:
                source = next_source
                ranges = [Range(next_source.prefix, next_source.prefix, None).bounds]
                provided_count = count_presorted(next_source, remaining_order, tied_fields)
    return levels


def _is_run_a_probe(plan: QueryPlan, source: Source, columns: list[str], tied_fields: set[str]) -> bool:
    """Return whether an object belongs to a run exactly if the run's prefix, followed by its key, is an entry."""
    index = source.index
    if index is None or index.unique:  # the rows of these do not consist of values and a key
        return False
    if tuple(columns) != index.field_names:  # further values stand between the prefix and the key
        return False
    # The probe replaces the plan's ranges, so it must imply the conditions that those enforce.
    return all(condition.field in tied_fields for condition in plan.enforced)


def _source_for(storage: Storage, order: Order) -> Source | None:
    """Return a source of all objects that begins with the first term of an order."""
    for source in sources(storage.meta, storage.schema.known.ready):
        if source.columns[0].name == order[0].field and source.has_every_object:
            return source
    return None
