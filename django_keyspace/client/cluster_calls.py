"""Runs the steps of a cluster call, for threads and for event loops."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, Protocol, TypeVar

from django_keyspace._platform import steady_s
from django_keyspace.client.async_pool import LoopConnections, acarry_out
from django_keyspace.client.deduplication import Request, Sessions
from django_keyspace.client.retries import Ask, Route
from django_keyspace.client.retry_limits import Answer, Failure, RestartPolicy
from django_keyspace.client.sync_pool import BlockingPool, carry_out
from django_keyspace.client.topology import Cluster
from django_keyspace.operations import CHANGES
from django_keyspace.protocol.addresses import Endpoint


class _Connections(Protocol):
    """The connections to one node."""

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

    def _node(self, endpoint: Endpoint) -> C:
        found = self._nodes.get(endpoint)
        if found is None:
            found = self._nodes.setdefault(endpoint, self._make(endpoint))
        return found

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

    def execute(self, name: str, arguments: Sequence[Any], *, prefers_leader: bool = False) -> Any:
        """Run an operation. Raises KeyspaceError. See :class:`Route` for the arguments."""
        request = Request(self._sessions, name, arguments)
        route = self._route(request, prefers_leader)
        try:
            ask = route.first()
            if ask is not None and (
                done := route.took(ask, self._ask(ask, check_connection=name in CHANGES), steady_s())
            ):
                (result,) = done
                return result
            return carry_out(route.steps(), self._ask)
        finally:
            request.end()

    def _ask(self, ask: Ask, *, check_connection: bool = True) -> Answer | Failure:
        return self._node(ask.endpoint).ask(ask, check_connection=check_connection)


class LoopCluster(_Driver[LoopConnections]):
    """Runs async calls on a cluster."""

    async def execute(self, name: str, arguments: Sequence[Any], *, prefers_leader: bool = False) -> Any:
        """Run an operation. Raises KeyspaceError. See :class:`Route` for the arguments."""
        request = Request(self._sessions, name, arguments)
        route = self._route(request, prefers_leader)
        try:
            ask = route.first()
            if ask is not None and (done := route.took(ask, await self._ask(ask), steady_s())):
                (result,) = done
                return result
            return await acarry_out(route.steps(), self._ask)
        finally:
            request.end()

    async def _ask(self, ask: Ask) -> Answer | Failure:
        return await self._node(ask.endpoint).ask(ask)
