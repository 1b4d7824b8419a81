"""The retries of calls to a single node, without sockets."""

from __future__ import annotations

from typing import Any

import pytest

from django_keyspace.client.circuit_breaker import FAILURES_MAX
from django_keyspace.client.deduplication import Request, Sessions
from django_keyspace.client.errors import connection_broke, no_connection
from django_keyspace.client.retries import Ask, Pause, SingleNode
from django_keyspace.client.retry_limits import ATTEMPTS_MAX, Failure
from django_keyspace.exceptions import MissingKey, NoConnection, NoLeader, UnknownOutcome
from django_keyspace.protocol.addresses import Endpoint

HERE = Endpoint("127.0.0.1", 7080)
SET = ("set", 0, b"k", (1, 0, b"v"), None, "always")
GET = ("get", 0, b"k")
BROKEN = Failure(connection_broke(HERE, "reset"), sent=True, reached=True)
GONE = Failure(no_connection(HERE, "refused"), sent=False)
DONE = (1, "ok", True)


class Node:
    """Gives one outcome after the other, the last one for ever, and notes what it was asked."""

    def __init__(self, *outcomes: Any, leader_timeout_ms: int | None = None) -> None:
        self.retries = SingleNode(HERE, 5000, leader_timeout_ms)
        self.sessions = Sessions()
        self.sessions.met(1_700_000_000_000)
        self.outcomes = list(outcomes)
        self.asks: list[Ask] = []
        self.now_s = 100.0

    def call(self, *call: Any) -> Any:
        self.asks = []
        request = Request(self.sessions, call[0], call[1:])
        steps = self.retries.steps(request, None, self.now_s, self.now_s + 5)
        try:
            intent = next(steps)
            while True:
                outcome = None
                if isinstance(intent, Pause):
                    self.now_s += intent.seconds
                else:
                    self.asks.append(intent)
                    outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
                intent = steps.send((outcome, self.now_s))
        except StopIteration as stop:
            return stop.value
        finally:
            request.end()


def test_write_is_retried_with_the_same_session_and_sequence() -> None:
    node = Node(BROKEN, GONE, DONE)
    assert node.call(*SET) is True
    assert [ask.name for ask in node.asks] == ["once"] * 3
    assert len({ask.arguments[:2] for ask in node.asks}) == 1
    assert [ask.arguments[3] for ask in node.asks] == [False, True, True], "it says that it comes again"


def test_expired_session_is_renewed_unless_the_write_may_have_been_applied() -> None:
    expired = (1, "session-expired", "over")
    node = Node(expired, DONE)
    assert node.call(*SET) is True
    assert [ask.is_new for ask in node.asks] == [False, True]
    with pytest.raises(UnknownOutcome):
        Node(BROKEN, expired).call(*SET)


def test_the_breaker_counts_calls_and_an_answer_closes_it() -> None:
    node = Node(GONE)
    for _ in range(FAILURES_MAX):
        with pytest.raises(NoConnection, match="refused"):
            node.call(*GET)
        assert len(node.asks) == ATTEMPTS_MAX
    with pytest.raises(NoConnection, match="was not sent"):
        node.call(*GET)
    assert not node.asks
    node.outcomes, node.now_s = [(1, "missing-key", "there is none")], node.now_s + 10
    with pytest.raises(MissingKey):
        node.call(*GET)
    assert node.retries.breaker.failures == 0


def test_a_call_with_a_leader_timeout_is_always_tried() -> None:
    node = Node(GONE, leader_timeout_ms=50)
    for _ in range(FAILURES_MAX + 1):
        with pytest.raises(NoLeader, match="50 ms"):
            node.call(*GET)
        assert node.asks
