"""Read leases of nodes whose log is in etcd: rule 14 of ``docs/internals/read-leases.md``."""

import pytest

from django_keyspace.node.etcd.keys import read_node
from django_keyspace.operations.leases import WAIT_MS
from tests.node.etcd.fleet import Fleet
from tests.node.leases.test_leaders import grant_of
from tests.node.replicas import put


@pytest.fixture
def fleet(fleet: Fleet) -> Fleet:
    fleet.leader().write(put(b"k", kept=False))
    for node in fleet:
        node.runtime.announce(has_leases=True)
    fleet.run(1_000)
    return fleet


def test_rule_14_only_the_leader_grants(fleet: Fleet) -> None:
    leader = fleet.leader()
    leader.view()
    assert leader.runtime.reads.confirms_leader and grant_of(leader)[4] == [0]
    assert [grant_of(follower) for follower in fleet.followers()] == [None, None]
    began_us = fleet.world.now_us
    leader.write(put(b"k", b"new"))
    assert fleet.world.now_us - began_us > WAIT_MS * 1000


def test_rule_14_the_read_of_a_deposed_leader_confirms_no_lease(fleet: Fleet) -> None:
    leader = fleet.leader()
    leader.runtime.directory.stop()  # so that it does not hear of its successor
    leader.runtime.leadership._renew_at_ms += 1_500
    fleet.etcd.lose_lease(leader.runtime.leadership._lease)
    assert leader.get(b"k") == b"v" and leader.leads
    assert not leader.runtime.reads.confirms_leader


def test_rule_14_nothing_is_granted_while_a_node_of_an_earlier_release_runs(fleet: Fleet) -> None:
    assert not read_node(b'{"id": "n9.1", "address": "n9:1", "entry_version": 5}').has_leases
    fleet.followers()[0].runtime.announce(has_leases=False)
    fleet.run(1_000)
    assert grant_of(fleet.leader()) is None


def test_rule_10_a_new_leader_waits_before_its_first_write(fleet: Fleet) -> None:
    fleet.leader().end()
    successor = fleet.leader()
    began_us = fleet.world.now_us
    successor.write(put(b"k", b"new"))
    assert fleet.world.now_us - began_us >= WAIT_MS * 1000
