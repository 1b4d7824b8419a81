"""Turns conditions with NOT and OR into ranges of one source, so that keys alone give their count.

A *source* is an index, or the records in the order of their keys (``planner.py``). For example, ``exclude(score=5)``
becomes the two ranges of the index on ``score`` before and after 5.
"""

from collections.abc import Collection
from typing import Final

from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.queries.lookups import EVERYTHING, Condition, Group, operands
from django_keyspace.kv.queries.terms import Term, fields_of
from django_keyspace.kv.reads.planner import QueryPlan, Source, make_plans, make_range, sources
from django_keyspace.operations.ordered_encoding import end_of_prefix

Intervals = list[tuple[bytes, bytes]]
"""Pairs of an inclusive lower bound and an exclusive upper bound."""
_RANGES_MAX: Final = 100


def covering_plan(meta: Options, where: Term, ready: Collection[str]) -> QueryPlan | None:
    """Return a plan whose ranges have one key for each object that matches; None if no source has such ranges.

    Arguments:
        ready: the names of the indexes that are completely built.
    """
    field_names = set(fields_of([where]))
    for source in sources(meta, ready):
        # The source must list all objects, and its keys must hold every field that the condition reads.
        if not source.has_every_object or not field_names <= {column.name for column in source.columns}:
            continue
        intervals = _matching_intervals(meta, source, where)
        if intervals is None or len(intervals) > _RANGES_MAX:
            continue
        source_end = _end(source.prefix)
        ranges = []
        for low, high in intervals:
            ranges.append(make_range(source.prefix, low, None if high == source_end else high))
        return QueryPlan(source, keys=None, ranges=tuple(ranges), forward=True, enforced=(), residual=EVERYTHING)
    return None


def _matching_intervals(meta: Options, source: Source, where: Term) -> Intervals | None:
    """Return the keys that meet a condition, as sorted intervals that do not overlap; None if intervals cannot express it.

    Each part of the condition excludes some intervals. The matches are the gaps between all of those.
    """
    # Split the condition at AND. An OR or a negated group stays whole, as one part.
    required = operands(where)
    excluded = Intervals()
    # The planner finds the intervals for the plain lookups, such as score__gt=5.
    if field_lookups := tuple(term for term in required if isinstance(term, Condition)):
        if (intervals := _planned_intervals(meta, source, Group(field_lookups))) is None:
            return None
        excluded += _complement(source, intervals)
    # The other parts must be nested groups. The keys of a group are the union of those of its alternatives.
    for group in (term for term in required if not isinstance(term, Condition)):
        if not isinstance(group, Group):
            return None
        union = Intervals()
        # An AND counts as a single alternative. The group's negation is applied below.
        for alternative in group.children if group.any_of else [Group(group.children)]:
            if (intervals := _matching_intervals(meta, source, alternative)) is None:
                return None
            union += intervals
        # A negated group excludes the keys that it covers, and any other group excludes the rest.
        excluded += union if group.negated else _complement(source, union)
    return _complement(source, excluded)


def _planned_intervals(meta: Options, source: Source, where: Term) -> Intervals | None:
    """Return the intervals that the planner finds for plain conditions; None unless they enforce all of them."""
    indexes = [source.index.name] if source.index else []
    for plan in make_plans(meta, where, (), indexes):
        if plan.source.index is source.index and not plan.residual.children:
            ranges = [(key_range.low, key_range.high or _end(key_range.prefix)) for key_range in plan.ranges]
            return ranges + [(key, _end(key)) for key in plan.keys or ()]
    return None


def _complement(source: Source, intervals: Intervals) -> Intervals:
    """Return the parts of a source that lie in none of some intervals."""
    gaps = Intervals()
    start = source.prefix
    end = _end(source.prefix)
    for low, high in [*sorted(intervals), (end, end)]:  # the empty interval closes the last gap
        if start < low:
            gaps.append((start, low))
        start = max(start, high)
    return gaps


def _end(prefix: bytes) -> bytes:
    return end_of_prefix(prefix) or b""
