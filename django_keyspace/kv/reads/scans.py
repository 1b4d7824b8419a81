"""Sends the questions of ``operations/scanner.py`` to the store, and answers them in pages if the store cannot.

A *scan* reads ranges of keys in one transaction. A *rival* is another plan for the same query: the scan gives up if
that one turns out to be cheaper. ``operations/scan_questions.py`` defines the arguments and results.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from django_keyspace.backend.sync_async.effects import CallBlocking
from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.reads.paged_reader import PagedReader, ScanReply
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import LATEST, QueryState
from django_keyspace.operations import Call
from django_keyspace.operations.packed_rows import pack_rows
from django_keyspace.operations.scan_arguments import TIME_MS_MAX
from django_keyspace.operations.scan_questions import Bounds, Candidate, Choice, Ranges
from django_keyspace.operations.steps import Steps

_UNPACKED_ROWS_MAX: Final = 5_000
"""A node decodes and checks this many rows in a few milliseconds."""


def scan(
    storage: Storage, state: QueryState, ranges: Ranges, question: Sequence[Any], rivals: Sequence[QueryPlan] = ()
) -> Steps[ScanReply]:
    """Run a scan, and return its reply. The result in it is None if a rival has turned out to be cheaper.

    The store runs the scan if it can. If it refuses the call's size, or stops at its limits of
    time and reply size, the client runs the same scan over pages.

    Arguments:
        ranges: those that the question is about. If it is answered in pages, one batch reads the beginning of each.
        question: the name of a method of the scanner, followed by its arguments.
    """
    database = storage.database
    prefix = storage.meta.record_prefix
    # A scan measures a rival by its ranges alone, so one that also looks rows up would seem cheaper than it is.
    rival_ranges = [plan.bounds() for plan in rivals if not plan.lookup_count]
    timeout_ms = storage.alias_state.config.timeout_ms
    time_ms = min(timeout_ms * 2 // 5, TIME_MS_MAX)  # less than half, which leaves time for a retry
    call = "scan", database, prefix, _packed_if_long(question), rival_ranges, time_ms
    mark = state.mark()
    try:
        outcome, revision = yield from state.read_with_revision(call)
    except ValueTooLarge:
        pass  # too many ranges or bytes for one call
    else:
        has_finished, result = outcome
        if has_finished:
            return ScanReply(result, revision)
    state.discard_since(mark)
    yield from state.hold()

    def read(call: Call) -> tuple[Any, int]:
        return storage._run(state.read_with_revision(call))

    reader = PagedReader(read, database, prefix)
    reply: ScanReply = yield CallBlocking(partial(reader.scan, question, rival_ranges, ranges))
    return reply


def cheapest(
    storage: Storage, plans: Sequence[QueryPlan], cost_max: int, weights: Sequence[int] = ()
) -> Steps[tuple[QueryPlan | None, int]]:
    """Return the plan with the fewest rows, and their number; None and ``cost_max`` if each has that many.

    Arguments:
        weights: how many times a row of each plan counts; once by default.
    """
    weights = weights or [1] * len(plans)
    candidates = []
    ranges: list[Bounds] = []
    for plan, weight in zip(plans, weights, strict=True):
        candidate = Candidate(plan.bounds(), plan.lookup_count, weight)
        candidates.append(candidate)
        ranges += candidate.ranges
    reply = yield from scan(storage, LATEST, ranges, ("cheapest", candidates, cost_max))
    choice = Choice._make(reply.result)
    if choice.position is None:
        return None, choice.cost
    return plans[choice.position], choice.cost


def _packed_if_long(question: Sequence[Any]) -> Sequence[Any]:
    """Return a question in a form that does not hold up a node. Short ones stay as they are."""
    if question[0] != "keys":
        return question
    _, parts, forward, records_max = question
    if sum(len(part.rows) for part in parts) <= _UNPACKED_ROWS_MAX:
        return question
    packed = [(part.ranges, part.probes, pack_rows(part.rows)) for part in parts]
    return "keys_of_packed", packed, forward, records_max
