"""A log that cannot be pruned slows writes down, then refuses them, and recovers without an operator."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.node.etcd import pruning
from tests.node.etcd.fake import FakeClient
from tests.node.etcd.fleet import Fleet, Node
from tests.node.replicas import delete, put

pytestmark = pytest.mark.slow

SCALE = 1024
PAGE = bytes(30_000)


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    """Two nodes, not yet started. Their regular snapshots never become due."""
    for name, size_bytes in list(vars(pruning).items()):
        if name.endswith("_BYTES"):
            monkeypatch.setattr(pruning, name, size_bytes // SCALE)
    fleet = Fleet(tmp_path, count=2, snapshot_bytes=2**50)
    report_quota(monkeypatch, pruning.QUOTA_BYTES)
    monkeypatch.setattr(FakeClient, "used_bytes", 0)
    yield fleet
    fleet.close()


def report_quota(monkeypatch: pytest.MonkeyPatch, quota_bytes: int | None) -> None:
    monkeypatch.setattr(FakeClient, "quota_bytes", quota_bytes)


def start_alone(fleet: Fleet) -> Node:
    fleet["n1"].start()
    return fleet.leader()


def write_pages(leader: Node, count: int = 1, page: bytes = PAGE) -> None:
    for _ in range(count):
        assert leader.write(put(b"page", page), size_bytes=len(page)) == [True]


def fill(leader: Node, page: bytes = PAGE) -> str:
    with pytest.raises(NoSpace) as raised:
        write_pages(leader, 60, page)
    return str(raised.value)


def complaints(node: Node) -> list[str]:
    status = node.runtime.describe()
    return [name for name in ("etcd_warning", "etcd_trouble") if status[name]]


def test_a_visitor_passes_a_job_whose_replies_stay_in_order(fleet: Fleet) -> None:
    leader, order = start_alone(fleet), []
    write_pages(leader, 25)
    for name, value, writer in [(b"page", PAGE, 1), (b"progress", b"v", 1), (b"session", b"v", 2)]:
        leader.runtime.propose([put(name, value)], len(value), lambda _, name=name: order.append(name), writer)
    fleet.until(lambda: len(order) == 3)
    assert order == [b"session", b"page", b"progress"]


def test_a_shutdown_delivers_delayed_replies(fleet: Fleet) -> None:
    leader = start_alone(fleet)
    write_pages(leader, 25)
    results = leader.propose(put(b"last", PAGE), size_bytes=len(PAGE))
    fleet.until(lambda: not leader.runtime.pending_calls)
    assert not results
    leader.runtime.stop_leading(lambda error: None)
    assert results == [True]


def test_a_full_log_refuses_large_writes_first_and_never_deletes(fleet: Fleet) -> None:
    leader = start_alone(fleet)
    assert "start another node" in fill(leader)
    assert "refused" in leader.runtime.describe()["etcd_trouble"], "the health check and the alert depend on it"
    assert leader.runtime.not_ready() is None
    with pytest.raises(NoSpace):
        leader.runtime.propose_held([put(b"script", PAGE)], len(PAGE), lambda results: None)
    assert leader.write(put(b"session")) == [True]
    assert "large writes are refused" in leader.runtime.describe()["etcd_trouble"]
    fill(leader, bytes(4_000))
    assert "all writes that add data are refused" in leader.runtime.describe()["etcd_trouble"]
    assert leader.write(delete(b"session")) == [True]


def test_the_size_survives_a_restart_and_the_log_recovers_without_writes(fleet: Fleet) -> None:
    leader = start_alone(fleet)
    fill(leader)
    leader.end()
    with pytest.raises(NoSpace):
        write_pages(start_alone(fleet))
    fleet["n2"].start()
    fleet.until(lambda: not complaints(leader))
    assert fleet.etcd.model.compacted
    write_pages(leader)
    fleet.settle()


def test_a_new_leader_knows_the_size(fleet: Fleet) -> None:
    leader = fleet.start()
    (follower,) = fleet.followers()
    follower.runtime.announce(needs=1)
    assert f"node {follower.name} to catch up" in fill(leader)
    follower.end()
    leader.end()
    follower.start()
    with pytest.raises(NoSpace):
        write_pages(fleet.leader())


def test_only_the_leader_reports_a_long_log(fleet: Fleet) -> None:
    leader = fleet.start()
    (follower,) = fleet.followers()
    follower.runtime.announce(needs=1)
    write_pages(leader, 25)
    assert (complaints(leader), complaints(follower)) == (["etcd_warning"], [])
    fill(leader)
    assert (complaints(leader), complaints(follower)) == (["etcd_trouble"], [])


def test_a_log_that_is_pruned_takes_any_amount(fleet: Fleet) -> None:
    leader = fleet.start()
    write_pages(leader, 120)
    fleet.settle()


def test_deleted_entries_count_until_etcd_has_compacted_them(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, compactions = fleet.start(), []
    with monkeypatch.context() as patch:
        patch.setattr(leader.client, "compact", lambda revision, done: compactions.append(done))
        assert "still compacting" in fill(leader)
    (finish,) = compactions
    finish(None)
    fleet.until(lambda: not complaints(leader))


@pytest.mark.parametrize(("quota_gib", "factor"), [(2, 1), (8, 2)])
def test_the_limits_grow_with_the_quota(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, quota_gib: int, factor: int
) -> None:
    report_quota(monkeypatch, (quota_gib << 30) // SCALE)
    leader = start_alone(fleet)
    write_pages(leader, 15 * factor)
    assert not leader.runtime.describe()["is_log_long"]
    write_pages(leader, 20 * factor)
    assert leader.runtime.describe()["is_log_long"] and complaints(leader) == ["etcd_warning"]
    fill(leader)


def test_nothing_is_refused_while_the_quota_is_unknown(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    report_quota(monkeypatch, None)
    leader = start_alone(fleet)
    write_pages(leader, 70)
    warning = leader.runtime.describe()["etcd_warning"]
    assert "slowed down" in warning and "unknown quota" in warning


@pytest.mark.parametrize(("used_share", "pages", "more_pages"), [(0.8, 35, 20), (0.9, 15, 10)])
def test_a_long_log_leaves_room_in_an_etcd_that_others_have_filled(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, used_share: float, pages: int, more_pages: int
) -> None:
    report_quota(monkeypatch, quota_bytes := 2 * pruning.QUOTA_BYTES)
    monkeypatch.setattr(FakeClient, "used_bytes", int(used_share * quota_bytes))
    leader = start_alone(fleet)
    write_pages(leader, pages)
    with pytest.raises(NoSpace):
        write_pages(leader, more_pages)
    assert "are in use" in leader.runtime.describe()["etcd_trouble"]
    monkeypatch.setattr(FakeClient, "used_bytes", quota_bytes // 2)
    write_pages(leader)
