"""The circuit breaker: when it opens, which calls pass, and that a refusal is not a failure."""

import asyncio
import contextlib
import pickle
import signal
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend.django_redis.errors import as_redis_error
from django_keyspace.client.circuit_breaker import FAILURES_MAX, OPEN_S_LEAST, OPEN_S_MOST, Breaker
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import (
    DeadlineExceeded,
    KeyspaceError,
    MissingKey,
    NoConnection,
    Overloaded,
    UnknownOutcome,
    Unresponsive,
)
from django_keyspace.kyoto import errors as kyoto_errors
from django_keyspace.protocol.addresses import Endpoint, parse_location
from django_keyspace.testing import running_node
from tests.client.fakes import FakeCluster
from tests.client.loops import blocking, every_way
from tests.support.waiting import await_condition

GONE = NoConnection("No node answers.")
LATE = DeadlineExceeded("The node did not answer in time.")


def opened() -> Breaker:
    breaker = Breaker(jitter=lambda: 0.5)
    for _ in range(FAILURES_MAX):
        breaker.check(0.0)
        breaker.failed(GONE, 0.0)
    return breaker


def is_open(breaker: Breaker, now_s: float) -> bool:
    try:
        breaker.check(now_s)
    except NoConnection:
        return True
    return False


def test_opens_after_consecutive_failures() -> None:
    breaker = opened()
    with pytest.raises(
        NoConnection, match=r"last 5 calls got no answer, .* in 0.5 s\. Nothing was changed\. .*No node answers"
    ):
        breaker.check(OPEN_S_LEAST / 2)


def test_success_resets_the_failure_count() -> None:
    breaker = Breaker()
    for _ in range(3):
        for _ in range(FAILURES_MAX - 1):
            breaker.failed(GONE, 0.0)
        breaker.succeeded()
    assert not is_open(breaker, 0.0)


@pytest.mark.parametrize("answer", [Overloaded("full"), MissingKey("nothing there")])
def test_refusal_by_a_node_is_not_a_failure(answer: KeyspaceError) -> None:
    breaker = Breaker()
    for _ in range(2 * FAILURES_MAX):
        breaker.failed(answer, 0.0)
    assert not breaker.failures


@pytest.mark.parametrize("error", [DeadlineExceeded("late"), UnknownOutcome("lost")])
def test_missing_reply_counts_as_a_failure(error: KeyspaceError) -> None:
    breaker = Breaker()
    for _ in range(FAILURES_MAX):
        breaker.failed(error, 0.0)
    assert is_open(breaker, 0.1)


def lost_write(cause: KeyspaceError) -> UnknownOutcome:
    error = UnknownOutcome("lost")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("last", "is_timeout"),
    [(LATE, True), (lost_write(LATE), True), (GONE, False), (lost_write(GONE), False)],
    ids=["read timed out", "write timed out", "read refused", "write broke"],
)
def test_an_open_breaker_raises_a_timeout_error_only_after_a_timeout(last: KeyspaceError, is_timeout: bool) -> None:
    breaker = opened()
    breaker.failed(last, 0.0)
    with pytest.raises(NoConnection) as raised:
        breaker.check(0.0)
    assert isinstance(raised.value, TimeoutError) is is_timeout
    assert raised.value.code == "no-connection"


def test_redis_clients_see_an_unresponsive_node_as_a_connection_error() -> None:
    redis = pytest.importorskip("redis")
    error = pickle.loads(pickle.dumps(as_redis_error(Unresponsive("not sent"))))
    assert isinstance(error, redis.ConnectionError)
    assert isinstance(error, TimeoutError)
    assert isinstance(as_redis_error(LATE), redis.TimeoutError)


def test_a_process_that_has_not_met_an_unresponsive_node_can_unpickle_kyotos_error() -> None:
    assert issubclass(vars(kyoto_errors)["KyotoUnresponsive"], Unresponsive)


