"""A retry stays out of the log while its first attempt is pending, and the write still happens once."""

import pytest

from django_keyspace.exceptions import LeadershipLost, NotLeader, Overloaded
from django_keyspace.node.server.retried_writes import RetriedWrites
from tests.node.replicas import delete, entries_of, once, put, session_of

VALUE = b"large" * 10_000
APPEND = ("append", 0, b"k", (1, 0, VALUE), None)


@pytest.fixture
def send(cluster):
    """Sends an attempt of one write to the leader, and returns the list that its result comes into."""
    leader = cluster.leader()
    writes = RetriedWrites(leader.runtime, leader.machine.store.read_transaction)
    session = session_of(leader.runtime.log_time_ms())

    def send(call, *, again):
        results = []
        writes.propose(once(session, 1, call, again=again), len(VALUE), results.extend)
        return results

    return send


def test_the_values_of_a_retried_write_are_logged_once(cluster, send) -> None:
    leader = cluster.leader()
    before = leader.runtime.applied_index
    first, abandoned, last = (send(APPEND, again=again) for again in (False, True, True))
    cluster.until(lambda: last)
    assert leader.runtime.applied_index == before + 1
    late = send(APPEND, again=True)
    cluster.until(lambda: late)
    assert first == last == late == [len(VALUE)] and list(map(type, abandoned)) == [Overloaded]
    assert sum(bytes(entry.data).count(VALUE) for entry in entries_of(leader)) == 1


def test_a_late_copy_cannot_take_effect_after_a_retry_was_answered(cluster, send) -> None:
    first, retry = (send(delete(b"k"), again=again) for again in (False, True))
    cluster.until(lambda: retry)
    cluster.leader().write(put(b"k"))
    late = send(delete(b"k"), again=True)
    cluster.until(lambda: late)
    assert first == retry == late == [False]
    assert cluster.leader().get(b"k") == b"v"


def test_a_waiting_retry_is_redirected_when_leadership_ends(cluster, send) -> None:
    cluster.cut(cluster.leader().name)
    first, retry = (send(APPEND, again=again) for again in (False, True))
    cluster.until(lambda: retry)
    assert list(map(type, first + retry)) == [LeadershipLost, NotLeader]


def test_a_large_retry_is_applied_if_its_first_attempt_never_arrived(cluster, send) -> None:
    retry = send(APPEND, again=True)
    cluster.until(lambda: retry)
    assert retry == [len(VALUE)] and cluster.leader().get(b"k") == VALUE
