"""Forming and joining a cluster: choosing its id, crashes, refused nodes and later joins."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import (
    ChangeRefused,
    ConfigurationError,
    ForeignStore,
    KeyspaceError,
    NoConnection,
    NodeRemoved,
    NotLeader,
    PeerRefused,
)
from django_keyspace.node.cluster import bootstrap
from django_keyspace.node.cluster.bootstrap import Applicant, Bootstrap, NotYet, State, decide, join
from django_keyspace.node.cluster.handshake import ASK, LINK, PeerHello
from django_keyspace.node.cluster.join_requests import JoinHandler
from django_keyspace.node.cluster.node import is_clustered, rejoin_command
from django_keyspace.node.cluster.peers import Credentials
from django_keyspace.node.raft import ADD, REMOVE, Change, Membership, make_membership
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.node.state.identity import Identity, addresses_of, member_info, name_of
from tests.node.cluster.helpers import Node
from tests.support.waiting import until

NAMES = ("n1", "n2", "n3")
ADDRESSES = {"n1": "10.0.0.1:7080", "n2": "10.0.0.2:7080", "n3": "10.0.0.3:7080"}
IDS = {"n1": "n1.aaaaaaaa", "n2": "n2.bbbbbbbb", "n3": "n3.cccccccc"}
FIRST = make_membership(IDS.values(), info={node: member_info(name, ADDRESSES[name]) for name, node in IDS.items()})


def seeker(name: str = "n1", node: str = "") -> Applicant:
    node = node or IDS[name]
    hello = PeerHello(node, None, ASK, ADDRESSES[name], 5, (16, 1000))
    identity = Identity(name, node.rpartition(".")[2])
    return Applicant(identity, hello, Credentials(), lambda members: f"start it with --join {','.join(members)}")


def empty(name: str, **options: Any) -> State:
    return State(**({"node": IDS[name], "address": ADDRESSES[name], "names": NAMES} | options))


def member(name: str, **options: Any) -> State:
    return empty(name, **({"cluster": "c1", "first": FIRST, "now": FIRST, "names": ()} | options))


AWAY = NoConnection("Connection refused.")


def decided(by: str, node: str = "", **answers: Any) -> Identity:
    return decide(seeker(by, node), NAMES, answers, lambda: "c0ffee")


# --- Bootstrap, as a decision


def test_lowest_name_generates_the_cluster_id_when_all_peers_are_empty() -> None:
    identity = decided("n1", n2=empty("n2"), n3=empty("n3"))
    assert (identity.cluster, identity.members, identity.initialised) == ("c0ffee", FIRST, False)
    assert addresses_of(identity.members) == {IDS[name]: ADDRESSES[name] for name in NAMES}


@pytest.mark.parametrize(
    ("by", "answers", "words"),
    [
        ("n1", {"n2": AWAY, "n3": empty("n3")}, "Waiting to reach n2"),
        ("n1", {"n2": AWAY, "n3": AWAY}, "n2 .*n3"),
        ("n2", {"n1": empty("n1"), "n3": empty("n3")}, "node n1 to create the cluster"),
        ("n1", {"n2": empty("n2", names=("n1", "n2")), "n3": empty("n3")}, "was started with the members n1, n2,"),
        ("n1", {"n2": empty("n2", node="n5.bbbbbbbb"), "n3": empty("n3")}, "given for node n2 belongs to node n5"),
        # Nodes that know a cluster but not its founding members: later joiners, even under a founder's name.
        ("n3", {"n1": member("n1", first=Membership()), "n2": AWAY}, "knows the initial members"),
        ("n3", {"n1": member("n1", first=Membership(), now=Membership()), "n2": AWAY}, "knows the initial members"),
    ],
)
def test_bootstrap_waits_for_all_peers_and_says_why(by: str, answers: dict[str, Any], words: str) -> None:
    with pytest.raises(NotYet, match=words):
        decided(by, **answers)


@pytest.mark.parametrize(
    "answers",
    [
        {"n1": member("n1"), "n2": empty("n2")},
        {"n1": member("n1"), "n2": AWAY},
        {"n1": empty("n1"), "n2": member("n2")},
        {"n1": member("n1", first=Membership()), "n2": member("n2")},
    ],
)
def test_listed_node_adopts_the_existing_cluster_identity(answers: dict[str, Any]) -> None:
    identity = decided("n3", **answers)
    assert (identity.cluster, identity.members) == ("c1", FIRST)


def test_lowest_name_prefers_an_existing_identity_to_a_new_one() -> None:
    """Even the node that would generate the id adopts another node's identity."""
    assert decided("n1", n2=member("n2"), n3=AWAY).cluster == "c1"


