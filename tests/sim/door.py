"""Handles client requests as a node's server does, without sockets.

The runtime below is real. Scripts run as in ``node/server/scripts.py`` after conflicts: they hold the log, read, and propose
their writes and result as one atomic block.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations import Limits, check_call
from django_keyspace.operations.early_answers import marked_if_light
from django_keyspace.store.records.record import ValueType, payload_of
from tests.sim.leases import with_grant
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
        request: (level, call, min_index, max_staleness_ms, the question about read leases or None).
        reply: takes (result, index, age in ms), or an error. A provisional answer also has its claim.
    """
    level, call, min_index, max_staleness_ms, question = request
    try:
        check_call(call, LIMITS)
        if question and question[-1]:
            _, used_keys, _ = question[-1]
            node.runtime.grantor.note_uses(0, used_keys)
        if level == "write":
            # The fourth client asks for no early answers, like one of an earlier release.
            if node.cluster.plan.profile.answers_early and writer != 4:
                call = marked_if_light(call)
            node.writes.propose(call, _size(call), partial(_answer, node, question, reply), writer)
        elif level == "script":
            _Script(node, call, reply)
        elif level == "exclusive":
            _ExclusiveWrite(node, call, reply)
        elif level == "term":
            reply(node.runtime.reads.term_report())
        elif level == "provisional" and (found := node.runtime.reads.provisional(call)):
            (result, index, age_ms, _), claim = found
            node.check_has_data()
            node.cluster.watch.saw_provisional(node, call, result)
            reply(with_grant((result, index, age_ms, claim), _grant_after_read(node, question, call, result), node))
        else:
            level = "safe" if level == "provisional" else level
            node.check_has_data()
            on_ready = partial(_read, node, question if level == "safe" else None, call, reply)
            node.runtime.read(level, on_ready, min_index, max_staleness_ms, call)
    except KeyspaceError as error:
        reply(error)


def _size(call: Any) -> int:
    return 100 + len(repr(call))


def _answer(node: SimNode, question: Any, reply: Reply, results: list[Any]) -> None:
    (result,) = results
    if isinstance(result, KeyspaceError):
        reply(result)
        return
    grant = node.runtime.grantor.after_write(question) if question else None
    reply(with_grant((result, node.runtime.reads.answered_index, 0), grant, node))


def _read(node: SimNode, question: Any, call: Any, reply: Reply, view: Any) -> None:
    if isinstance(view, KeyspaceError):
        reply(view)
        return
    try:
        result = view.read(*call)
    except KeyspaceError as error:
        reply(error)
    else:
        reply(with_grant((result, view.index, view.age_ms), _grant_after_read(node, question, call, result), node))


def _grant_after_read(node: SimNode, question: Any, call: Any, result: Any) -> Any:
    runtime = node.runtime
    return runtime.grantor.after_read(question, call, result) if question and runtime.reads.confirms_leader else None


class _ExclusiveWrite:
    """A write that blocks all others, as a script's does."""

    def __init__(self, node: SimNode, call: Any, reply: Reply) -> None:
        self.node = node
        self.runtime = node.runtime
        self.call = call
        self.reply = reply
        self.turn = self.runtime.hold(lambda error: node.scheduler.call_soon(self.granted, error))

    def granted(self, error: KeyspaceError | None) -> None:
        try:
            if error is not None:
                raise error
            self.runtime.propose_held([self.call], _size(self.call), self.done, self.turn)
        except KeyspaceError as refused:
            self.done([refused])

    def done(self, results: list[Any]) -> None:
        self.runtime.release_hold(self.turn)
        _answer(self.node, None, self.reply, results)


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
