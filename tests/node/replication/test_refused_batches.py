"""A former leader's full and slow disk refuses the entries that replace its uncommitted ones, while more batches are queued."""

import pytest

from tests.node.replicas import MS, Cluster, entries_of, put


@pytest.mark.parametrize("lost_writes", [1, 2, 3])
@pytest.mark.parametrize("behind", ["entry", "vote"])
def test_rule_43_log_never_mixes_two_histories(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, lost_writes: int, behind: str
) -> None:
    former = cluster.leader()
    cluster.run(3_000)
    cluster.cut(former.name)
    for _ in range(lost_writes):
        former.propose(put(b"lost"))
        cluster.run(50)
    leader = cluster.leader(former)
    (third,) = (node for node in cluster if node not in (former, leader))
    leader.write(put(b"acknowledged", bytes(60_000)))

    capacity_bytes = former.disk.capacity_bytes
    former.disk.crowd(0)
    # As if the disk had filled up just after each check for room.
    monkeypatch.setattr(former.runtime.parts.journal, "fits", lambda data_bytes, queued: True)
    former.write_us = 60 * MS
    cluster.cut()
    cluster.until(lambda: former.runtime.raft.status().last_term == leader.runtime.term)
    if behind == "entry":
        leader.write(put(b"small"))
        cluster.run(2_000)
    cluster.elect(third)
    cluster.run(2_000)
    assert former.runtime.is_full

    former.disk.capacity_bytes = capacity_bytes
    former.disk.foreign_bytes = 0
    former.write_us = MS
    cluster.run(10_000)
    assert former.is_up, former.reason
    cluster.elect(former)
    assert former.get(b"acknowledged") == bytes(60_000)
    assert former.get(b"lost") is None
    cluster.settle()
    assert entries_of(former) == entries_of(third)
