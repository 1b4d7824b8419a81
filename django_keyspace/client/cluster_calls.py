"""Runs the steps of a cluster call, for threads and for event loops."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, Protocol, TypeGuard, TypeVar

from django_keyspace._platform import steady_s
from django_keyspace.client import timers
from django_keyspace.client.async_pool import LoopConnections, acarry_out
from django_keyspace.client.deduplication import Request, Sessions
from django_keyspace.client.retries import Ask, Route
from django_keyspace.client.retry_limits import Answer, Failure, RestartPolicy
from django_keyspace.client.sync_connection import BlockingConnection
from django_keyspace.client.sync_pool import BlockingPool, carry_out
from django_keyspace.client.topology import Cluster
from django_keyspace.client.witnesses import Witness, Witnesses, wait_s
from django_keyspace.operations import CHANGES
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.frames import CLAIM_EXTRA, OK
from django_keyspace.protocol.link import Extra

_BRIEF_LOOP_S: Final = 0.25
"""A younger event loop connects to no witness. Under WSGI, each async view has its own loop, which would not gain from that."""


class _Connections(Protocol):
    """The connections to one node."""

    @property
    def calls_in_flight(self) -> int: ...

    def connect_witness(self, failed: Callable[[float], None]) -> None: ...

    def close(self) -> int: ...

    def after_fork(self) -> None: ...


C = TypeVar("C", bound=_Connections)


class _Driver(Generic[C]):
    """The connections to each node of a cluster, made when they are needed.

    Arguments:
        cluster: the cluster's known topology.
        make: makes the connections to a node.
        sessions: the engine's sessions.
        timeout_ms: the total time that a call may take.
        leader_timeout_ms: how much of that time a call may spend without a leader.
        restarts: how long to wait for nodes that are down.
    """

    def __init__(
        self,
        cluster: Cluster,
        make: Callable[[Endpoint], C],
        sessions: Sessions,
        timeout_ms: int,
        leader_timeout_ms: int | None,
        restarts: RestartPolicy,
    ) -> None:
        self._restarts = restarts
        self._cluster = cluster
        self._make = make
        self._sessions = sessions
        self._timeout_ms = timeout_ms
        self._leader_timeout_ms = leader_timeout_ms
        self._nodes: dict[Endpoint, C] = {}
        self.witnesses = Witnesses(cluster)

    def _node(self, endpoint: Endpoint) -> C:
        found = self._nodes.get(endpoint)
        if found is None:
            found = self._nodes.setdefault(endpoint, self._make(endpoint))
        return found

    def _witnesses_for(self, ask: Ask) -> Sequence[Witness]:
        if ask.name != "at":
            return ()
        return self.witnesses.choose(ask, steady_s(), self._node(ask.endpoint).calls_in_flight)

    def _connect(self, witness: Witness, leader: Endpoint) -> None:
        """Start connecting to a witness, after the leader has answered."""
        self._cluster.answered(leader, steady_s())  # first, so that a node of another cluster there is refused
        self._node(witness.endpoint).connect_witness(witness.failed)

    def _route(self, request: Request, prefers_leader: bool) -> Route:
        return Route(
            self._cluster,
            request,
            steady_s(),
            self._timeout_ms,
            self._leader_timeout_ms,
            prefers_leader=prefers_leader,
            restarts=self._restarts,
        )

    def close(self) -> int:
        """Close the idle connections, and return their number."""
        return sum(node.close() for node in list(self._nodes.values()))

    def after_fork(self) -> None:
        """Drop the parent's connections in a forked child."""
        self._cluster.forget()
        nodes, self._nodes = list(self._nodes.values()), {}
        for node in nodes:
            node.after_fork()


