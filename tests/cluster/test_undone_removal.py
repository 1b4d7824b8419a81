"""A failover undoes a removal that only the former leader had logged."""

import contextlib
from typing import Any

import pytest

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.testing import running_cluster
from tests.node.replicas import incr
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.node, pytest.mark.slow]


def test_former_leader_follows_the_member_that_it_tried_to_remove() -> None:
    with running_cluster(election_timeout_ms=2_000) as cluster:

        def ask(node: Any, *call: Any, timeout_s: float = 5) -> Any:
            with contextlib.suppress(KeyspaceError):
                return cluster.ask(node.node_id, *call, timeout_s=timeout_s)

        def has_taken_over() -> bool:
            ask(cluster.leader(), "transfer_leadership", kept.node_id)
            return cluster.leader() is kept

        former = cluster.leader()
        kept, third = cluster.followers()
        third.kill()
        ask(former, "change_member", "remove", kept.node_id, timeout_s=0.5)
        await_condition(lambda: len(cluster.ask(former.node_id, "members")["nodes"]) == 2)
        former.kill()
        third.start()
        await_condition(has_taken_over)
        cluster.ask(kept.node_id, *incr())
        former.start()
        await_condition(lambda: ask(former, "node_digest") == cluster.ask(kept.node_id, "node_digest"), 30)
        assert len(cluster.ask(former.node_id, "members")["nodes"]) == 3
