"""Mutations that show only when a fault interrupts a procedure at a certain step. ``tests/stepwise/`` must notice them."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django_keyspace.exceptions import NoConnection
from django_keyspace.node.server import scripts
from tests.mutate.runtime import NamedTest, RuntimeMutation


class StepwiseTest(NamedTest):
    """A test, and its file in ``tests/stepwise/``."""

    def __str__(self) -> str:
        return f"tests/stepwise/{self.file}::{self.name}"


def refuse_an_applied_snapshot(original: Any) -> Any:
    def begin(receiver: Any, begin: Any, applied_index: int) -> Any:
        if begin.last_index <= applied_index:
            return receiver._refuse(begin.transfer, "this node has applied it")
        return original(receiver, begin, applied_index)

    return begin


def wait_for_a_refused_hold(original: Any) -> Any:
    @contextmanager
    def exclusive(orderer: Any, wait_s: float) -> Iterator[Any]:
        begun = scripts.Future()
        try:
            with original(orderer, wait_s) as write_many:
                begun.set_result(None)
                yield write_many
        finally:
            with suppress(NoConnection):
                orderer._call_on_loop(begun.result)

    return exclusive


def trust_the_latest_change(original: Any) -> Any:
    return lambda member: member.membership()


TABLE = [
    RuntimeMutation(
        "refuse-an-applied-snapshot",
        "refuses a snapshot that it has applied, so that a leader which missed its answer never learns its position",
        "node.state.snapshot_transfer.SnapshotReceiver._on_begin",
        refuse_an_applied_snapshot,
        StepwiseTest("test_procedures.py", "test_a_member_catches_up_after_its_answer_to_a_snapshot_is_lost"),
    ),
    RuntimeMutation(
        "wait-for-a-refused-hold",
        "waits on its event loop for a hold that was refused",
        "node.server.scripts._LogOrderer.exclusive",
        wait_for_a_refused_hold,
        StepwiseTest("test_procedures.py", "test_a_handover_before_a_hold_freezes_no_node"),
    ),
    RuntimeMutation(
        "shut-out-before-the-commit",
        "refuses the links of a member whose removal is not committed",
        "node.cluster.node.RaftMember.committed_membership",
        trust_the_latest_change,
        StepwiseTest("test_procedures.py", "test_an_undone_removal_shuts_no_member_out"),
    ),
]
