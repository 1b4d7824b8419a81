"""What a large store does to a cluster, imitated with small ones: long snapshots, slow disks, and restarts in between."""

import logging
from collections.abc import Callable

import pytest

from django_keyspace.node.raft import ADD, Change
from django_keyspace.node.replication import snapshots
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.state.snapshot_transfer import SnapshotSender
from tests.node.replicas import ELECTION_MS, MS, OPTIONS, Cluster, Node, incr, put, with_settings

Make = Callable[..., Cluster]
INTERVAL_BYTES = 200_000
PASS_MS = 60_000
"""Much longer than any timeout of a transfer."""


def write(cluster: Cluster, size_bytes: int, keys: int = 1) -> None:
    for number in range(size_bytes // 20_000):
        assert cluster.leader().write(put(b"k%d" % (number % keys), bytes(20_000))) == [True]


def journal_bytes(node: Node) -> int:
    return sum(node.runtime.parts.journal.file_sizes)


def restart(node: Node) -> None:
    node.shut_down()
    node.start()


def transfers(leader: Node) -> int:
    return len({frame[2] for _, frame in leader.sent if frame[0] == snapshots.BEGIN})


# --- Restarts ---------------------------------------------------------------------------------------------------------


def test_writes_before_a_restart_count_towards_the_next_snapshot(make_cluster: Make) -> None:
    cluster = make_cluster(count=1, snapshot_bytes=INTERVAL_BYTES)
    node = cluster.start()
    made = set()
    for _ in range(20):
        write(cluster, INTERVAL_BYTES // 2)
        cluster.run(1_000)
        made.update(node.runtime.status().snapshots)
        restart(node)
    assert journal_bytes(node) < 4 * INTERVAL_BYTES and 7 <= len(made) <= 10


def test_a_snapshot_that_ends_during_a_shutdown_still_shortens_the_journal(make_cluster: Make) -> None:
    cluster = make_cluster(count=1, snapshot_bytes=INTERVAL_BYTES)
    cluster["n1"].pass_ms = PASS_MS
    node = cluster.start()
    for _ in range(6):
        write(cluster, INTERVAL_BYTES * 3 // 2)
        restart(node)
        cluster.run(1_000)
    assert journal_bytes(node) < 4 * INTERVAL_BYTES


@pytest.mark.parametrize("has_room", [True, False])
def test_a_long_journal_stops_writes_only_if_the_disk_lacks_room(make_cluster: Make, has_room: bool) -> None:
    cluster = make_cluster(count=1)
    node = cluster.start()
    write(cluster, 4 * INTERVAL_BYTES)
    with_settings(node, snapshot_bytes=INTERVAL_BYTES)
    node.pass_ms = PASS_MS
    restart(node)
    cluster.until(lambda: node.runtime._keeper._is_making)
    cluster.run(1_000)
    if not has_room:
        node.disk.capacity_bytes = node.disk.used_bytes + INTERVAL_BYTES
    results = node.propose(incr())
    cluster.run(1_000)
    assert node.runtime._keeper._is_making and results == ([1] if has_room else [])


def test_entries_are_written_while_a_long_journal_is_removed(make_cluster: Make) -> None:
    cluster = make_cluster(count=1, tail_entries=0)
    node = cluster.start()
    journal = node.runtime.parts.journal
    write(cluster, 4 * INTERVAL_BYTES)
    node.runtime._keeper.make()
    write(cluster, INTERVAL_BYTES // 2)
    node.runtime._keeper.make()
    cluster.until(lambda: journal.first_index() > 1)
    assert node.write(incr()) == [1] and len(journal.file_sizes) > 5
    cluster.until(lambda: len(journal.file_sizes) <= 3, 100)


# --- Joining ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def compacted(make_cluster: Make) -> Cluster:
    """A single voter whose log no longer starts at the beginning."""
    cluster = make_cluster(count=1, snapshot_bytes=INTERVAL_BYTES, tail_entries=2)
    leader = cluster.start()
    write(cluster, 4 * INTERVAL_BYTES)
    cluster.until(lambda: leader.runtime.parts.journal.first_index() > 1)
    return cluster


def join(cluster: Cluster, pass_ms: int) -> Node:
    new = cluster.add("n2")
    new.pass_ms = pass_ms
    new.start()
    cluster.change(Change(ADD, new.id, '{"name": "n2", "address": "n2:1"}'))
    return new


@pytest.mark.parametrize("bytes_per_second", [0, 20_000])
def test_a_slow_member_joins_with_one_transfer(compacted: Cluster, bytes_per_second: int) -> None:
    leader, new = compacted.leader(), join(compacted, PASS_MS)
    for _ in range(2 * PASS_MS // 1_000 + 10):  # one pass verifies, and one installs
        write(compacted, bytes_per_second)
        compacted.run(1_000)
        assert new.runtime._keeper._queued_frames <= snapshots.QUEUED_FRAMES_MAX
    assert new.machine.digest_at() == leader.machine.digest_at() and transfers(leader) == 1
    assert journal_bytes(leader) < 4 * INTERVAL_BYTES


def test_a_slow_member_joins_a_leader_that_restarts_transfers_as_earlier_releases_do(
    compacted: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    retry = SnapshotSender.retry
    monkeypatch.setattr(SnapshotSender, "retry", lambda sender, **_: retry(sender))
    leader, new = compacted.leader(), join(compacted, PASS_MS)
    compacted.until(lambda: new.runtime.applied_index == leader.runtime.applied_index, 3 * PASS_MS)
    assert transfers(leader) > 1


def test_a_transfer_continues_while_the_leader_makes_a_snapshot(compacted: Cluster) -> None:
    compacted.drops = lambda sender, to, frame: frame[0] == snapshots.CHUNK
    leader, new = compacted.leader(), join(compacted, 0)
    compacted.until(lambda: transfers(leader) == 1)
    leader.runtime.parts.scheduler.slow_down_passes(leader.disk, PASS_MS)
    write(compacted, 2 * INTERVAL_BYTES)
    compacted.cut()
    compacted.run(5_000)
    assert leader.runtime._keeper._is_making and new.runtime.applied_index == leader.runtime.applied_index


def test_a_member_that_restarts_during_a_transfer_gets_the_file_again_at_once(compacted: Cluster) -> None:
    write(compacted, 4 * INTERVAL_BYTES, keys=40)
    compacted.drops = lambda sender, to, frame: frame[0] == snapshots.CHUNK and frame[2] > 0
    leader, new = compacted.leader(), join(compacted, 0)
    compacted.until(lambda: leader.runtime.snapshot_bytes_sent(new.id) > 0)
    restart(new)
    compacted.cut()
    compacted.until(lambda: new.runtime.applied_index == leader.runtime.applied_index, 5_000)


@pytest.mark.parametrize("disk_bytes", [2**40, 12 * INTERVAL_BYTES])
def test_a_member_whose_disk_hangs_cannot_fill_the_leaders(compacted: Cluster, disk_bytes: int) -> None:
    leader = compacted.leader()
    leader.disk.capacity_bytes = disk_bytes
    join(compacted, 100 * PASS_MS)
    for _ in range(40):
        write(compacted, INTERVAL_BYTES)
        compacted.run(500)
        assert journal_bytes(leader) < OPTIONS.max_bytes + 5 * INTERVAL_BYTES
    assert leader.runtime.term == 1


# --- Slow disks -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("leaders_ms", "others_ms"), [(4 * ELECTION_MS, 1), (8 * ELECTION_MS, 8 * ELECTION_MS)])
def test_slow_syncs_cause_no_election(cluster: Cluster, leaders_ms: int, others_ms: int) -> None:
    leader = cluster.leader()
    term = leader.runtime.term
    for node in cluster:
        node.write_us = (leaders_ms if node is leader else others_ms) * MS
    first = leader.propose(incr())
    cluster.run(200)
    assert leader.write(incr()) == [2] and first == [1]
    assert leader.leads and leader.runtime.term == term


def keep_writing(cluster: Cluster, node: Node, count: int, every_ms: int) -> None:
    for _ in range(count):
        if node.leads:
            node.propose(incr())
        cluster.run(every_ms)


@pytest.mark.parametrize("every_ms", [230, 3_100, 9_000])
@pytest.mark.parametrize(("others_ms", "keeps_leading"), [(1, False), (2_500, True), (3_000, True)])
def test_a_leader_whose_disk_stays_slow_steps_down_only_for_faster_ones(
    cluster: Cluster, others_ms: int, keeps_leading: bool, every_ms: int
) -> None:
    leader = cluster.leader()
    term = leader.runtime.term
    for node in cluster:
        node.write_us = (3_000 if node is leader else others_ms) * MS
    keep_writing(cluster, leader, 90_000 // every_ms, every_ms)
    assert (leader.runtime.term == term) is leader.leads is keeps_leading


@pytest.mark.parametrize(("others_ms", "keeps_leading"), [(100, False), (200, False), (2_000, True)])
def test_steady_traffic_does_not_hide_a_slow_leader(cluster: Cluster, others_ms: int, keeps_leading: bool) -> None:
    leader = cluster.leader()
    for node in cluster:
        node.write_us = (3_000 if node is leader else others_ms) * MS
    keep_writing(cluster, leader, 500, 70)
    assert leader.leads is keeps_leading


def test_a_stall_of_all_disks_that_reaches_the_leader_first_causes_no_election(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write_us = 15 * ELECTION_MS * MS
    results = leader.propose(incr())
    cluster.run(200)
    for node in cluster:
        node.write_us = leader.write_us
    cluster.until(lambda: bool(results))
    assert results == [1] and leader.leads


@pytest.mark.parametrize("sync_ms", [1_250, 4_000])
def test_an_election_succeeds_although_a_sync_outlasts_its_timeout(cluster: Cluster, sync_ms: int) -> None:
    leader = cluster.leader()
    for node in cluster:
        node.write_us = sync_ms * MS
    leader.end()
    cluster.until(lambda: any(node.leads for node in cluster), 10 * sync_ms)


@pytest.mark.parametrize("election_ms", [100, 400, 1_000])
def test_patience_with_the_disk_does_not_depend_on_the_election_timeout(election_ms: int) -> None:
    settings = NodeConfig(
        node_id="n1", data="data", host="127.0.0.1", port=7080, election_timeout_ms=election_ms
    ).runtime_settings()
    assert settings.raft.stuck_ticks * settings.tick_ms == 2_000


@pytest.mark.parametrize("reason", ["its disk has stopped", "no majority has answered", "it has handed over to n"])
def test_a_leader_logs_why_it_steps_down(cluster: Cluster, caplog: pytest.LogCaptureFixture, reason: str) -> None:
    leader = cluster.leader()
    caplog.set_level(logging.INFO, "django_keyspace.node")
    if "disk" in reason:
        leader.write_us = PASS_MS * MS
        leader.propose(incr())
    elif "majority" in reason:
        cluster.cut(leader.name)
    else:
        cluster.elect(cluster.followers()[0])
    cluster.until(lambda: not leader.leads)
    (message,) = [message for message in caplog.messages if "is no longer the leader" in message]
    assert reason in message
