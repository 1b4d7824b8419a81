"""Turns conditions with NOT and OR into ranges of one source, so that keys alone give their count."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from django_keyspace.kv.queries.lookups import EVERYTHING, Condition, Group, operands
from django_keyspace.kv.queries.planner import QueryPlan, Source, make_plans, make_range, sources
from django_keyspace.kv.queries.terms import Term, fields_of
from django_keyspace.operations.ordered_encoding import end_of_prefix

if TYPE_CHECKING:
    from django_keyspace.kv.meta_options import Options

Intervals = list[tuple[bytes, bytes]]
"""Pairs of an inclusive lower bound and an exclusive upper bound."""
_RANGES_MAX: Final = 100


def covering_plan(meta: Options, where: Term, ready: Collection[str]) -> QueryPlan | None:
    """Return a plan whose ranges have one key for each object that matches; None if no source has such ranges."""
    names = set(fields_of([where]))
    for source in sources(meta, ready):
        if not source.has_every_object or not names <= {plan.name for plan in source.columns}:
            continue
        intervals = _matching(meta, source, where)
        if intervals is None or len(intervals) > _RANGES_MAX:
            continue
        end = _end(source.prefix)
        ranges = []
        for low, high in intervals:
            ranges.append(make_range(source.prefix, low, None if high == end else high))
        return QueryPlan(source, keys=None, ranges=tuple(ranges), forward=True, used=(), rest=EVERYTHING)
    return None


def _matching(meta: Options, source: Source, where: Term) -> Intervals | None:
    """Return the keys that meet a condition, as sorted intervals that do not overlap; None if intervals cannot express it.

    Each part of the condition excludes some intervals. The matches are the gaps between all of those.
    """
    required = operands(where)
    excluded = Intervals()
    if plain := tuple(each for each in required if isinstance(each, Condition)):
        if (found := _planned(meta, source, Group(plain))) is None:
            return None
        excluded += _gaps(source, found)
    for group in (each for each in required if not isinstance(each, Condition)):
        if not isinstance(group, Group):
            return None
        union = Intervals()
        for alternative in group.children if group.any_of else [Group(group.children)]:
            if (found := _matching(meta, source, alternative)) is None:
                return None
            union += found
        excluded += union if group.negated else _gaps(source, union)
    return _gaps(source, excluded)


def _planned(meta: Options, source: Source, where: Term) -> Intervals | None:
    """Return the intervals that the planner finds for plain conditions; None unless they enforce all of them."""
    indexes = [source.index.name] if source.index else []
    for plan in make_plans(meta, where, (), indexes):
        if plan.source.index is source.index and not plan.rest.children:
            ranges = [(each.low, each.high or _end(each.prefix)) for each in plan.ranges]
            return ranges + [(key, _end(key)) for key in plan.keys or ()]
    return None


def _gaps(source: Source, intervals: Intervals) -> Intervals:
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
