"""When followers learn the commit index."""

from typing import Any

from django_keyspace.node.raft import Heartbeat, from_wire
from django_keyspace.node.replication.commit_notifier import NOTICE_MS
from tests.node.replicas import Cluster, Node, incr


def heartbeats(node: Node) -> list[Any]:
    """Those that a node has sent apart from its rounds."""
    found = [from_wire(frame[1:]) for _, frame in node.sent if frame[0] == "raft"]
    return [message for message in found if isinstance(message, Heartbeat) and message.round == 0]


def test_commit_index_is_piggybacked_on_the_next_entry(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.settle()
    leader.sent.clear()
    for _ in range(5):
        leader.write(incr())
    told = len(heartbeats(leader))
    follower = cluster.followers()[0]
    assert follower.runtime.applied_index >= leader.runtime.applied_index - 1
    assert told < 5


def test_last_commit_index_is_sent_after_a_short_delay(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.settle()
    leader.write(incr())
    followers = cluster.followers()
    cluster.run(NOTICE_MS + 5)
    assert {node.runtime.applied_index for node in followers} == {leader.runtime.applied_index}
