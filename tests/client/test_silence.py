"""Cancelled calls teach the client about a node that does not answer, and accuse no healthy one."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace.client import silence, timers
from django_keyspace.client.circuit_breaker import FAILURES_MAX
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.client.silence import Silence
from django_keyspace.exceptions import DeadlineExceeded
from django_keyspace.protocol.addresses import parse_location
from tests.client.fakes import FakeCluster, FakeNode
from tests.client.loops import LOOPS
from tests.support.waiting import await_condition, until

GET = ("get", 0, b"k")
SET = ("set", 0, b"k", (1, 0, b"v"), None, "always")
DIRTY = ("at", "dirty", 0, None, GET)
ATTEMPT_S = 1


class Watched:
    """A silence with a clock and timers that the test controls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 100.0
        self.reports: list[str] = []
        self.timers: list[tuple[float, Any]] = []
        self.silence = Silence(lambda *_: self.reports.append("timeout"), lambda: self.reports.append("answer"))
        monkeypatch.setattr(silence, "steady_s", lambda: self.now_s)
        monkeypatch.setattr(timers, "call_later", lambda loop, *timer: self.timers.append(timer))

    def cancel_after(self, seconds: float, calls: int = 1, is_answered: bool = False) -> None:
        async def main() -> None:
            for _ in range(calls):
                self.silence.add_wait(arrivals, began_s, began_s + ATTEMPT_S)
                self.silence.watch_unsent(arrivals, began_s + ATTEMPT_S)

        arrivals = self.silence.arrivals
        began_s = self.now_s
        self.now_s += seconds
        if is_answered:
            self.silence.end()
        asyncio.run(main())

    def run_timers(self) -> None:
        for _, callback in self.timers:
            callback()


@pytest.fixture
def watched(monkeypatch: pytest.MonkeyPatch) -> Watched:
    return Watched(monkeypatch)


def test_a_timeout_is_reported_when_it_is_due_and_so_is_the_next_answer(watched: Watched) -> None:
    watched.cancel_after(0.25)
    assert watched.reports == []
    assert [delay_s for delay_s, _ in watched.timers] == [0.75]
    watched.run_timers()
    watched.silence.end()
    watched.silence.end()
    assert watched.reports == ["timeout", "answer"]


def test_a_node_that_answers_after_or_just_before_the_cancellation_is_not_reported(watched: Watched) -> None:
    for _ in range(10):
        watched.cancel_after(0.25)
        watched.silence.end()
    watched.cancel_after(2 * ATTEMPT_S, is_answered=True)
    watched.run_timers()
    assert watched.reports == []


def test_waits_add_up_without_timers_unless_they_overlap(watched: Watched) -> None:
    for _ in range(3):
        watched.cancel_after(0.25, calls=100)
    assert watched.reports == []
    watched.cancel_after(0.25)
    assert watched.reports == ["timeout"]


def test_a_call_that_is_cancelled_long_after_its_deadline_was_held_up_by_its_loop(watched: Watched) -> None:
    watched.cancel_after(1.1 * ATTEMPT_S)
    watched.run_timers()
    assert watched.reports == []


def test_a_timer_that_a_blocked_loop_has_delayed_reports_nothing(watched: Watched) -> None:
    watched.cancel_after(0.25)
    watched.now_s += ATTEMPT_S
    watched.run_timers()
    assert watched.reports == []


def test_a_sites_timeout_that_is_as_long_as_an_attempt_counts(watched: Watched) -> None:
    watched.cancel_after(ATTEMPT_S + 0.002)
    assert watched.reports == ["timeout"]
    assert [delay_s for delay_s, _ in watched.timers] == [pytest.approx(silence.GRACE_S)]


@contextlib.contextmanager
def engine_of(addresses: list[str], timeout_ms: int) -> Iterator[RemoteEngine]:
    engine = RemoteEngine(parse_location(f"keyspace://{','.join(addresses)}/0").endpoints, timeout_ms=timeout_ms)
    try:
        yield engine
    finally:
        engine.close()


async def impatiently(engine: RemoteEngine, call: tuple[Any, ...]) -> Any:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.1):
            return await engine.aexecute(*call)
    return None


