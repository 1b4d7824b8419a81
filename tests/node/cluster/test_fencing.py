"""Fencing of copied data folders: stale copies and duplicate members."""

from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.node.cluster import fencing
from django_keyspace.node.cluster.fencing import (
    STARTS_KEPT,
    DuplicateMembers,
    Fence,
    StaleFolder,
    StartHistory,
    read_start_history,
    write_start_history,
)
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.raft import make_membership
from django_keyspace.node.state.identity import member_info
from tests.node.cluster.helpers import Node, members_of, started, until_linked
from tests.support.waiting import until

__all__ = ["started"]


def begin(folder: Path, address: str = "10.0.0.1:7080", **options: Any) -> Fence:
    return Fence.begin(HostDisk(str(folder)), address, **options)


def test_restarted_member_recognizes_its_earlier_starts(tmp_path: Path) -> None:
    first, second = begin(tmp_path), begin(tmp_path)
    assert first.start != second.start
    second.require_newest(first.start, "n1", "n2")
    second.require_newest(second.start, "n1", "n2")
    second.require_newest("", "n1", "n2")  # the other one has never met it


def test_older_copy_detects_that_it_is_stale(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    (tmp_path / "copy").mkdir()
    begin(tmp_path / "member")
    place = read_start_history(HostDisk(str(tmp_path / "member")))
    assert place is not None
    write_start_history(HostDisk(str(tmp_path / "copy")), place)
    later = begin(tmp_path / "member")
    with pytest.raises(
        StaleFolder, match="The data folder of node n1 is an older copy: node n2 has seen a later start"
    ):
        begin(tmp_path / "copy").require_newest(later.start, "n1", "n2")


def test_folder_of_an_earlier_release_is_never_flagged_as_a_copy(tmp_path: Path) -> None:
    assert read_start_history(HostDisk(str(tmp_path))) is None
    Fence().require_newest("7.abcdef01", "n1", "n2")


def test_starts_older_than_the_kept_history_are_accepted() -> None:
    place = StartHistory("a:1")
    for number in range(STARTS_KEPT + 10):
        place = place.started("a:1", "", f"{number:08x}")
    assert len(place.starts) == STARTS_KEPT
    assert place.has_seen("3.anything")
    assert not place.has_seen(f"{STARTS_KEPT}.anything")


def test_a_full_disk_does_not_keep_a_node_from_starting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = begin(tmp_path)

    def full(*_: object) -> None:
        raise NoSpace("The disk is full.")

    monkeypatch.setattr(fencing, "replace_file", full)
    assert begin(tmp_path).start == before.start


@pytest.mark.parametrize("content", ["", "[]", "{}", "nonsense", '{"address": 5}'])
def test_damaged_start_history_is_rewritten(content: str, tmp_path: Path) -> None:
    (tmp_path / "place.json").write_text(content)
    assert read_start_history(HostDisk(str(tmp_path))) is None
    assert begin(tmp_path).start.startswith("1.")


def test_duplicate_member_is_reported_while_it_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr(fencing, "monotonic", lambda: now[0])
    doubles = DuplicateMembers()
    doubles.note("n1.a", "10.0.0.1:1", "one")
    doubles.note("n2.a", "10.0.0.2:1", "", is_sure=True)
    assert doubles.recent() == {"n2.a": "10.0.0.2:1"}  # the first process of n1 may just have crashed
    now[0] += 5
    doubles.note("n1.a", "10.0.0.1:1", "one")
    assert doubles.recent() == {"n1.a": "10.0.0.1:1 on one", "n2.a": "10.0.0.2:1"}
    now[0] += 61
    assert doubles.recent() == {}


# --- On links


def entered(node: Node, place: StartHistory, moved_from: str | None = None) -> Node:
    node.peers.enter(Fence(None, place), moved_from, {})
    return node


async def test_leader_refuses_a_second_link_from_a_connected_member(started: Any) -> None:
    a, b = Node("a"), entered(Node("b"), StartHistory("b:1", "one", ("1.aa",)))
    await started(a, b)
    await until_linked(a, b)
    twin = entered(Node("b"), StartHistory("c:1", "two", ("1.aa", "2.bb")))
    await started(twin, membership=members_of(a, b))
    await until(lambda: a.node in a.peers.doubles._seen or b.node in a.peers.doubles._seen)
    assert a.peers._accepted[b.node].peer.start == "1.aa"
    assert a.node not in twin.peers._dialled


async def test_stale_copy_is_notified_and_its_start_is_not_recorded(started: Any) -> None:
    a = Node("a")
    a.peers.fence.met("b.00000002", "2.real")
    copy, told = entered(Node("b"), StartHistory("b:1", "", ("1.aa", "2.copy"))), []
    copy.peers.on_stale = told.append
    await started(a, copy)
    await until(lambda: told)
    assert "node a has seen a later start" in str(told[0])
    assert a.peers.fence.last_start("b.00000002") == "2.real"
    assert a.peers.connected() == []


async def test_rejoined_node_is_not_mistaken_for_a_stale_copy(started: Any, caplog: pytest.LogCaptureFixture) -> None:
    """A node that has not heard of the change still dials the member that lost its data."""
    a = Node("a")
    a.peers.fence.met("b.00000002", "3.before")
    new, told = entered(Node("b", node="b.00000003"), StartHistory("b:1", "", ("1.aa",))), []
    new.peers.on_stale = told.append
    await new.begin(members_of(a, new))
    info = {a.node: member_info("a", a.address), "b.00000002": member_info("b", new.address)}
    await started(a, membership=make_membership(info, info=info))
    await until(lambda: told or "at that address is b.00000003" in caplog.text)
    a.peers.set_membership(members_of(a, new))
    await until(lambda: told or new.node in a.peers.connected())
    await new.end()
    assert told == []


async def test_members_remember_each_others_starts_durably(started: Any, tmp_path: Path) -> None:
    a, b = Node("a"), entered(Node("b"), StartHistory("b:1", "", ("1.aa",)))
    a.peers.enter(begin(tmp_path), None, {})
    await started(a, b)
    await until(lambda: Fence(HostDisk(str(tmp_path))).last_start(b.node) == "1.aa")


async def test_moved_member_announces_its_new_address(started: Any) -> None:
    a, b = Node("a"), Node("b")
    old = "127.0.0.1:1"
    info = {a.node: member_info("a", a.address), b.node: member_info("b", old)}
    entered(b, StartHistory(b.address, "", ("1.aa",)), moved_from=old)
    await started(a, b, membership=make_membership(info, info=info))
    await until(lambda: a.peers.relocated() == {b.node: b.address})
    assert b.peers.relocated() == {b.node: b.address}
    # The cluster has recorded another address meanwhile, which wins.
    a.peers.set_membership(make_membership(info, info=info | {b.node: member_info("b", "127.0.0.1:2")}))
    assert a.peers.relocated() == {}
