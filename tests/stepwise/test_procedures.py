"""A cluster recovers by itself, wherever a fault interrupts one of its procedures."""

from random import Random

import pytest

from tests.stepwise.procedures import PROCEDURES
from tests.stepwise.steps import Fault
from tests.stepwise.trial import check, interruptions_of

pytestmark = pytest.mark.slow

SAMPLE_SIZE = 4
PARTITIONS = (Fault.SENDER_PARTITION, Fault.RECEIVER_PARTITION)
IMPOSSIBLE = {("compact", Fault.SENDER_POWER), ("compact", Fault.SENDER_PARTITION)}
"""A member compacts its journal without a message, so no step has a sender."""


@pytest.mark.parametrize("procedure", PROCEDURES)
def test_a_sample_of_steps(procedure: str) -> None:
    for interruption in Random(procedure).sample(interruptions_of(procedure), SAMPLE_SIZE):
        check(interruption)


@pytest.mark.exhaustive
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("procedure", PROCEDURES)
def test_every_step(procedure: str, fault: Fault) -> None:
    interruptions = [one for one in interruptions_of(procedure) if one.fault is fault]
    is_possible = (procedure, fault) not in IMPOSSIBLE
    assert bool(interruptions) is is_possible
    for interruption in interruptions:
        check(interruption)


def test_a_member_catches_up_after_its_answer_to_a_snapshot_is_lost() -> None:
    *_, at_the_last_chunk = (
        one
        for one in interruptions_of("install")
        if one.fault is Fault.RECEIVER_PARTITION and one.step.what.startswith("write snapshots/")
    )
    check(at_the_last_chunk)


def test_a_handover_before_a_hold_freezes_no_node() -> None:
    at_the_request = next(one for one in interruptions_of("node-clear") if one.fault is Fault.HANDOVER)
    check(at_the_request)


def test_an_undone_removal_shuts_no_member_out() -> None:
    interruptions = [
        one
        for one in interruptions_of("remove-follower")
        if one.fault in PARTITIONS and one.step.what == "AppendRequest"
    ]
    assert interruptions
    for interruption in interruptions:
        check(interruption)
