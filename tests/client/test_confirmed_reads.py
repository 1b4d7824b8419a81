"""How the blocking and the async driver confirm a safe read, against scripted connections."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from django_keyspace.client import cluster_calls, consistency
from django_keyspace.client.cluster_calls import BlockingCluster, LoopCluster
from django_keyspace.client.deduplication import Sessions
from django_keyspace.client.retries import Ask
from django_keyspace.client.retry_limits import NO_WAITING, Answer
from django_keyspace.client.topology import Cluster
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.frames import CLAIM_EXTRA, OK, NodeHello
from django_keyspace.protocol.link import Extra

VOTERS = ("a", "b", "c", "d", "e")
TERM = 7
MEMBERS = {"leader": "a", "nodes": [{"name": name, "address": f"{name}:1", "role": "voter"} for name in VOTERS]}


class BlockingNode:
    """Stands in for the connections to a node. The result of a read says how the node has answered it.

    Attributes:
        report: its reply as a witness, or None if it stays silent.
        successor: the leader that has replaced it. Only a round lets it notice that.
        can_claim: whether it answers provisionally when it is allowed to.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.report: Any = ("c1", TERM, name)
        self.successor: str | None = None
        self.can_claim = True
        self.is_connected = True
        self.reads = 0
        self.claims = 0

    def ask(self, ask: Ask, extra: Extra | None = None, check_connection: bool = True) -> Answer:
        if ask.name == "members":
            return 1, OK, MEMBERS
        self.reads += 1
        if extra is not None and self.can_claim:
            self.claims += 1
            extra.reply = ("c1", TERM, self.name, VOTERS)
            return 1, OK, (f"claim of {self.name}", 100, 0, self.name)
        if self.successor is not None:
            return 1, "not-leader", ("not me", f"{self.successor}:1")
        return 1, OK, (f"round of {self.name}", 100, 0, self.name)

    def calls_in_flight(self) -> int:
        return 0

    def connect_witness(self, failed: Any) -> None:
        self.is_connected = True

    def ask_term(self, now_s: float) -> Any:
        return SimpleNamespace(close=lambda: None) if self.is_connected else None

    def term_report(self, connection: Any, until_s: float) -> Any:
        return self.report


class LoopNode(BlockingNode):
    """The same for an event loop. It also stands in for the loop's connection, which has been open for long."""

    opened_s = float("-inf")
    is_late = False
    link = SimpleNamespace(knows=lambda extra: True)

    async def ask(self, ask: Ask, extra: Extra | None = None) -> Answer:
        return super().ask(ask, extra)

    def current(self) -> LoopNode | None:
        return self if self.is_connected else None

    def ask_term(self, until_s: float) -> asyncio.Future[Answer]:
        question = asyncio.get_running_loop().create_future()
        if self.report is not None:
            question.set_result((1, OK, self.report))
        return question


class Site:
    """A client that knows ``a`` as its leader. Its first choice of witnesses is ``b`` and ``c``."""

    def __init__(self, is_async: bool, now_s: float) -> None:
        self._is_async = is_async
        make_node = LoopNode if is_async else BlockingNode
        self.nodes = {name: make_node(name) for name in VOTERS}
        self.leader = self.nodes["a"]
        cluster = Cluster([Endpoint(name, 1) for name in VOTERS])
        for name in VOTERS:
            cluster.record_hello(
                Endpoint(name, 1), NodeHello(1, name, "c1", 16, 1000, 2000, extras=(CLAIM_EXTRA,)), now_s
            )
        cluster.record_members(MEMBERS, now_s)
        kind = LoopCluster if is_async else BlockingCluster
        self._driver = kind(cluster, lambda endpoint: self.nodes[endpoint.host], Sessions(), 600_000, None, NO_WAITING)

    def get(self) -> Any:
        with consistency.session():
            result = self._driver.execute("get", (0, b"k"))
            return asyncio.run(result) if self._is_async else result


@pytest.fixture(params=["blocking", "async"])
def site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Site:
    now_s = cluster_calls.steady_s()
    monkeypatch.setattr(cluster_calls, "steady_s", lambda: now_s)  # the choice of witnesses depends on their speed
    return Site(request.param == "async", now_s)


def test_a_confirmed_answer_takes_one_request_to_the_leader(site: Site) -> None:
    assert site.get() == "claim of a"
    assert site.leader.reads == 1


@pytest.mark.parametrize("witness", ["b", "c"])
@pytest.mark.parametrize("fault", ["silent", "later term", "other cluster", "no voter"])
def test_an_unconfirmed_answer_is_read_again_without_a_claim(site: Site, witness: str, fault: str) -> None:
    assert site.get() == "claim of a", "the reports for this read must not count for the next"
    site.nodes[witness].report = {
        "silent": None,
        "later term": ("c1", TERM + 1, witness),
        "other cluster": ("c2", TERM, witness),
        "no voter": ("c1", TERM, "learner"),
    }[fault]
    assert site.get() == "round of a"
    assert site.leader.claims == 2
    assert site.get() == "claim of a", "another follower takes the witness's place"


@pytest.mark.parametrize("twin", ["a", "b"])
def test_a_node_with_two_addresses_counts_once(site: Site, twin: str) -> None:
    site.nodes["c"].report = site.nodes[twin].report
    assert site.get() == "round of a"


def test_a_replaced_leaders_answer_is_dropped_for_that_of_its_successor(site: Site) -> None:
    site.leader.successor = "c"
    site.nodes["c"].report = None
    assert site.get() == "round of c"
    assert site.leader.claims == 1


def test_an_answer_without_a_claim_needs_no_witness(site: Site) -> None:
    site.leader.can_claim = False
    site.nodes["b"].report = None
    assert site.get() == "round of a"
    assert site.leader.reads == 1


def test_no_claim_is_requested_until_all_witnesses_are_connected(site: Site) -> None:
    site.nodes["c"].is_connected = False
    assert site.get() == "round of a"
    assert site.leader.claims == 0
    assert site.get() == "claim of a"
