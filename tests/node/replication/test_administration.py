"""An operator gives a member a new address."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import ChangeRefused, NotLeader
from tests.node.replicas import Cluster, Node


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    cluster.start()
    yield cluster
    cluster.close()


def move(asked: Node, member: str, address: str) -> Any:
    """Return the error, or None if the member was moved."""
    outcomes: list[Any] = []
    asked.runtime.administer(("move_member", member, address), outcomes.append)
    asked.cluster.until(lambda: bool(outcomes))
    asked.cluster.settle()
    return outcomes[0]


def test_all_members_learn_the_new_address(cluster: Cluster) -> None:
    moved, _ = cluster.followers()
    assert move(cluster.leader(), moved.name, "127.0.0.9:7081") is None
    assert {node.runtime.address_of(moved.id) for node in cluster} == {"127.0.0.9:7081"}


@pytest.mark.parametrize("address", ["0.0.0.0:7081", "[::]:7081", "127.0.0.9:0"])
def test_an_address_that_is_only_good_for_listening_is_refused(cluster: Cluster, address: str) -> None:
    moved, _ = cluster.followers()
    with pytest.raises(ChangeRefused, match="Other nodes cannot connect"):
        move(cluster.leader(), moved.name, address)


def test_the_address_of_another_member_is_refused(cluster: Cluster) -> None:
    holder, other = cluster.followers()
    move(cluster.leader(), holder.name, "127.0.0.9:7081")
    with pytest.raises(ChangeRefused, match=f"is the address of node {holder.name}"):
        move(cluster.leader(), other.name, "127.0.0.9:7081")


def test_a_follower_redirects_to_the_leader(cluster: Cluster) -> None:
    asked, moved = cluster.followers()
    assert isinstance(move(asked, moved.name, "127.0.0.9:7081"), NotLeader)