@pytest.mark.slow
@pytest.mark.parametrize("call", [GET, SET], ids=["read", "write"])
@pytest.mark.parametrize("frozen", ["call", "connection", "connection of each loop"])
def test_calls_with_a_short_timeout_leave_a_frozen_leader(frozen: str, call: tuple[Any, ...]) -> None:
    old_leader = FakeNode("a", "silent")
    cluster = FakeCluster("a", a=old_leader, b="ok", c="->b")
    with contextlib.closing(cluster), engine_of(cluster.addresses, 2_000) as engine, asyncio.Runner() as runner:
        engine.execute("members")
        assert engine.cluster is not None
        engine.cluster.learn_at_s = float("inf")  # a new member list would also name the new leader
        old_leader._greets = frozen == "call"
        run = asyncio.run if frozen == "connection of each loop" else runner.run
        await_condition(lambda: run(impatiently(engine, call)))
        assert cluster["b"].calls


@pytest.mark.slow
@pytest.mark.parametrize("greets", [False, True])
def test_one_cancelled_call_is_enough_to_set_a_frozen_leader_aside(greets: bool) -> None:
    async def main() -> None:
        await impatiently(engine, GET)
        await until(lambda: topology.leader is None)

    cluster = FakeCluster("a", a="silent", b="ok", c="->b")
    with contextlib.closing(cluster), engine_of(cluster.addresses, 1_000) as engine:
        engine.execute("members")
        topology: Any = engine.cluster
        cluster["a"]._greets = greets
        asyncio.run(main())


@pytest.mark.slow
def test_cancelled_calls_open_the_breaker_of_a_single_node_until_it_sends_something() -> None:
    node = FakeNode("a", "silent", cluster=None)

    async def main() -> None:
        await engine.aexecute("members")
        breaker = engine._loops._breaker  # type: ignore[union-attr]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node, "_answer", lambda number, call: None)
            patch.setattr(node, "_greets", False)
            calls = [asyncio.create_task(engine.aexecute(*GET)) for _ in range(FAILURES_MAX)]
            await asyncio.sleep(0)
            for call in calls:
                call.cancel()
            await until(lambda: breaker.is_open)
        connection = engine._loops.current()  # type: ignore[union-attr]
        connection.call("members", (), float("inf"))  # its answer stands for the late ones of a node that thaws
        await until(lambda: not breaker.failures)

    with contextlib.closing(node), engine_of([node.address], 2_000) as engine:
        asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(("cluster", "blocked_s"), [(None, 1.0), (None, 1.2), ("c1", 0.7)])
def test_a_blocked_loop_accuses_no_healthy_node(
    monkeypatch: pytest.MonkeyPatch, cluster: str | None, is_connected: bool, blocked_s: float, loop: str
) -> None:
    async def main() -> None:
        if is_connected:
            await engine.aexecute(*DIRTY)
        visitors = [asyncio.create_task(impatiently(engine, DIRTY)) for _ in range(2 * FAILURES_MAX)]
        asyncio.get_running_loop().call_soon(time.sleep, blocked_s)  # the calls have begun then, but are not sent
        await asyncio.gather(*visitors)
        await engine.aexecute(*DIRTY)
        await asyncio.sleep(2 * silence.GRACE_S)  # the timers that could report are due before this one

    def report(self: Silence, is_sent_write: bool = False) -> None:
        reports.append(self)
        real_report(self)

    reports: list[Silence] = []
    real_report = Silence.report
    monkeypatch.setattr(Silence, "report", report)
    nodes = FakeCluster("a", a=FakeNode("a", cluster=cluster))
    with contextlib.closing(nodes), engine_of(nodes.addresses, 1_000) as engine:
        engine.execute(*DIRTY)
        with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
            runner.run(main())
    # A block that ends right at the deadline looks like one timeout.
    may_count_once = blocked_s == 1.0
    assert len(reports) <= may_count_once


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("script", ["ok", "ok silent"])
def test_a_caller_that_waits_through_a_blocked_loop_gets_its_answer_or_a_timeout(script: str, loop: str) -> None:
    async def main() -> None:
        await engine.aexecute(*DIRTY)
        call = asyncio.create_task(engine.aexecute(*DIRTY))
        asyncio.get_running_loop().call_soon(time.sleep, 1.2)
        await asyncio.wait([call], timeout=0.1)
        while not call.done():  # the loop stays late
            time.sleep(0.2)
            await asyncio.sleep(0)
        await call

    node = FakeNode("a", script, cluster=None)
    outcome = contextlib.nullcontext() if script == "ok" else pytest.raises(DeadlineExceeded)
    with contextlib.closing(node), engine_of([node.address], 1_000) as engine, outcome:
        with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
            runner.run(main())
