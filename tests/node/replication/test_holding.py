"""Light entries: when voters hold them, what restarts and power cuts do to them, and when the cache is emptied."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import DiskFailed, NoSpace, Overloaded
from django_keyspace.node.raft import (
    ADD,
    NOOP,
    REMOVE,
    AppendRequest,
    BadMessage,
    Change,
    Entry,
    UnsureVote,
    VoteRequest,
    VoteResponse,
    Way,
)
from django_keyspace.node.raft.messages import code_of
from django_keyspace.node.replication.holding import IDLE_MS
from django_keyspace.node.replication.offer_pace import PAUSE_MS
from django_keyspace.node.replication.peer_messages import EARLY_FRAMES, END, HELD, OFFER, RAFT, READINESS, SIGN
from django_keyspace.node.state.entries import ENTRY_VERSION, ENTRY_VERSION_BASE, is_forget, pack_calls
from django_keyspace.node.state.identity import Identity, read_identity, write_identity
from django_keyspace.node.state.mark import MARK_FILE, TAIL_FILE
from tests.node.replicas import CLUSTER, ELECTION_MS, MS, TICK_MS, Cluster, Node, entries_of, put, with_settings
from tests.sim.disk import Faults

WINDOW = 8
ROUND_TRIP_MS = 3
STALLED_US = 10_000 * MS


class EarlyCluster(Cluster):
    """A cluster whose tests offer entries themselves.

    Attributes:
        held: the indexes that leaders have reported as held by all voters.
    """

    def __init__(self, folder: Path, count: int = 3) -> None:
        super().__init__(folder, count, answers_early=True, entries_before_marks=0, raft_light_entries_max=WINDOW)
        self.held: list[int] = []
        self.versions = {node.id: ENTRY_VERSION for node in self}
        for node in self:
            write_identity(node.disk, Identity(*node.id.split("."), CLUSTER, initialised=True))

    def begin(self) -> Node:
        """Start the nodes. Returns the leader."""
        for node in self:
            self.restart(node)
        self.run(3 * ELECTION_MS)
        return self.leader()

    def restart(self, *nodes: Node) -> None:
        for node in nodes:
            node.write_us = MS
            node.start(self.membership)
            node.entry_versions = self.versions
            node.runtime.offers.on_held = self.held.append

    def get_ready(self) -> Node:
        """Wait until the leader may offer, and a tick has just passed. Returns the leader."""
        leader = self.leader()
        self.until(lambda: leader.runtime.offers.way() is Way.OFFER)
        ticks = leader.runtime.raft._state.ticks
        while leader.runtime.raft._state.ticks == ticks:
            self.run(1)
        self.run(2 * ROUND_TRIP_MS)
        return leader

    def offer(self, leader: Node, payload: bytes, key: bytes = b"k") -> Entry:
        assert leader.runtime.offers.way() is Way.OFFER
        data = pack_calls(leader.runtime.log_time_ms(), [put(key, payload, kept=False)], ENTRY_VERSION_BASE)
        return leader.runtime.offers.offer(data)

    def answer(self, leader: Node, payload: bytes) -> Entry:
        """Offer an entry, and wait until all voters hold it."""
        entry = self.offer(leader, payload)
        self.run(ROUND_TRIP_MS)
        assert self.held[-1:] == [entry.index]
        return entry

    def burst(self) -> tuple[Node, Entry]:
        """Commit an old value and a durable record, and answer a new value. Returns the leader and the last entry."""
        self.leader().write(put(b"k", b"old", kept=False), put(b"durable"))
        leader = self.get_ready()
        return leader, self.answer(leader, b"new")

    def cut_power(self, *nodes: Node) -> None:
        for node in nodes:
            node.end(power_cut=True)

    def lose_offers_to(self, node: Node) -> None:
        self.drops = lambda sender, to, frame: frame[0] == OFFER and to == node.name

    def just_elected(self) -> Node:
        """Wait for a leader, and return it before any disk has its first entry."""
        while not any(node.leads for node in self):
            self.run(0.25)
        return next(node for node in self if node.leads)


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., EarlyCluster]]:
    clusters: list[EarlyCluster] = []

    def make(count: int = 3) -> EarlyCluster:
        clusters.append(EarlyCluster(tmp_path, count))
        return clusters[-1]

    yield make
    for cluster in clusters:
        cluster.close()


@pytest.fixture
def early(make: Callable[..., EarlyCluster]) -> EarlyCluster:
    cluster = make()
    cluster.begin()
    return cluster


def keeps_asking(cluster: EarlyCluster, leader: Node, duration_ms: int) -> set[Way]:
    """Return the ways that a leader names for a stream of cache writes."""
    ways = set()
    for _ in range(duration_ms // 20):
        ways.add(leader.runtime.offers.way())
        cluster.run(20)
    return ways


def may_be_marked(node: Node) -> bool:
    identity = read_identity(node.disk)
    assert identity is not None
    return identity.may_be_marked


# --- Getting ready ----------------------------------------------------------------------------------------------------


def test_rule_68_a_member_is_marked_from_the_first_cache_write_until_it_is_idle(early: EarlyCluster) -> None:
    assert not any(node.disk.has(MARK_FILE) for node in early)
    early.burst()
    early.run(IDLE_MS - 2 * TICK_MS)
    assert all(node.disk.has(MARK_FILE) for node in early)
    early.run(4 * TICK_MS)
    assert not any(node.disk.has(MARK_FILE) or node.disk.has(TAIL_FILE) for node in early)
    early.cut_power(*early)
    early.restart(*early)
    assert early.leader().get(b"k") == b"new"


def test_rule_68_the_mark_stays_until_the_journal_has_the_tail(early: EarlyCluster) -> None:
    leader, _ = early.burst()
    follower, other = early.followers()
    # The follower keeps hearing heartbeats, but never the flush.
    early.drops = lambda sender, to, frame: to == follower.name and frame[:2] == (RAFT, code_of(AppendRequest))
    early.until(lambda: not follower.disk.has(MARK_FILE))
    assert entries_of(follower)[-1] == entries_of(leader)[-1] == entries_of(other)[-1]


@pytest.mark.parametrize(
    ("trouble", "obstacle"),
    [
        ("commit", "runs with --durability commit"),
        ("old", "older release"),
        ("down", "unreachable"),
        ("full", "short of disk space"),
        ("no boot id", "boot id"),
    ],
)
def test_rule_70_one_voter_that_is_not_ready_stops_all_offers(early: EarlyCluster, trouble: str, obstacle: str) -> None:
    leader = early.leader()
    follower, other = early.followers()
    assert leader.runtime.offers.obstacle() is None
    if trouble == "commit":
        follower.end()
        with_settings(follower, answers_early=False)
        early.restart(follower)
    elif trouble == "old":
        early.versions[follower.id] = ENTRY_VERSION_BASE
    elif trouble == "down":
        follower.end()
    elif trouble == "full":
        follower.disk.crowd(early.segment_bytes + 1_000)
    else:
        follower.runtime.parts.mark.boot_id = ""
    early.run(ELECTION_MS)
    assert keeps_asking(early, leader, IDLE_MS + ELECTION_MS) == {Way.COMMIT}
    assert f"Node {follower.name} " in leader.runtime.offers.obstacle()
    assert obstacle in leader.runtime.offers.obstacle()
    assert not any(node.disk.has(MARK_FILE) for node in (leader, follower, other))


def test_rule_70_a_learner_of_an_older_release_stops_all_offers(early: EarlyCluster) -> None:
    leader = early.get_ready()
    learner = early.add("n4")
    learner.start()
    early.change(Change(ADD, learner.id))
    assert keeps_asking(early, leader, ELECTION_MS) == {Way.COMMIT}
    assert not any(frame[0] in EARLY_FRAMES for to, frame in leader.sent if to == learner.id)
    early.versions[learner.id] = ENTRY_VERSION
    entry = early.answer(early.get_ready(), b"new")
    early.until(lambda: learner.machine.applied_index == entry.index)


def test_the_previous_release_may_open_a_folder_only_after_a_clean_stop(early: EarlyCluster) -> None:
    leader, entry = early.burst()
    stopped, killed = early.followers()
    stopped.shut_down()
    killed.end()
    assert (may_be_marked(stopped), may_be_marked(killed), may_be_marked(leader)) == (False, True, True)
    assert not stopped.disk.has(MARK_FILE) and not stopped.disk.has(TAIL_FILE)
    assert stopped.runtime.parts.journal.last_index() == entry.index


# --- Holding ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_rule_74_the_entries_of_a_tick_share_one_sync(make: Callable[..., EarlyCluster], count: int) -> None:
    cluster = make(count)
    cluster.begin()
    leader = cluster.get_ready()
    syncs = [node.runtime.parts.journal.syncs for node in cluster]
    for number in range(WINDOW - 1):
        entry = cluster.answer(leader, b"%d" % number)
    assert [node.runtime.parts.journal.syncs for node in cluster] == syncs
    cluster.run(TICK_MS)
    assert [node.runtime.parts.journal.syncs - 1 for node in cluster] == syncs
    assert [node.machine.applied_index for node in cluster] == [entry.index] * count


def test_rule_66_nothing_is_offered_behind_an_unapplied_ordinary_entry(early: EarlyCluster) -> None:
    leader = early.get_ready()
    light = early.answer(leader, b"light")
    results = leader.propose(put(b"durable"))
    early.run(1)
    assert leader.runtime.offers.way() is Way.WAIT
    early.run(2 * ROUND_TRIP_MS)
    assert results == [True] and leader.machine.applied_index == light.index + 1
    assert leader.runtime.offers.way() is Way.OFFER


def test_rule_71_a_voter_holds_nothing_before_it_has_synced_an_entry_of_the_term(early: EarlyCluster) -> None:
    early.get_ready()
    successor, slow = early.followers()
    slow.write_us = STALLED_US
    early.elect(successor)
    early.until(lambda: slow.runtime.raft.last_index == successor.runtime.raft.last_index)
    slow.runtime.receive(successor.id, [(OFFER, successor.runtime.term, slow.runtime.raft.last_index + 1, b"\x05")])
    assert not any(frame[0] == HELD for _, frame in slow.sent)


def test_rule_71_the_tail_gets_the_earlier_entries_that_the_journal_lacks(early: EarlyCluster) -> None:
    leader = early.get_ready()
    slow, _ = early.followers()
    slow.write_us = STALLED_US
    leader.write(put(b"durable"))
    entry = early.answer(leader, b"new")
    slow.end()
    early.cut(slow.name)
    early.restart(slow)
    assert entries_of(slow)[-1] == entry


def test_rule_72_a_full_tail_is_not_overwritten(early: EarlyCluster) -> None:
    leader = early.get_ready()
    slow, _ = early.followers()
    slow.write_us = STALLED_US
    for _ in range(40):
        if leader.runtime.offers.way() is Way.OFFER:
            early.offer(leader, bytes(900))
        early.run(ROUND_TRIP_MS)
    assert len(early.held) > 10
    slow.end()
    early.cut(slow.name)
    early.restart(slow)
    assert entries_of(slow)[-1].index == early.held[-1] < leader.runtime.raft.last_index


def test_rule_72_the_halves_of_the_tail_are_used_in_turn(early: EarlyCluster) -> None:
    leader = early.get_ready()
    for number in range(60):
        early.until(lambda: leader.runtime.offers.way() is Way.OFFER)
        early.answer(leader, b"%900d" % number)
    early.close()
    early.restart(*early)
    assert early.leader().get(b"k") == b"%900d" % number


def test_rule_73_an_entry_that_one_voter_lacks_is_flushed_and_not_answered(early: EarlyCluster) -> None:
    leader = early.get_ready()
    early.lose_offers_to(early.followers()[0])
    entry = early.offer(leader, b"new")
    early.run(TICK_MS // 4)
    assert early.held == []
    assert leader.machine.applied_index == entry.index
    early.settle()


def test_rule_73_a_removed_voter_still_has_to_hold_the_entries_before_its_removal(early: EarlyCluster) -> None:
    leader = early.get_ready()
    removed, _ = early.followers()
    early.lose_offers_to(removed)
    early.offer(leader, b"new")
    leader.runtime.change(Change(REMOVE, removed.id), lambda error: None)
    early.run(TICK_MS)
    assert early.held == []
    early.answer(early.get_ready(), b"newer")


def test_a_voter_that_cannot_write_its_tail_syncs_the_offer(early: EarlyCluster) -> None:
    leader = early.get_ready()
    follower, _ = early.followers()
    follower.disk.fail("eio_write")
    entry = early.offer(leader, b"new")
    early.run(3 * ROUND_TRIP_MS)
    assert early.held == []
    assert leader.machine.applied_index == entries_of(follower)[-1].index == entry.index


def test_rule_74_a_transfer_does_not_wait_for_the_tick(early: EarlyCluster) -> None:
    leader, _ = early.burst()
    successor, _ = early.followers()
    leader.runtime.transfer(successor.id, lambda error: None)
    assert leader.runtime.offers.way() is Way.COMMIT
    early.until(lambda: successor.leads, TICK_MS // 2)
    assert successor.get(b"k") == b"new"


def test_rule_75_the_uncommitted_light_entries_are_limited(early: EarlyCluster) -> None:
    leader = early.get_ready()
    for _ in range(WINDOW):
        early.offer(leader, b"new")
    assert leader.runtime.offers.way() is Way.WAIT
    early.run(2 * ROUND_TRIP_MS)
    assert leader.runtime.offers.way() is Way.OFFER


def test_rule_76_a_distant_voter_pauses_the_offers(early: EarlyCluster) -> None:
    leader = early.get_ready()
    distant, _ = early.followers()
    carry = early.carry
    early.carry = lambda *frame: early.world.at(9 * MS if frame[0] == distant.id else 0, None, carry, *frame)
    ways = []
    for _ in range(PAUSE_MS // 12):
        ways.append(leader.runtime.offers.way())
        if ways[-1] is Way.OFFER:
            early.offer(leader, b"new")
        early.run(12)
    assert 0 < ways.count(Way.OFFER) < len(ways) / 3
    assert "slower" in leader.runtime.offers.obstacle()
    early.carry = carry
    early.answer(early.get_ready(), b"newer")


def test_rule_22_a_follower_is_not_current_before_it_has_applied_what_was_answered(early: EarlyCluster) -> None:
    leader, entry = early.burst()
    assert leader.runtime.raft._state.acknowledged_index_max == entry.index > leader.runtime.raft.status().commit


@pytest.mark.parametrize(
    "frame",
    [(OFFER, 1, 2), (OFFER, 1, 2, "text"), (OFFER, 1, 0, b""), (HELD, "1", 2), (END, 1, None, 3), (SIGN, 1, None)],
)
def test_rule_51_a_malformed_frame_is_refused(early: EarlyCluster, frame: tuple[Any, ...]) -> None:
    leader = early.get_ready()
    follower, _ = early.followers()
    with pytest.raises(BadMessage):
        follower.runtime.receive(leader.id, [frame])
    early.answer(leader, b"new")


def test_a_voter_whose_link_was_lost_is_asked_again(early: EarlyCluster) -> None:
    leader = early.get_ready()
    follower, _ = early.followers()
    early.drops = lambda sender, to, frame: frame[0] == READINESS and sender == follower.name
    leader.runtime.peer_lost(follower.id)
    assert keeps_asking(early, leader, 3 * TICK_MS) == {Way.COMMIT}
    early.cut()
    early.answer(early.get_ready(), b"new")


def test_a_voter_without_room_for_its_mark_gets_no_offers_until_it_has_room(early: EarlyCluster) -> None:
    follower, _ = early.followers()
    with mock.patch.object(follower.runtime.parts.mark, "create", side_effect=NoSpace("The disk is full.")):
        assert keeps_asking(early, early.leader(), 5 * TICK_MS) == {Way.COMMIT}
    assert follower.is_up
    early.answer(early.get_ready(), b"new")


def test_a_voter_whose_disk_fails_to_write_its_mark_stops(early: EarlyCluster) -> None:
    follower, _ = early.followers()
    with mock.patch.object(follower.runtime.parts.mark, "create", side_effect=DiskFailed("The disk is broken.")):
        assert keeps_asking(early, early.leader(), 5 * TICK_MS) == {Way.COMMIT}
    assert not follower.is_up
    assert "The disk is broken." in follower.reason


# --- Restarts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 3])
def test_rule_77_killing_all_members_loses_nothing(make: Callable[..., EarlyCluster], count: int) -> None:
    cluster = make(count)
    cluster.begin()
    cluster.burst()
    cluster.close()
    cluster.restart(*cluster)
    assert cluster.leader().get(b"k") == b"new"


def test_rule_77_a_clean_stop_and_a_reboot_lose_nothing(early: EarlyCluster) -> None:
    early.burst()
    for node in early:
        node.shut_down()
    early.cut_power(*early)
    early.restart(*early)
    assert early.leader().get(b"k") == b"new"


def test_rule_77_the_tail_is_taken_back_after_a_refused_write(early: EarlyCluster) -> None:
    _, entry = early.burst()
    follower, _ = early.followers()
    core = follower.runtime.raft
    follower.disk.fail("enospc")
    early.until(lambda: follower.runtime.raft is not core)
    assert follower.runtime.raft.is_sure
    assert entries_of(follower)[-1] == entry


def test_rule_77_a_tail_of_an_earlier_term_is_not_taken_back(early: EarlyCluster) -> None:
    leader = early.get_ready()
    early.cut(leader.name)
    for node in early.followers():
        node.runtime.peer_lost(leader.id, is_gone=True)
    early.offer(leader, b"first")
    early.offer(leader, b"second")
    successor = early.leader(leader)
    early.cut()
    early.until(lambda: entries_of(leader)[-1] == entries_of(successor)[-1])
    assert leader.disk.has(MARK_FILE)
    leader.end()
    early.restart(leader)
    assert entries_of(leader)[-1] == entries_of(successor)[-1]


@pytest.mark.parametrize("fault", ["eio_sync", "eio_read", "full"])
def test_rule_78_a_member_that_cannot_take_its_tail_back_is_unsure(early: EarlyCluster, fault: str) -> None:
    early.burst()
    follower, _ = early.followers()
    mark = follower.runtime.parts.mark
    if fault == "full":
        follower.disk.faults = Faults(enospc=1.0)
    else:
        follower.disk.fail(fault, after=fault == "eio_read")
    mark.recover()
    assert not mark.is_sure
    follower.disk.faults = Faults()
    follower.end()
    early.restart(follower)
    # The system reports a failed sync only once.
    assert follower.runtime.raft.is_sure is (fault != "eio_sync")


@pytest.mark.parametrize("end", [Node.end, Node.shut_down])
def test_rule_78_an_unsure_member_stays_so_through_restarts(early: EarlyCluster, end: Callable[[Node], None]) -> None:
    early.burst()
    follower, _ = early.followers()
    early.cut(follower.name)
    early.cut_power(follower)
    early.restart(follower)
    early.run(2 * IDLE_MS)
    end(follower)
    assert may_be_marked(follower)
    early.restart(follower)
    assert not follower.runtime.raft.is_sure


def test_rule_78_an_unsure_member_becomes_sure_without_an_election(early: EarlyCluster) -> None:
    leader, entry = early.burst()
    follower, _ = early.followers()
    early.cut_power(follower)
    early.restart(follower)
    early.until(lambda: follower.runtime.raft.is_sure)
    assert entries_of(follower)[-1] == entry
    early.until(lambda: not follower.disk.has(MARK_FILE), 2 * TICK_MS)
    assert early.get_ready() is leader


def test_rule_78_a_reply_to_an_earlier_start_makes_no_member_sure(early: EarlyCluster) -> None:
    leader = early.get_ready()
    follower, _ = early.followers()
    early.cut_power(follower)
    early.restart(follower)
    keeps_asking(early, leader, ELECTION_MS)
    early.answer(early.get_ready(), b"new")
    (old_reply, *_) = [frame for _, frame in leader.sent if frame[0] == END]
    early.cut(follower.name)
    early.cut_power(follower)
    early.restart(follower)
    follower.runtime.receive(leader.id, [old_reply])
    assert not follower.runtime.raft.is_sure


# --- Forgetting -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("survivor_leads", [True, False])
def test_rule_79_one_sure_vote_keeps_the_cache(early: EarlyCluster, survivor_leads: bool) -> None:
    leader, _ = early.burst()
    rebooted, other = early.followers()
    early.close()
    early.cut_power(rebooted)
    early.restart(rebooted, leader if survivor_leads else other)
    assert early.leader().get(b"k") == b"new"


@pytest.mark.parametrize("count", [1, 3])
def test_rule_79_a_rebooted_majority_empties_the_cache(make: Callable[..., EarlyCluster], count: int) -> None:
    cluster = make(count)
    cluster.begin()
    _, lost = cluster.burst()
    cluster.cut_power(*cluster)
    cluster.restart(*cluster)
    leader = cluster.leader()
    assert (leader.get(b"k"), leader.get(b"durable")) == (None, b"v")
    assert is_forget(next(entry for entry in entries_of(leader) if entry.term > lost.term))
    cluster.answer(cluster.get_ready(), b"newer")


def test_rule_79_a_forget_that_no_disk_has_is_repeated(early: EarlyCluster) -> None:
    early.burst()
    early.cut_power(*early)
    early.restart(*early)
    assert not early.just_elected().runtime.raft.is_sure
    early.close()
    early.restart(*early)
    assert early.leader().get(b"k") is None


def test_rule_79_full_members_store_forget_and_answer_reads(early: EarlyCluster) -> None:
    early.burst()
    early.cut_power(*early)
    early.restart(*early)
    for node in early:
        node.disk.crowd()
    early.until(lambda: any(node.leads and node.machine.forgotten_index for node in early))
    (leader,) = [node for node in early if node.leads]
    assert (leader.get(b"k"), leader.get(b"durable")) == (None, b"v")
    for node in early:
        node.disk.capacity_bytes = 2**40
    assert early.leader().write(put(b"durable")) == [True]


def test_rule_79_a_candidate_of_the_previous_release_gets_a_plain_vote_only_as_a_voter(early: EarlyCluster) -> None:
    leader, _ = early.burst()
    follower, _ = early.followers()
    early.close()
    early.cut_power(follower)
    early.restart(follower)
    early.run(ELECTION_MS + TICK_MS)
    early.versions[leader.id] = ENTRY_VERSION_BASE
    for term, candidate in enumerate(
        [*(node.id for node in early.nodes.values() if node is not follower), "gone.1"], 9
    ):
        follower.runtime.receive(candidate, [(RAFT, code_of(VoteRequest), follower.id, candidate, term, 999, 8, True)])
        early.run(ROUND_TRIP_MS)
    votes = {to: frame[1] for to, frame in follower.sent if frame[1] in map(code_of, (VoteResponse, UnsureVote))}
    assert votes.pop(leader.id) == code_of(VoteResponse)
    assert list(votes.values()) == [code_of(UnsureVote)]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_rule_81_any_leader_pads_the_log_before_it_logs_a_write(early: EarlyCluster, is_replaced: bool) -> None:
    early.burst()
    early.cut_power(*early)
    early.restart(*early)
    leader = early.just_elected()
    forget_index = leader.runtime.raft.last_index
    if is_replaced:
        # The others have only FORGET when its leader dies.
        while not all(node.runtime.raft.last_index == forget_index for node in early):
            early.run(0.25)
        leader.end()
        leader = early.just_elected()
    assert leader.write(put(b"durable", b"later")) == [True]
    padding = [entry for entry in entries_of(leader) if forget_index < entry.index <= forget_index + WINDOW]
    assert [entry.kind for entry in padding] == [NOOP] * WINDOW


def test_rule_81_the_core_refuses_a_proposal_within_the_padding(early: EarlyCluster) -> None:
    leader = early.leader()
    raft = leader.runtime.raft
    raft.report_forget(raft.last_index)
    assert not raft.takes_proposals and not raft.has_applied_all
    with pytest.raises(Overloaded):
        leader.runtime.append(b"\x05")
