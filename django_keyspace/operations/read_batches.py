"""Sends a batch that only reads as a safe read, which needs neither the writer lock nor an entry in the log."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import DATA_READS, Call, ops
from django_keyspace.operations.steps import Steps


class Indivisible(list[Call]):
    """The reads of a batch that must see one state. If a node refuses them, the client does not split them."""

    __slots__ = ()


def run_batch(calls: Sequence[Call]) -> Steps[Sequence[tuple[str, Any]]]:
    """Run a batch in the cheapest way that shows all its calls one state. Returns the result of ``batch``."""
    if all(call[0] in DATA_READS for call in calls):
        # A node gives up a read that keeps its other clients waiting. In the log, the same batch may take much longer.
        with suppress(InvalidArgument):
            replies, _, _, _ = yield from ops.safe_read(("batch", Indivisible(calls)))
            return list(replies)
    return (yield from ops.batch(calls))