@pytest.mark.parametrize("asked", [{"n1": member("n1"), "n2": AWAY}, {"n1": empty("n1"), "n2": member("n2")}])
def test_a_wiped_node_is_told_how_to_join(asked: dict[str, Any]) -> None:
    with pytest.raises(PeerRefused, match=r"(?s)must not vote.*--join 10\.0\.0") as refusal:
        decided("n3", "n3.ffffffff", **asked)
    assert "Nothing was changed" in str(refusal.value)


def test_unlisted_node_is_told_how_to_join() -> None:
    stranger = Applicant(Identity("n4", "dddddddd"), seeker().hello, Credentials(), seeker().rejoin)
    with pytest.raises(PeerRefused, match="there is no node n4 among its members"):
        decide(stranger, ("n1", "n4"), {"n1": member("n1")}, lambda: "x")


def test_peers_from_two_clusters_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="different clusters: c1, c2"):
        decided("n3", n1=member("n1"), n2=member("n2", cluster="c2"))


# --- Bootstrap, over sockets


class Founder:
    """A node that bootstraps a cluster, and may crash."""

    def __init__(self, name: str) -> None:
        self.written: list[Identity] = []
        self.store: Callable[[Identity], None] = self.written.append
        self.node = Node(name, None, node=f"{name}.{name * 4}", answer=self._answer, purpose=ASK)
        self.identity = Identity(name, name * 4)

    def _answer(self, peer: PeerHello, frame: tuple[Any, ...], take: Any) -> None:
        if self.written:  # it has its cluster, and tells others
            identity = self.written[-1]
            found = State(self.node.node, self.node.address, identity.cluster, identity.members, identity.members)
            take(found.fields())
        else:
            self.founding.answer(peer, frame, take)

    async def found(self, others: list[Founder]) -> Identity:
        addresses = {other.identity.node: other.node.address for other in others if other is not self}
        found = Applicant(self.identity, self.node.hello, self.node.credentials, lambda members: "rejoin")
        self.founding = Bootstrap(found, addresses, self.store)
        if not hasattr(self.node, "server"):
            await self.node.listen()
        return await self.founding.run()


