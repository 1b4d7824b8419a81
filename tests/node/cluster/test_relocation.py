"""A data folder at another address than before: moved, copied, or one of a whole cluster that was moved."""

from typing import Any

import pytest

from django_keyspace.exceptions import NodeRemoved
from django_keyspace.node.cluster.bootstrap import NotYet, State
from django_keyspace.node.cluster.relocation import KnownElsewhere, decide
from django_keyspace.node.exit_codes import exit_code
from django_keyspace.node.raft import MOVE, Change, Membership, make_membership
from django_keyspace.node.state.identity import member_info

IDS = ("n1.a", "n2.b", "n3.c")
OLD = {"n1.a": "old1:1", "n2.b": "old2:1", "n3.c": "old3:1"}


def members(**more: Any) -> Membership:
    return make_membership(IDS, info={node: member_info(node[:2], address) for node, address in OLD.items()}, **more)


def state(node: str, address: str = "", now: Membership | None = None, **options: Any) -> State:
    return State(node, address or OLD[node], "c1", now=now or members(), **options)


def decided(*states: State, address: str = "new3:1") -> Any:
    return decide("n3.c", address, members(), states)


def test_copy_is_refused_while_the_cluster_knows_the_old_address() -> None:
    with pytest.raises(
        KnownElsewhere, match="Node n1 of the same cluster runs at old1:1, and knows this member at old3:1"
    ) as caught:
        decided(state("n1.a"))
    assert exit_code(caught.value) == 2


def test_member_starts_once_the_cluster_has_recorded_its_move() -> None:
    moved = members().after(Change(MOVE, "n3.c", member_info("n3", "new3:1")))
    assert decided(state("n1.a", now=moved), state("n2.b")) is None


def test_moved_cluster_finds_its_members_by_id() -> None:
    assert decided(state("n1.a", "new1:1", is_moved=True)) == {"n1.a": ("old1:1", "new1:1")}


def test_two_copies_do_not_take_over_a_cluster_that_has_a_member_left() -> None:
    with pytest.raises(KnownElsewhere, match="Node n2"):
        decided(state("n1.a", "new1:1", is_moved=True), state("n2.b"))


@pytest.mark.parametrize("states", [[], [State("n9.x", "new9:1", "c1", is_moved=True)]])
def test_minority_waits_and_names_the_missing_members(states: list[State]) -> None:
    with pytest.raises(NotYet, match=r"n1 \(old1:1\), n2 \(old2:1\).*--peer NAME=HOST:PORT"):
        decided(*states)


def test_removed_member_exits() -> None:
    gone = members().after(Change("remove", "n3.c"))
    with pytest.raises(NodeRemoved) as caught:
        decided(state("n1.a", now=gone))
    assert exit_code(caught.value) == 2
