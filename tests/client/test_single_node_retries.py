"""The retries of calls to a single node, without sockets."""

import contextlib
import ssl
from typing import Any

import pytest

from django_keyspace.client.circuit_breaker import FAILURES_MAX
from django_keyspace.client.deduplication import Request, Sessions
from django_keyspace.client.errors import connection_broke, no_connection
from django_keyspace.client.retries import Ask, Pause, SingleNode
from django_keyspace.client.retry_limits import ATTEMPTS_MAX, Failure, RestartPolicy
from django_keyspace.exceptions import MissingKey, NoConnection, NoLeader, ProtocolError, UnknownOutcome
from django_keyspace.protocol.addresses import Endpoint

HERE = Endpoint("127.0.0.1", 7080)
SET = ("set", 0, b"k", (1, 0, b"v"), None, "always")
GET = ("get", 0, b"k")
BROKEN = Failure(connection_broke(HERE, "reset"), sent=True, reached=True)
GONE = Failure(no_connection(HERE, "refused"), sent=False)
DONE = (1, "ok", True)


class Node:
    """Gives one outcome after the other, the last one for ever, and notes what it was asked."""

    def __init__(self, *outcomes: Any, leader_timeout_ms: int | None = None, wait_s: float = 0) -> None:
        self.retries = SingleNode(HERE, 5000, leader_timeout_ms, RestartPolicy(wait_s=wait_s))
        self.attempt_s = 0.0
        self.sessions = Sessions()
        self.sessions.record_log_clock(1_700_000_000_000)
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
                    self.now_s += self.attempt_s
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
    assert [ask.needs_new_connection for ask in node.asks] == [False, True]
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


def reached(*outcomes: Any) -> Node:
    node = Node(DONE, *outcomes, wait_s=5)
    node.call(*GET)
    return node


def seconds_to_fail(node: Node, *call: Any) -> float:
    began_s = node.now_s
    with pytest.raises(NoConnection):
        node.call(*call)
    return node.now_s - began_s


@pytest.mark.parametrize("call", [GET, SET])
def test_calls_wait_for_each_restart(call: Any) -> None:
    hung_up = ProtocolError("The TLS handshake failed.")
    hung_up.__cause__ = ssl.SSLEOFError()
    restart = [Failure(hung_up, sent=False), *[GONE] * 15, (1, "overloaded", "busy"), DONE]
    node = reached(*restart, BROKEN, *restart)
    assert node.call(*call) is True
    node.now_s += 60
    assert node.call(*call) is True


def test_calls_wait_only_at_the_start_of_an_outage() -> None:
    node = reached(GONE)
    assert 4.9 < seconds_to_fail(node, *SET) <= 5
    assert sum(seconds_to_fail(node, *GET) for _ in range(100)) < 0.5


def test_no_call_waits_for_a_wrong_address() -> None:
    assert seconds_to_fail(Node(GONE, wait_s=5), *GET) < 0.2


def test_health_checks_neither_wait_nor_keep_other_calls_from_waiting() -> None:
    node = reached(GONE)
    assert sum(seconds_to_fail(node, "status") for _ in range(2 * FAILURES_MAX)) < 1
    node.outcomes = [*[GONE] * 10, DONE]
    assert node.call(*GET) is True


@pytest.mark.parametrize(("attempt_s", "least_s", "most_s"), [(0.001, 0.1, 0.5), (1, 6, 12)], ids=["refused", "slow"])
def test_only_cheap_probes_are_frequent(attempt_s: float, least_s: float, most_s: float) -> None:
    node = Node(GONE)
    node.attempt_s = attempt_s
    for _ in range(10):
        node.now_s += 20
        seconds_to_fail(node, *GET)
    node.outcomes, back_s = [DONE], node.now_s
    while node.retries.breaker.failures:
        node.now_s += 0.05
        with contextlib.suppress(NoConnection):
            node.call(*GET)
    assert least_s < node.now_s - back_s < most_s
