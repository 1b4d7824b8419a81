"""Sends the questions of ``operations/scanner.py`` to the store, and answers them in pages if the store cannot.

A *scan* reads ranges of keys in one transaction. A *rival* is another plan for the same query: the scan gives up if
that one turns out to be cheaper. ``operations/scan_questions.py`` defines the arguments and results.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django_keyspace.backend.sync_async.effects import CallBlocking
from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.reads.paged_reader import PagedReader
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import LATEST, QueryState, in_one_state
from django_keyspace.operations import Call
from django_keyspace.operations.packed_rows import pack_rows
from django_keyspace.operations.scan_arguments import TIME_MS_MAX
from django_keyspace.operations.scan_questions import Bounds, Candidate, Choice, Ranges
from django_keyspace.operations.scanner import Scanner
from django_keyspace.operations.steps import Steps

_UNPACKED_ROWS_MAX: Final = 5_000
"""A node decodes and checks this many rows in a few milliseconds."""


class ScanReply(NamedTuple):
    """The outcome of a scan.

    Attributes:
        revision: that of the state which the scan has seen. A record with a higher one was written later.
    """

    result: Any
    revision: int


def scan(
    storage: Storage, state: QueryState, ranges: Ranges, question: Sequence[Any], rivals: Sequence[QueryPlan] = ()
) -> Steps[ScanReply]:
    """Run a scan on one state, and return its reply. The result in it is None if a rival has turned out to be cheaper.

    Arguments:
        state: that of the query. If the query has none, a scan in pages holds its own.
        ranges: those that the question is about. If it is answered in pages, the short ones are read together.
        question: the name of a method of the scanner, followed by its arguments.
    Raises:
        TooStale: the scan's own state was lost in each attempt.
    """
    # A scan measures a rival by its ranges alone, so one that also looks rows up would seem cheaper than it is.
    rival_ranges = [plan.bounds() for plan in rivals if not plan.lookup_count]
    reply = yield from _scan_in_store(storage, state, question, rival_ranges)
    if reply is not None:
        return reply

    def scan_held_state(held: QueryState) -> Steps[ScanReply]:
        yield from held.hold()
        return (yield from _scan_in_pages(storage, held, ranges, question, rival_ranges))

    if state is LATEST:
        return (yield from in_one_state(storage, {}, scan_held_state))
    return (yield from scan_held_state(state))


def survey(storage: Storage, ranges: Ranges, question: Sequence[Any]) -> Steps[Any]:
    """Return the result of a scan that only prepares a query. It is no part of the answer, so it holds no state."""
    reply = yield from _scan_in_store(storage, LATEST, question, [])
    if reply is None:
        reply = yield from _scan_in_pages(storage, LATEST, ranges, question, [])
    return reply.result


def _scan_in_store(
    storage: Storage, state: QueryState, question: Sequence[Any], rivals: Sequence[Ranges]
) -> Steps[ScanReply | None]:
    """Let the store run a scan. Returns None if it refuses the call's size, or stops at its limits of time and reply size."""
    timeout_ms = storage.alias_state.config.timeout_ms
    time_ms = min(timeout_ms * 2 // 5, TIME_MS_MAX)  # less than half, which leaves time for a retry
    call = "scan", storage.database, storage.meta.record_prefix, _packed_if_long(question), rivals, time_ms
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
    return None


def _scan_in_pages(
    storage: Storage, state: QueryState, ranges: Ranges, question: Sequence[Any], rivals: Sequence[Ranges]
) -> Steps[ScanReply]:
    """Run the store's scanner in the client."""
    name, *arguments = question
    revision = 0

    def read(call: Call) -> Any:
        nonlocal revision
        result, revision = storage._run(state.read_with_revision(call))
        return result

    def run_scanner() -> Any:
        reader = PagedReader(read, storage.database, storage.meta.record_prefix)
        if len(ranges) > 1:
            reader.read_short_ranges(ranges)
        return Scanner(reader, rivals)(name, arguments)

    result = yield CallBlocking(run_scanner)
    return ScanReply(result, revision)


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
    result = yield from survey(storage, ranges, ("cheapest", candidates, cost_max))
    choice = Choice._make(result)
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
