"""Finds the place in a plan's ranges at which a slice begins, without reading the objects before it."""

from __future__ import annotations

from django_keyspace.kv.queries.counting import KeyCounter
from django_keyspace.kv.queries.moved_objects import MoveTracker
from django_keyspace.kv.queries.planner import QueryPlan, Range
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.operations.steps import Steps


def key_at(moves: MoveTracker, plan: QueryPlan, position: int) -> Steps[bytes | None]:
    """Return the key at a position, in the plan's direction; None if there are too few keys."""
    for wanted in plan.ranges:
        if position > PAGE_ROWS_MAX and wanted is not plan.ranges[-1]:
            (size,) = yield from KeyCounter(moves, [wanted], position + 1).count()
            if size <= position:
                position -= size
                continue
        wanted, position = yield from _approach(moves, wanted, plan.forward, position)
        while True:
            start, rows = wanted.start if plan.forward else wanted.end, min(position + 1, PAGE_ROWS_MAX)
            keys, more = yield from moves.read("list", moves.database, wanted.prefix, *start, plan.forward, rows, False)
            if keys and not wanted.covers(keys[-1]):
                keys, more = list(filter(wanted.covers, keys)), False
            if position < len(keys):
                return bytes(keys[position])
            position -= len(keys)
            if not more:
                break
            wanted = _after(wanted, keys[-1], plan.forward)
    return None


def _approach(moves: MoveTracker, wanted: Range, forward: bool, position: int) -> Steps[tuple[Range, int]]:
    """Count towards a position, until a page of keys can reach it. Returns the rest of the range, and the position in that."""
    while position > PAGE_ROWS_MAX:
        counted, last = yield from _count_slice(moves, wanted, forward)
        if forward and counted > position:  # slices are shorter backwards, so one of those ends near the position
            behind = wanted._replace(high=last and last + b"\0")
            while counted >= position:
                passed, last = yield from _count_slice(moves, behind, False)
                counted, behind = counted - passed if last else 0, behind._replace(high=last)
            if last and wanted.covers(last):  # count again, since writes beyond the position must not shift it
                (counted,) = yield from KeyCounter(moves, [wanted._replace(high=last + b"\0")]).count()
        if last is None or not wanted.covers(last) or counted > position:
            break
        wanted, position = _after(wanted, last, forward), position - counted
    return wanted, position


def _count_slice(moves: MoveTracker, wanted: Range, forward: bool) -> Steps[tuple[int, bytes | None]]:
    return moves.read("count", moves.database, wanted.prefix, *(wanted.start if forward else wanted.end), forward, 0)


def _after(wanted: Range, key: bytes, forward: bool) -> Range:
    return wanted._replace(low=key + b"\0") if forward else wanted._replace(high=key)


def offset_error(moves: MoveTracker) -> Steps[int | None]:
    """Return how many more keys precede a query's pages than it meant to skip; None if the pages have changed."""
    if moves.outdated or moves.pages_changed or moves.needs_scan:
        return None
    if not moves.saw_writes:
        return 0
    counter = KeyCounter(moves, [each for plan, _ in moves.skipped for each in plan.ranges])
    yield from counter.count()
    numbers = yield from counter.recount(moves.read_with_pages)
    return None if numbers is None or moves.pages_changed else sum(numbers) - sum(number for _, number in moves.skipped)


def clipped(plan: QueryPlan, low: bytes = b"", high: bytes = b"\xff") -> QueryPlan:
    """Return the part of a plan from the key ``low`` up to, but not including, ``high``."""
    ranges = [
        each._replace(low=max(each.low, low), high=high if each.covers(high) else each.high) for each in plan.ranges
    ]
    return plan._replace(ranges=tuple(each for each in ranges if each.covers(each.low) and each.low < high))
