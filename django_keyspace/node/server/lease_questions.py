"""Finds a client's question about read leases in a request, and records the reads that it reports.

The question is an *extra* of its own, or the argument of the extra that asks for a claim. A malformed one is ignored.
"""

from contextlib import suppress
from functools import partial
from typing import Any, Final

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.server.interfaces import ReadStore
from django_keyspace.operations import KEY_BYTES_MAX, Call, Limits
from django_keyspace.operations.leases import Question, Uses
from django_keyspace.protocol.frames import CLAIM_EXTRA, LEASE_EXTRA
from django_keyspace.store.environment.environment import Environment

_READS_MAX: Final = 2**40
"""The most reads in a report. That keeps the store's counters within 64 bits."""


def question_in(extra: Any, limits: Limits) -> Question | None:
    """Return the valid question in a request's extra, or None."""
    match extra:
        case outer_name, tuple(argument) if outer_name == CLAIM_EXTRA:
            extra = argument
    if len(extra) != 6:
        return None
    name, database, epoch, position, _, uses = extra
    has_numbers = type(database) is type(epoch) is type(position) is int
    if name != LEASE_EXTRA or not has_numbers or not 0 <= database < limits.databases:
        return None
    question: Question = extra
    return question if uses is None or _are_valid_uses(uses) else None


def _are_valid_uses(uses: Any) -> bool:
    match uses:
        case int(hits), tuple(keys), tuple(reads), *misses if keys and len(keys) == len(reads) and len(misses) <= 1:
            key_types = set(map(type, keys))
            count_types = set(map(type, (*reads, *misses)))
            if key_types != {bytes} or count_types != {int}:
                return False
            has_valid_keys = b"" not in keys and max(map(len, keys)) <= KEY_BYTES_MAX
            counts = (hits, *reads, *misses)
            has_valid_counts = min(counts) >= 0 and max(counts) <= _READS_MAX
            return has_valid_keys and has_valid_counts
    return False


def record_uses(store: ReadStore, database: int, uses: Uses) -> None:
    """Add reads from a client's memory to the hit ratio, and to the statistics by which a full store evicts."""
    with suppress(KeyspaceError):  # the request's own call will report it
        store.read_transaction("count", partial(_add_uses, database, uses))


def _add_uses(database: int, uses: Uses, txn: Any, environment: Environment) -> None:
    hits, keys, _, *misses = uses
    usage = environment.usage
    usage.hits += hits
    usage.misses += sum(misses)
    if usage.scores is not None:
        for key in keys:
            usage.note_read(database, key)


def asks_for_claim(extra: Call | None) -> bool:
    """Return whether a request's client offers to confirm a provisional answer."""
    return extra is not None and extra[:1] == (CLAIM_EXTRA,)