class BlockingCluster(_Driver[BlockingPool]):
    """Runs blocking calls on a cluster."""

    def execute(
        self, name: str, arguments: Sequence[Any], extra: Extra | None = None, *, prefers_leader: bool = False
    ) -> Any:
        """Run an operation. Raises KeyspaceError. See :class:`Route` for the arguments."""
        request = Request(self._sessions, name, arguments)
        route = self._route(request, prefers_leader)
        try:
            if (ask := route.first()) is not None:
                if witnesses := self._witnesses_for(ask):
                    outcome = self._witnessed(ask, witnesses)
                else:
                    outcome = self._ask(ask, extra, check_connection=name in CHANGES)
                if done := route.took(ask, outcome, steady_s()):
                    (result,) = done
                    return result
            return carry_out(route.steps(), self._ask)
        finally:
            request.end()

    def _ask(self, ask: Ask, extra: Extra | None = None, *, check_connection: bool = True) -> Answer | Failure:
        outcome = self._node(ask.endpoint).ask(ask, check_connection=check_connection, extra=extra)
        if extra is not None:
            extra.take(outcome)
        return outcome

    def _witnessed(self, ask: Ask, witnesses: Sequence[Witness]) -> Answer | Failure:
        """Make a safe read's attempt. It sends on all connections before it receives, so it needs no thread."""
        claim = Extra(CLAIM_EXTRA)
        began_s = steady_s()
        replies = []
        asked: list[BlockingConnection | None] = []
        try:
            for witness in witnesses:
                asked.append(self._node(witness.endpoint).ask_term(began_s))
            outcome = self._ask(ask, claim if all(asked) else None, check_connection=False)
            if not _succeeded(outcome):
                return outcome
            now_s = steady_s()
            until_s = now_s + wait_s(took_s := now_s - began_s)
            for witness in witnesses:
                if (connection := asked.pop(0)) is None:
                    self._connect(witness, ask.endpoint)
                    continue
                report = self._node(witness.endpoint).term_report(connection, until_s)
                before_s, now_s = now_s, steady_s()
                replies.append((witness, report, now_s - before_s))
        finally:
            for connection in filter(None, asked):
                connection.close()
        return outcome if self.witnesses.accepts(claim.reply, replies, now_s, took_s) else self._ask(ask)


class LoopCluster(_Driver[LoopConnections]):
    """Runs async calls on a cluster."""

    async def execute(
        self, name: str, arguments: Sequence[Any], extra: Extra | None = None, *, prefers_leader: bool = False
    ) -> Any:
        """Run an operation. Raises KeyspaceError. See :class:`Route` for the arguments."""
        request = Request(self._sessions, name, arguments)
        route = self._route(request, prefers_leader)
        try:
            if (ask := route.first()) is not None:
                witnesses = self._witnesses_for(ask)
                outcome = await (self._witnessed(ask, witnesses) if witnesses else self._ask(ask, extra))
                if done := route.took(ask, outcome, steady_s()):
                    (result,) = done
                    return result
            return await acarry_out(route.steps(), self._ask)
        finally:
            request.end()

    async def _ask(self, ask: Ask, extra: Extra | None = None) -> Answer | Failure:
        outcome = await self._node(ask.endpoint).ask(ask, extra)
        if extra is not None:
            extra.take(outcome)
        return outcome

    async def _witnessed(self, ask: Ask, witnesses: Sequence[Witness]) -> Answer | Failure:
        """Make a safe read's attempt."""
        claim = Extra(CLAIM_EXTRA)
        began_s = steady_s()
        replies = []
        questions = [self._ask_term(witness, ask.until_s) for witness in witnesses]
        outcome = await self._ask(ask, claim if all(questions) else None)
        if not _succeeded(outcome):
            return outcome
        now_s = steady_s()
        until_s = now_s + wait_s(took_s := now_s - began_s)
        for witness, question in zip(witnesses, questions, strict=True):
            if question is None:
                to_leader = self._node(ask.endpoint).current()
                if to_leader and now_s - to_leader.opened_s > _BRIEF_LOOP_S and witness.aside_until_s <= now_s:
                    self._connect(witness, ask.endpoint)
                continue
            if not question.done():
                await timers.wait(question, until_s - now_s)
            answer = question.result() if question.done() else None
            if answer is None and (connection := self._node(witness.endpoint).current()):
                connection.is_late = True
            before_s, now_s = now_s, steady_s()
            replies.append((witness, answer[2] if _succeeded(answer) else None, now_s - before_s))
        return outcome if self.witnesses.accepts(claim.reply, replies, now_s, took_s) else await self._ask(ask)

    def _ask_term(self, witness: Witness, until_s: float) -> asyncio.Future[Answer | Failure] | None:
        connection = self._node(witness.endpoint).current()
        if connection is None:
            return None
        if connection.is_late or not connection.link.knows(CLAIM_EXTRA):
            witness.failed(steady_s())
            return None
        return connection.ask_term(until_s)


def _succeeded(outcome: Answer | Failure | None) -> TypeGuard[Answer]:
    return type(outcome) is tuple and outcome[1] == OK
