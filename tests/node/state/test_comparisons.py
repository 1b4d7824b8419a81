"""Members read the same slices of their stores at the same index, while writes continue."""

from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.exceptions import StorageError
from django_keyspace.node.state import comparisons
from django_keyspace.store.reads import digest
from tests.node.replicas import Cluster, Node, delete, incr, once, put, session_of

MARKER = b"marker"
KEYS = [b"key-%02d" % number for number in range(12)]


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest, "SLICE_ROWS", 5)


def progress(node: Node) -> Any:
    return node.machine.comparisons.progress(MARKER)


def begin(cluster: Cluster) -> None:
    for node in cluster:
        node.machine.comparisons.begin(MARKER)


def digests(cluster: Cluster) -> dict[str, bytes]:
    """Send markers between other writes, until every member has read its store."""
    leader = cluster.leader()
    while not all(progress(node)["digest"] for node in cluster):
        leader.write(delete(MARKER))
        leader.write(incr(b"key-07-visits"))
        cluster.run(200)
    return {node.name: progress(node)["digest"] for node in cluster}


def change_in_secret(node: Node, change: Callable[[Any, Any], Any]) -> None:
    environment = node.machine.store._opened()
    with environment.lmdb.begin(write=True) as txn:
        change(txn, environment)


def test_member_that_applies_many_markers_at_once_gets_the_same_digest(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(*map(put, KEYS))
    begin(cluster)
    late = cluster.followers()[0]
    cluster.pause(late)
    session = session_of(leader.runtime.log_time_ms())
    for number in range(1, 6):
        leader.write(once(session, number, delete(MARKER)))
        leader.write(*(put(key, b"%d" % number) for key in KEYS))
    cluster.resume(late)
    cluster.settle()
    reports = [progress(node) for node in cluster]
    assert reports[0] == reports[1] == reports[2]
    assert (reports[0]["markers"], reports[0]["rows"]) == (5, len(KEYS))
    assert reports[0]["digest"]


def alter(key: bytes) -> Callable[[Any, Any], Any]:
    return lambda txn, environment: txn.put(
        key, txn.get(key, db=environment.databases[0]) + b"!", db=environment.databases[0]
    )


CHANGES = {
    "first value": alter(KEYS[0]),
    "end of a slice": alter(KEYS[4]),
    "start of a slice": alter(KEYS[5]),
    "last value": alter(KEYS[-1]),
    "missing record": lambda txn, environment: txn.delete(KEYS[9], db=environment.databases[0]),
    "other database": lambda txn, environment: txn.put(b"a", b"b", db=environment.databases[1]),
    "model": lambda txn, environment: txn.put(b"a", b"b", db=environment.databases[max(environment.databases)]),
    "page of a collection": lambda txn, environment: txn.put(b"\xff" * 24, b"b", db=environment.deadlines),
    "expiry by name": lambda txn, environment: txn.put(b"\xff" * 24, b"b", db=environment.overlay),
}


@pytest.mark.parametrize("change", CHANGES)
def test_one_changed_row_changes_the_digest(cluster: Cluster, change: str) -> None:
    leader = cluster.leader()
    leader.write(*map(put, KEYS))
    cluster.settle()
    odd, other = cluster.followers()
    change_in_secret(odd, CHANGES[change])
    begin(cluster)
    found = digests(cluster)
    assert found[leader.name] == found[other.name] != found[odd.name]


def test_saved_replies_are_left_out(cluster: Cluster) -> None:
    odd = cluster.followers()[0]
    change_in_secret(odd, lambda txn, environment: txn.put(b"s" * 32, b"reworded", db=environment.sessions))
    begin(cluster)
    assert len(set(digests(cluster).values())) == 1


def test_slice_ends_after_large_values(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digest, "SLICE_BYTES", 1_500)
    leader = cluster.leader()
    leader.write(*(put(key, bytes(1_000)) for key in KEYS))
    begin(cluster)
    leader.write(delete(MARKER), delete(b"another key"))
    assert progress(leader)["rows"] == 2


def test_installed_snapshot_ends_the_comparison(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(snapshot_entries=10, tail_entries=0)
    leader = cluster.start()
    late = cluster.followers()[0]
    begin(cluster)
    cluster.cut(late.name)
    while leader.runtime.parts.journal.first_index() <= late.machine.applied_index + 1:
        leader.write(delete(MARKER))
        cluster.run(100)
    cluster.cut()
    cluster.settle()
    assert progress(late) is None
    assert progress(leader)["digest"]


def test_abandoned_comparisons_end(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparisons, "IDLE_MS", 1_000)
    leader = cluster.leader()
    running = leader.machine.comparisons
    markers = [b"%d" % number for number in range(comparisons.COMPARISONS_MAX + 1)]
    for marker in markers:
        running.begin(marker)
    assert running.progress(markers[0]) is None
    cluster.run(800)
    assert running.progress(markers[1])
    cluster.run(800)
    leader.write(incr())
    assert [marker for marker in markers if running.progress(marker)] == [markers[1]]


def test_unreadable_store_fails_the_comparison_but_not_the_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: Any) -> None:
        raise StorageError("The page is damaged.")

    monkeypatch.setattr(comparisons, "digest_slice", fail)
    leader = cluster.leader()
    begin(cluster)
    assert leader.write(delete(MARKER), incr()) == [False, 1]
    with pytest.raises(StorageError, match="damaged"):
        progress(leader)