@pytest.fixture
async def founders(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(bootstrap, "ASK_AGAIN_S", 0.02)
    found = [Founder(name) for name in NAMES]
    yield found
    for founder in found:
        if hasattr(founder.node, "server"):
            founder.node.server.close()
        await founder.node.peers.stop()
        founder.node.socket.close()


async def all_of(*works: Any) -> list[Any]:
    async with asyncio.timeout(30):
        return await asyncio.gather(*works)


async def test_three_nodes_form_one_cluster(founders: list[Founder]) -> None:
    identities = await all_of(*(founder.found(founders) for founder in founders))
    assert len({identity.cluster for identity in identities}) == 1
    assert len({identity.members for identity in identities}) == 1
    assert [list(map(name_of, identity.members.voters)) for identity in identities] == [list(NAMES)] * 3
    assert [founder.written for founder in founders] == [[identity] for identity in identities]


async def test_two_of_three_nodes_never_form_a_cluster(founders: list[Founder]) -> None:
    first, second, third = founders
    works = [asyncio.ensure_future(founder.found(founders)) for founder in (first, second)]
    asked = 0

    def count(peer: PeerHello, frame: Any, take: Any) -> None:
        nonlocal asked
        asked += 1
        second.founding.answer(peer, frame, take)

    await until(lambda: hasattr(second, "founding"))
    second.node.peers._answer = count
    await until(lambda: asked > 10)
    assert not first.written
    assert not second.written
    # Now the third comes.
    await all_of(*works, third.found(founders))
    assert len({founder.written[0].cluster for founder in founders}) == 1


class Crash(Exception):
    pass


def crash(identity: Identity) -> None:
    raise Crash


async def test_crash_before_saving_the_identity_leaves_no_cluster(founders: list[Founder]) -> None:
    first, *others = founders
    first.store = crash
    works = [asyncio.ensure_future(founder.found(founders)) for founder in others]
    with pytest.raises(Crash):
        await first.found(founders)
    assert not any(founder.written for founder in founders)
    # It restarts with the same folder and generates another id; no node has seen the first one.
    first.store = first.written.append
    await all_of(*works, first.found(founders))
    assert len({founder.written[0].cluster for founder in founders}) == 1


async def test_identity_saved_before_a_crash_is_learned_from_any_peer(founders: list[Founder]) -> None:
    """The second node has adopted the identity and the first is gone. The third needs only one reply."""
    first, second, third = founders
    works = [asyncio.ensure_future(founder.found(founders)) for founder in (first, second)]
    third.store = crash
    with pytest.raises(Crash):
        await third.found(founders)
    await all_of(*works)
    first.node.server.close()
    await first.node.peers.stop()
    third.store = third.written.append
    async with asyncio.timeout(30):
        identity = await third.found(founders)
    assert identity.cluster == second.written[0].cluster


async def test_even_number_of_voters_logs_a_warning(founders: list[Founder], caplog: pytest.LogCaptureFixture) -> None:
    await all_of(*(founder.found(founders[:2]) for founder in founders[:2]))
    assert "2 voters and tolerates the loss of 0, no more than a cluster of 1" in caplog.text


# --- Joining


class FakeMembers:
    """A leader's members, or a follower's that knows the leader."""

    def __init__(self, membership: Membership, leader: str | None = None) -> None:
        self.now = membership
        self.committed: Membership | None = None  # while the latest change is not committed
        self.leader = leader
        self.refusals: list[KeyspaceError] = []
        self.changes: list[Change] = []

    def membership(self) -> Membership:
        return self.now

    def committed_membership(self) -> Membership:
        return self.committed or self.now

    def require_leader(self) -> None:
        if self.leader is not None:
            raise NotLeader("Another node leads.", "n1.x", self.leader)

    def change(self, change: Change, done: Any) -> None:
        if self.refusals:
            done(self.refusals.pop())
            return
        self.changes.append(change)
        self.now = self.now.after(change)
        done(None)


async def receiving(members: FakeMembers, name: str = "a") -> Node:
    """A member of the cluster that takes others in."""
    node = Node(name)
    identity = Identity(name, node.node.rpartition(".")[2], "c0ffee", FIRST, True)
    reception = JoinHandler(identity, node.address, members, node.peers)
    node.peers._answer = reception.answer
    await node.listen()
    return node


def joiner(name: str = "n9", incarnation: str = "99999999") -> tuple[Applicant, list[Identity]]:
    hello = PeerHello(f"{name}.{incarnation}", None, ASK, "10.0.0.9:7080", 5, (16, 1000))
    return Applicant(Identity(name, incarnation), hello, Credentials(), lambda members: "rejoin"), []


async def joined(members: FakeMembers, *nodes: Node, **options: Any) -> Identity:
    found, written = joiner(**options)
    try:
        async with asyncio.timeout(30):
            identity = await join(found, [node.address for node in nodes], written.append)
    finally:
        for node in nodes:
            node.server.close()
            await node.peers.stop()
    assert written == [identity]
    return identity


async def test_a_node_joins_as_a_learner_and_begins_without_members() -> None:
    members = FakeMembers(make_membership(["a.00000001"]))
    identity = await joined(members, await receiving(members))
    assert (identity.cluster, identity.members) == ("c0ffee", Membership())
    assert members.changes == [Change(ADD, "n9.99999999", member_info("n9", "10.0.0.9:7080"))]


async def test_join_follows_the_leader_hint_and_can_be_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bootstrap, "JOIN_AGAIN_S", 0.02)
    members = FakeMembers(make_membership(["a.00000001"]))
    leader = await receiving(members)
    follower = await receiving(FakeMembers(members.now, leader=leader.address), "b")
    # One change at a time: the leader refuses at first.
    members.refusals.append(ChangeRefused("Another change is under way."))
    found, written = joiner()
    async with asyncio.timeout(30):
        await join(found, ["127.0.0.1:1", follower.address], written.append)
        # The answer was lost: it is a member, and asks once more.
        await join(found, [leader.address], written.append)
    assert len(members.changes) == 1
    assert written[0] == written[1]
    for node in (leader, follower):
        node.server.close()
        await node.peers.stop()


@pytest.mark.parametrize("kind", [ADD, REMOVE])
async def test_join_is_neither_confirmed_nor_refused_by_an_uncommitted_entry(kind: str) -> None:
    applicant, _ = joiner()
    hello = applicant.hello
    members = FakeMembers(make_membership(["a.00000001"], learners=[hello.node] if kind == REMOVE else []))
    members.committed = members.now
    members.now = members.now.after(Change(kind, hello.node, member_info("n9", hello.address)))
    members.refusals.append(ChangeRefused("Another change is under way."))
    node = await receiving(members)
    with pytest.raises(ChangeRefused):  # which a joining node retries
        await bootstrap.ask(applicant, node.address, (bootstrap.JOIN,))
    state = State.from_fields(await bootstrap.ask(applicant, node.address, (bootstrap.STATE,)))
    assert not state.now.retired
    node.server.close()
    await node.peers.stop()


async def test_wiped_member_replaces_its_old_incarnation() -> None:
    members = FakeMembers(make_membership(["a.00000001", "n9.00000000"]))
    await joined(members, await receiving(members))
    assert [change[:2] for change in members.changes] == [(REMOVE, "n9.00000000"), (ADD, "n9.99999999")]


