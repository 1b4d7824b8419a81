"""Frames with large entries are encoded in slices, and a long write that makes progress is not a stuck disk."""

import os

import pytest

from django_keyspace.exceptions import NotLeader
from django_keyspace.node.journal import journal
from django_keyspace.protocol.frames import Encoder
from django_keyspace.protocol.large_frames import LONG_BYTES, long_frame
from tests.node.replicas import ELECTION_MS, Cluster, put


def test_large_frame_encodes_like_a_small_one() -> None:
    frame = ("raft", 5, "n1", "n2", 3, 4, 5, ((7, 3, 1, os.urandom(3 * LONG_BYTES)),), 9)
    long, whole = long_frame(frame), Encoder(2**31).encode(frame)
    assert long is not None and len(long) == len(whole) and long[:] == whole
    assert b"".join(long[begin : begin + 100_000] for begin in range(0, len(whole), 100_000)) == whole
    assert long[3:9] == whole[3:9]


def test_other_frames_keep_their_encoding() -> None:
    assert long_frame(("raft", 5, "n1", ((7, 3, 1, b"x"),), 9)) is None
    assert long_frame(("raft", 6, "n1", 9)) is None


def test_a_large_write_is_synced_in_parts_and_keeps_the_lead(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "PART_BYTES", 100_000)
    leader = cluster.leader()
    log = leader.runtime.parts.journal
    moves, syncs, term = log.moves, log.syncs, leader.runtime.raft.term
    leader.write(put(b"k", bytes(900_000)))
    assert log.moves >= moves + 9 and log.syncs > syncs
    cluster.settle()
    assert leader.leads and leader.runtime.raft.term == term


def test_large_write_is_encoded_off_the_loop_in_order(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"other", b"1"))
    leader.thread_us["packer"] = 4 * ELECTION_MS * 1000
    term = leader.runtime.raft.term
    large = leader.propose(put(b"k", bytes(LONG_BYTES)), size_bytes=LONG_BYTES)
    cluster.run(1)
    later = leader.propose(put(b"k", b"later"))
    cluster.run(3 * ELECTION_MS)
    assert large == later == [] and leader.get(b"other") == b"1", "reads go on"
    cluster.until(lambda: bool(large and later))
    assert large == later == [True] and leader.get(b"k") == b"later"
    assert leader.leads and leader.runtime.raft.term == term


def test_step_down_rejects_a_large_write_that_is_being_encoded(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.thread_us["packer"] = 4 * ELECTION_MS * 1000
    large = leader.propose(put(b"k", bytes(LONG_BYTES)), size_bytes=LONG_BYTES)
    cluster.run(1)
    cluster.cut(leader.name)
    cluster.until(lambda: bool(large))
    assert isinstance(large[0], NotLeader)
    cluster.cut()
    cluster.run(5 * ELECTION_MS)
    assert leader.runtime.pending_calls == 0 and cluster.leader().get(b"k") is None
