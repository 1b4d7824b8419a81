"""Plans the first attempt of each call to a cluster, and starts the retries of a call that needs more. Sans-IO.

Nearly every call succeeds at the presumed leader, so nothing is prepared for retries until an attempt has failed.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from django_keyspace.client.cluster_requests import ANYWHERE, result_of, with_level
from django_keyspace.client.deduplication import Request
from django_keyspace.client.retries import Ask, RetrySteps, Route, attempt_s
from django_keyspace.client.retry_limits import NO_WAITING, Answer, Failure, RestartPolicy
from django_keyspace.client.topology import Cluster
from django_keyspace.protocol.addresses import Endpoint

_SPECIALLY_ROUTED: Final = frozenset({"members", "script"})
"""Operations that need not run on the leader, or get more time there. :class:`Route` plans all their attempts."""


class FailedAttempt(NamedTuple):
    """A first attempt that failed or was refused, and when it ended."""

    ask: Ask
    outcome: Answer | Failure
    ended_s: float


class Router:
    """Routes the calls of one engine through a cluster. The arguments are those of :class:`Route`."""

    def __init__(
        self,
        cluster: Cluster,
        timeout_ms: int,
        leader_timeout_ms: int | None = None,
        restarts: RestartPolicy = NO_WAITING,
        jitter: Callable[[], float] = random.random,
    ) -> None:
        self._cluster = cluster
        self._timeout_ms = timeout_ms
        self._leader_timeout_ms = leader_timeout_ms
        self._restarts = restarts
        self._jitter = jitter
        self._timeout_s = timeout_ms / 1000
        self._attempt_s = attempt_s(timeout_ms)
        self._connect_s = self._attempt_s
        if leader_timeout_ms is not None:
            self._connect_s = min(self._attempt_s, leader_timeout_ms / 1000)

    def first_write(self, request: Request, now_s: float) -> Ask | None:
        """Return the first attempt of a write, or None if the call has to begin with :meth:`steps`."""
        cluster = self._cluster
        leader = cluster.leader
        if leader is None or request.name in _SPECIALLY_ROUTED or cluster.learn_at_s <= now_s:
            return None
        name, arguments = request.parts()
        return Ask(leader, name, arguments, now_s + self._attempt_s, now_s + self._connect_s, now_s + self._timeout_s)

    def first_read(self, name: str, arguments: Sequence[Any], now_s: float, prefers_leader: bool = False) -> Ask | None:
        """Return the first attempt of a read, which is sent as the operation ``at`` with its consistency level.

        Returns None if the call has to begin with :meth:`steps`: the operation needs special routing, the member list
        is due for a refresh, or no suitable node is known.
        """
        cluster = self._cluster
        if name in _SPECIALLY_ROUTED or cluster.learn_at_s <= now_s:
            return None
        at_arguments = with_level(cluster, name, arguments)
        level, _, _, _ = at_arguments
        endpoint = cluster.leader
        if level in ANYWHERE:
            # Any node may answer at this level.
            if endpoint is None or not prefers_leader:
                endpoint = cluster.next_reader((), now_s)
        if endpoint is None:
            return None
        # The deadlines are for the reply, for connecting, and for the whole call.
        return Ask(
            endpoint, "at", at_arguments, now_s + self._attempt_s, now_s + self._connect_s, now_s + self._timeout_s
        )

    def result(self, endpoint: Endpoint, name: str, arguments: Sequence[Any], answer: Answer, now_s: float) -> Any:
        """Return the result of a call whose first attempt has succeeded. See :func:`result_of` for the arguments."""
        self._cluster.record_reply(endpoint, now_s)
        self._restarts.outage.end()
        return result_of(self._cluster, endpoint, name, arguments, answer)

    def steps(
        self, request: Request, began_s: float, failed_attempt: FailedAttempt | None, prefers_leader: bool = False
    ) -> RetrySteps:
        """Return the generator that plans a call's remaining attempts.

        ``failed_attempt`` is None if no attempt has been made. Raises that attempt's error if it must not be retried.
        """
        route = Route(
            self._cluster,
            request,
            began_s,
            self._timeout_ms,
            self._leader_timeout_ms,
            prefers_leader=prefers_leader,
            jitter=self._jitter,
            restarts=self._restarts,
        )
        if failed_attempt is not None:
            route.note_first_attempt(failed_attempt.ask, failed_attempt.outcome, failed_attempt.ended_s)
        return route.steps()