async def test_running_member_cannot_be_replaced() -> None:
    members = FakeMembers(make_membership(["a.00000001"]))
    node = await receiving(members)
    with pytest.raises(PeerRefused, match="and it is running"):
        await joined(members, node, name="a")
    assert not members.changes


async def test_join_waits_until_the_replaced_member_is_down(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(bootstrap, "JOIN_AGAIN_S", 0.01)
    members = FakeMembers(make_membership(["a.00000001", "n9.00000000"]))
    node = await receiving(members)
    monkeypatch.setattr(node.peers, "connected", lambda: [] if "and it is running" in caplog.text else ["n9.00000000"])
    await joined(members, node)
    assert [change.kind for change in members.changes] == [REMOVE, ADD]


async def test_removed_id_cannot_rejoin() -> None:
    members = FakeMembers(make_membership(["a.00000001"], retired=["n9.99999999"]))
    with pytest.raises(NodeRemoved, match="never used again"):
        await joined(members, await receiving(members))


async def test_learner_must_have_the_same_store_options() -> None:
    members = FakeMembers(make_membership(["a.00000001"]))
    node = await receiving(members)
    node.peers._hello = PeerHello(node.node, "c0ffee", LINK, node.address, 5, (32, 1000))
    with pytest.raises(PeerRefused, match="must be equal on all nodes"):
        await joined(members, node)


# --- The data folder


def test_folder_persists_the_node_identity(tmp_path: Path) -> None:
    folder = DataFolder(str(tmp_path), "n1")
    assert folder.identity == Identity("n1")
    identity = folder.identity.with_incarnation()
    assert len(identity.incarnation) == 8
    assert identity.with_incarnation() is identity
    for step in (identity, identity.in_cluster("c1", FIRST), identity.in_cluster("c1", FIRST).begun()):
        folder.become(step)
        folder.release()
        folder = DataFolder(str(tmp_path), "n1")
        assert folder.identity == step
    assert folder.identity.bootstrap is None
    folder.release()
    assert identity.in_cluster("c1", FIRST).bootstrap.membership == FIRST  # type: ignore[union-attr]


def test_two_incarnations_are_never_the_same() -> None:
    assert len({Identity("n1").with_incarnation().member_id for _ in range(100)}) == 100


@pytest.mark.parametrize("left", ["journal", "snapshots"])
def test_raft_state_without_an_identity_file_is_refused(tmp_path: Path, left: str) -> None:
    (tmp_path / left).mkdir()
    with pytest.raises(ForeignStore, match=f"has {left} but no node.json.*--join"):
        DataFolder(str(tmp_path), "n1")
    assert not (tmp_path / "node.json").exists()


@pytest.mark.parametrize(
    "change",
    [{"incarnation": 5}, {"members": []}, {"members": 5}, {"initialised": "yes"}, {"cluster": None}],
)
def test_a_damaged_identity_is_not_used(tmp_path: Path, change: dict[str, Any]) -> None:
    folder = DataFolder(str(tmp_path), "n1")
    folder.become(folder.identity.with_incarnation().in_cluster("c1", FIRST))
    folder.release()
    file = tmp_path / "node.json"
    text = json.dumps(json.loads(file.read_text()) | change)
    file.write_text(text)
    with pytest.raises(ForeignStore, match="damaged"):
        DataFolder(str(tmp_path), "n1")
    assert file.read_text() == text


def test_standalone_folder_stays_standalone(tmp_path: Path) -> None:
    folder = DataFolder(str(tmp_path), "n1")
    alone = NodeConfig("n1", "127.0.0.1", 7080, str(tmp_path))
    founding = NodeConfig("n1", "127.0.0.1", 7080, str(tmp_path), peers=(("n2", "127.0.0.1:7081"),))
    assert not is_clustered(alone, folder)
    assert is_clustered(founding, folder)
    (tmp_path / "store").mkdir()
    with pytest.raises(ConfigurationError, match="standalone node"):
        is_clustered(founding, folder)
    assert not is_clustered(alone, folder)
    folder.become(folder.identity.with_incarnation().in_cluster("c1", FIRST))
    assert is_clustered(alone, folder)
    folder.release()


def test_the_command_to_join_again_can_be_copied() -> None:
    config = NodeConfig("n1", "127.0.0.1", 7080, "/a folder", advertise="10.0.0.1:7080")
    assert rejoin_command(config, ["10.0.0.2:7080", "10.0.0.3:7080"]) == (
        "python -m django_keyspace.node --id n1 --listen 127.0.0.1:7080 --data '/a folder' --advertise 10.0.0.1:7080 "
        "--join 10.0.0.2:7080,10.0.0.3:7080"
    )
