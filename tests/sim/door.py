"""Handles client requests as a node's server does, without sockets.

The runtime below is real. Scripts run as in ``node/server/scripts.py`` after conflicts: they hold the log, read, and propose
their writes and result as one atomic block.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations import Limits, check_call
from django_keyspace.store.records.record import ValueType, payload_of
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.node import SimNode

Reply = Callable[[Any], None]
LIMITS = Limits(databases=1, value_bytes_max=2**20)


def serve(node: SimNode, writer: int, request: Any, reply: Reply) -> None:
    """Do what a client asks for.

    Arguments:
        node: which one was asked.
        writer: the number of the client.
        request: (level, call, min_index, max_staleness_ms).
        reply: takes (result, index, age in ms), or an error. A provisional answer also has its claim.
    """
    level, call, min_index, max_staleness_ms = request
    try:
        check_call(call, LIMITS)
        if level == "write":
            node.writes.propose(call, _size(call), lambda results: _answer(node, results[0], reply), writer)
        elif level == "script":
            _Script(node, call, reply)
        elif level == "term":
            reply(node.runtime.reads.term_report())
        elif level == "provisional" and (found := node.runtime.reads.provisional(call)):
            (result, index, age_ms, _), claim = found
            node.check_has_data()
            node.cluster.watch.saw_provisional(node, call, result)
            reply((result, index, age_ms, claim))
        else:
            level = "safe" if level == "provisional" else level
            node.check_has_data()
            node.runtime.read(level, lambda view: _read(view, call, reply), min_index, max_staleness_ms)
    except KeyspaceError as error:
        reply(error)


def _size(call: Any) -> int:
    return 100 + len(repr(call))


def _answer(node: SimNode, result: Any, reply: Reply) -> None:
    reply(result if isinstance(result, KeyspaceError) else (result, node.runtime.applied_index, 0))


def _read(view: Any, call: Any, reply: Reply) -> None:
    if isinstance(view, KeyspaceError):
        reply(view)
        return
    try:
        result = view.read(*call)
    except KeyspaceError as error:
        reply(error)
    else:
        reply((result, view.index, view.age_ms))


class _Script:
    """A script that adds to a counter; the call is ``once`` with the ``incr`` that it stands for."""

    def __init__(self, node: SimNode, call: Any, reply: Reply) -> None:
        self.node = node
        self.runtime = node.runtime
        self.call = call
        self.reply = reply
        self.turn: Any = None
        self.turn = self.runtime.hold(self.granted)

    def granted(self, error: KeyspaceError | None) -> None:
        if error is not None:
            self.reply(error)
        else:
            # In a real node, a script runs in a process of its own meanwhile.
            self.node.scheduler.in_thread("script", lambda: None, lambda _: self.run())

    def run(self) -> None:
        node = self.node
        node.world.counts["script_barrier"] += 1
        _, session, sequence, lowest, again, (_, database, key, delta, *_), _ = self.call
        record = node.read_now("get", database, key)
        number = delta + (int(payload_of(record)) if record is not None else 0)
        seen = ("value", key, None, payload_of(record)) if record is not None else ("absent", key)
        writes = (("set", database, key, (int(ValueType.INTEGER), 0, b"%d" % number), None, "always"),)
        block = ("atomic", ((database, seen),), writes)
        call = ("once", session, sequence, lowest, again, block, b"%d" % number)
        try:
            self.runtime.propose_held([call], _size(call), self.done, self.turn)
        except KeyspaceError as refused:
            self.runtime.release_hold(self.turn)
            self.reply(refused)

    def done(self, results: list[Any]) -> None:
        self.runtime.release_hold(self.turn)
        result = results[0]
        if result is None:
            raise Violated(f"A script was overtaken, and {self.node.id} held the log for it: {self.call}")
        if isinstance(result, KeyspaceError):
            self.reply(result)
        else:
            self.reply((int(result), self.runtime.applied_index, 0))
