"""Finds the place in a plan's ranges at which a slice begins, without reading the objects before it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django_keyspace.kv.queries.planner import QueryPlan
from django_keyspace.operations import AFTER, PAGE_ROWS_MAX
from django_keyspace.operations.steps import Steps


def key_at(read: Callable[..., Steps[Any]], database: int, plan: QueryPlan, position: int) -> Steps[bytes | None]:
    """Return the key at a position, in the plan's direction; None if there are too few keys."""
    for wanted in plan.ranges:
        (start, skip), is_near_end = wanted.start if plan.forward else wanted.end, False
        while True:
            arguments = database, wanted.prefix, start, skip, plan.forward
            # A count names its last key only if it stops short of the limit, so the remainder is listed.
            if position > PAGE_ROWS_MAX and not is_near_end:
                counted, last = yield from read("count", *arguments, min(position, 2**31))
                if last is not None and wanted.covers(last):
                    position, start, skip = position - counted, last, AFTER
                    continue
                is_near_end = True
            keys, more = yield from read("list", *arguments, min(position + 1, PAGE_ROWS_MAX), False)
            if keys and not wanted.covers(keys[-1]):
                keys, more = list(filter(wanted.covers, keys)), False
            if position < len(keys):
                return bytes(keys[position])
            position -= len(keys)
            if not more:
                break
            start, skip = keys[-1], AFTER
    return None


def clipped(plan: QueryPlan, low: bytes = b"", high: bytes = b"\xff") -> QueryPlan:
    """Return the part of a plan from the key ``low`` up to, but not including, ``high``."""
    ranges = [each._replace(low=max(each.low, low), high=min(each.high or high, high)) for each in plan.ranges]
    return plan._replace(ranges=tuple(each for each in ranges if each.covers(each.low)))
