"""Faults of the fake etcd, and that one seed decides them."""

from collections.abc import Callable
from random import Random
from typing import Any

from django_keyspace.node.etcd.interfaces import (
    Compare,
    Done,
    EtcdCompacted,
    EtcdError,
    EtcdLeaseLost,
    EtcdUnknown,
    Events,
    Put,
    Read,
)
from tests.node.etcd.fake import FakeClient, FakeEtcd
from tests.sim.clock import SimClock
from tests.sim.process import SimScheduler
from tests.sim.world import Life, World


class Simulation:
    """A fake etcd in virtual time, with one client."""

    def __init__(self, seed: int = 1) -> None:
        self.world = World(seed)
        clock = SimClock(Random(seed), lambda: self.world.now_us)
        self.life = Life("client", lambda: None)
        self.scheduler = SimScheduler(self.world, self.life, clock, lambda thread: 0)
        outside = SimScheduler(self.world, Life("etcd", lambda: None), clock, lambda thread: 0)
        self.etcd = FakeEtcd(outside, Random(seed))
        self.client = self.connect()

    def connect(self) -> FakeClient:
        return self.etcd.connect(self.scheduler)

    def until(self, holds: Callable[[], object], most_s: int = 60) -> None:
        """Let time pass until something holds."""
        end_us = self.world.now_us + most_s * 1_000_000
        while not holds():
            assert self.world.now_us < end_us, "it does not happen"
            self.world.run_until(self.world.now_us + 1_000)

    def ask(self, method: Callable[..., None], *arguments: Any) -> Any:
        answers: list[Any] = []
        method(*arguments, answers.append)
        self.until(lambda: answers)
        return answers[0]

    def put(self, key: bytes, value: bytes = b"v") -> Done | EtcdError:
        answer: Done | EtcdError = self.ask(self.client.transact, [], [Put(key, value)], [])
        return answer

    def read(self, key: bytes) -> bytes | None:
        found = self.ask(self.client.transact, [], [Read(key)], []).found[0]
        return found[0].value if found else None


def test_request_with_unknown_outcome_may_or_may_not_be_applied() -> None:
    simulation = Simulation()
    simulation.etcd.faults.lost_request = 1.0
    assert isinstance(simulation.put(b"k"), EtcdUnknown)
    simulation.etcd.faults.lost_request, simulation.etcd.faults.lost_answer = 0.0, 1.0
    was_late = set()
    for number in range(20):
        key = b"%d" % number
        assert isinstance(simulation.put(key), EtcdUnknown)
        simulation.etcd.faults.lost_answer = 0.0
        was_late.add(simulation.read(key) is None)
        simulation.until(lambda key=key: simulation.read(key) == b"v")
        simulation.etcd.faults.lost_answer = 1.0
    assert was_late == {True, False}
    simulation.etcd.faults.lost_answer = 0.0
    assert simulation.read(b"k") is None


def test_lost_lease_and_unresponsive_etcd() -> None:
    simulation = Simulation()
    client, etcd = simulation.client, simulation.etcd
    lease, other = simulation.ask(client.grant, 3), simulation.ask(client.grant, 3)
    etcd.lose_lease(lease)
    assert isinstance(simulation.ask(client.keep_alive, lease), EtcdLeaseLost)
    etcd.silence()
    assert isinstance(simulation.ask(client.keep_alive, other), EtcdUnknown)
    simulation.world.run_until(simulation.world.now_us + 60_000_000)
    etcd.speak()
    assert simulation.ask(client.keep_alive, other) == 3, "without a quorum no lease ends"
    simulation.world.run_until(simulation.world.now_us + 4_000_000)
    assert isinstance(simulation.ask(client.keep_alive, other), EtcdLeaseLost)


def test_delayed_watch_misses_only_compacted_events() -> None:
    simulation = Simulation()
    simulation.etcd.faults.late_watch = 1.0
    heard: list[Events | EtcdError] = []
    simulation.client.watch(b"a", b"z", 1, heard.append)
    for number in range(30):
        simulation.put(b"k%02d" % number)
    simulation.until(lambda: sum(len(news.changed) for news in heard) == 30)
    assert [one.key for news in heard for one in news.changed] == [b"k%02d" % number for number in range(30)]
    while isinstance(heard[-1], Events):
        simulation.put(b"l")
        simulation.put(b"l")
        simulation.etcd.compact()
    assert isinstance(heard[-1], EtcdCompacted)
    assert simulation.etcd.watches == []


def test_same_seed_gives_the_same_run() -> None:
    def run(seed: int) -> list[object]:
        simulation = Simulation(seed)
        faults = simulation.etcd.faults
        faults.lost_request = faults.lost_answer = faults.late_watch = 0.2
        seen: list[object] = []
        simulation.client.watch(b"", b"\xff", 1, lambda news: seen.append((simulation.world.now_us, repr(news))))
        for number in range(100):
            answer = simulation.ask(
                simulation.client.transact,
                [Compare(b"%d" % (number % 7), create_revision=0)],
                [Put(b"%d" % number, b"")],
                [],
            )
            seen.append((simulation.world.now_us, repr(answer)))
        return [*seen, simulation.etcd.counts]

    assert run(1) == run(1)
    assert run(1) != run(2)


def test_dead_process_gets_no_callbacks() -> None:
    simulation = Simulation()
    heard: list[object] = []
    simulation.client.watch(b"a", b"z", 0, heard.append)
    simulation.client.transact([], [Put(b"k", b"v")], [], heard.append)
    simulation.life.dead = True
    simulation.client.close()
    simulation.world.run_until(10_000_000)
    assert heard == [] and simulation.etcd.watches == []
    assert simulation.etcd.model.transact([], [Read(b"k")], []).found[0][0].value == b"v", "it was under way"
