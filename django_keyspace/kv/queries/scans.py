"""Sends the questions of ``operations/scanner.py`` to the store, and answers them in pages if the store cannot."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from django_keyspace.backend.sync_async.effects import CallBlocking
from django_keyspace.exceptions import UnknownOperation, ValueTooLarge
from django_keyspace.kv.queries.paged_reader import Answer, PagedReader
from django_keyspace.kv.queries.planner import QueryPlan
from django_keyspace.operations import safe_read
from django_keyspace.operations.packed_rows import pack_rows
from django_keyspace.operations.scan_arguments import TIME_MS_MAX
from django_keyspace.operations.scanner import Ranges
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_OLD_NODE_RETRY_S: Final = 5.0
_UNPACKED_ROWS_MAX: Final = 5_000
"""A node decodes and checks this many rows in a few milliseconds."""

_ask_from_s: WeakKeyDictionary[Storage, float] = WeakKeyDictionary()


def scan(storage: Storage, ranges: Ranges, *question: Any, rivals: Sequence[QueryPlan] = ()) -> Steps[Answer]:
    """Return the answer to a question about some ranges. Its result is None if a rival has turned out to be cheaper."""
    database, prefix = storage.database, storage.meta.record_prefix
    others = [plan.bounds() for plan in rivals if not plan.lookups]
    if monotonic() >= _ask_from_s.get(storage, 0):
        time_ms = min(storage.alias_state.config.timeout_ms * 2 // 5, TIME_MS_MAX)  # leaves time for a retry
        try:
            call = "scan", database, prefix, _packed_if_long(question), others, time_ms
            (is_done, result), revision, *_ = yield safe_read(call)
            if is_done:
                return Answer(result, revision)
        except UnknownOperation:
            _ask_from_s[storage] = monotonic() + _OLD_NODE_RETRY_S
        except ValueTooLarge:
            pass  # too many keys for one call
    reader = PagedReader(storage._execute, database, prefix)
    answer: Answer = yield CallBlocking(partial(reader.scan, question, others, ranges))
    return answer


def _packed_if_long(question: Sequence[Any]) -> Sequence[Any]:
    """Return a question in a form that does not hold up a node. Short ones stay as they are, which older nodes understand."""
    if question[0] != "keys":
        return question
    _, parts, forward, records_max = question
    if sum(len(rows) for _, _, rows in parts) <= _UNPACKED_ROWS_MAX:
        return question
    packed = [(ranges, probes, pack_rows(rows)) for ranges, probes, rows in parts]
    return "keys_of_packed", packed, forward, records_max


def cheapest(
    storage: Storage, plans: Sequence[QueryPlan], cost_max: int, weights: Sequence[int] = ()
) -> Steps[tuple[QueryPlan | None, int]]:
    """Return the plan with the fewest rows, and their number; None and ``cost_max`` if each has that many.

    Arguments:
        weights: how many times a row of each plan counts.
    """
    candidates = [
        (plan.bounds(), plan.lookups, weight) for plan, weight in zip(plans, weights or [1] * len(plans), strict=True)
    ]
    ranges = [each for bounds, *_ in candidates for each in bounds]
    position, cost = (yield from scan(storage, ranges, "cheapest", candidates, cost_max)).result
    return None if position is None else plans[position], cost