@every_way
@pytest.mark.parametrize("hanging", [0, 2, 3])
def test_a_cluster_that_is_given_up_raises_a_timeout_error_if_a_node_hangs(do: Any, hanging: int) -> None:
    nodes = FakeCluster("a", a="ok", b="->a", c="->a")
    engine = RemoteEngine(parse_location(f"keyspace://{','.join(nodes.addresses)}/0").endpoints, timeout_ms=60_000)
    with contextlib.closing(engine):
        with contextlib.closing(nodes):
            engine.execute("members")
        topology: Any = engine.cluster
        for number, endpoint in enumerate(topology.endpoints):
            # A node that hangs is set aside for good, and the call tries the others.
            error, now_s = (LATE, float("inf")) if number < hanging else (GONE, 0.0)
            for _ in range(FAILURES_MAX):
                topology.failed(endpoint, error, now_s)
        with pytest.raises(NoConnection) as raised:
            do(engine, "exists", 0, b"k")
    assert isinstance(raised.value, TimeoutError) is bool(hanging)


def test_one_successful_probe_closes_the_breaker() -> None:
    breaker = opened()
    assert not is_open(breaker, OPEN_S_LEAST)
    assert is_open(breaker, OPEN_S_LEAST)
    breaker.succeeded()
    assert not is_open(breaker, OPEN_S_LEAST)


def test_open_time_grows_after_each_failed_probe() -> None:
    breaker, now_s, waits = opened(), 0.0, []
    for _ in range(6):
        began_s = now_s
        while is_open(breaker, now_s):
            now_s += 0.25
        waits.append(now_s - began_s)
        breaker.failed(GONE, now_s)
    assert waits == [OPEN_S_LEAST, 2.0, 4.0, OPEN_S_MOST, OPEN_S_MOST, OPEN_S_MOST]


def test_inflight_failures_do_not_extend_the_open_time() -> None:
    breaker = opened()
    for _ in range(100):
        breaker.failed(GONE, 0.5)
    assert not is_open(breaker, OPEN_S_LEAST)


def call(engine: RemoteEngine, do: Any) -> Any:
    try:
        return do(engine, "exists", 0, b"k")
    except KeyspaceError as error:
        return error


@pytest.mark.slow
@every_way
def test_calls_to_a_frozen_node_fail_fast_until_it_recovers(do: Any, tmp_path: Path) -> None:
    with running_node(data=tmp_path / "n1") as node:
        engine = RemoteEngine(parse_location(node.location).endpoints, timeout_ms=300)
        await_condition(lambda: call(engine, do) is False)  # on a busy machine, not at once
        node.send_signal(signal.SIGSTOP)
        try:
            errors = [call(engine, do) for _ in range(FAILURES_MAX + 2)]
        finally:
            node.send_signal(signal.SIGCONT)
        assert all(isinstance(error, DeadlineExceeded) for error in errors[:FAILURES_MAX])
        assert "was not sent" in str(errors[-1])
        assert isinstance(errors[-1], Unresponsive)
        while isinstance(call(engine, do), KeyspaceError):
            pass  # pytest's time limit ends this if it never comes back
        engine.close()


async def test_a_task_that_retries_after_timeouts_lets_other_tasks_run(tmp_path: Path) -> None:
    engine = RemoteEngine([Endpoint(path=str(tmp_path / "none.sock"))])
    for _ in range(FAILURES_MAX):
        engine._retries.loops.breaker.failed(LATE, 0.0)
    engine._retries.loops.breaker._open_until_s = float("inf")
    other_task = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_soon(other_task.set_result, None)
    with pytest.raises(Unresponsive):
        await engine.aexecute("exists", 0, b"k")
    assert other_task.done()


def test_engines_have_separate_breakers(tmp_path: Path) -> None:
    lost = RemoteEngine([Endpoint(path=str(tmp_path / "none.sock"))])
    assert ["was not sent" in str(call(lost, blocking)) for _ in range(FAILURES_MAX + 1)] == [False] * FAILURES_MAX + [
        True
    ]
    with running_node(data=tmp_path / "n1") as node:
        found = RemoteEngine(parse_location(node.location).endpoints)
        assert call(found, blocking) is False
        found.close()
