"""The typed steps say the same as the table of operations."""

import inspect

import pytest

from django_keyspace.operations import OPERATIONS, ops
from django_keyspace.operations.steps import run_steps

STEPS = dict(inspect.getmembers(ops, inspect.isgeneratorfunction))
BUILT_ELSEWHERE = {
    "scan",
    "list_range",
    "in_state",
    "end_state",
    "set_tagged",
    "once",
    "script",
    "cull",
    "sweep",
    "evict",
    "free_leftovers",
    "forget",
    "expire_sessions",
    "collection_read",
    "collection_write",
}


@pytest.mark.parametrize("name", sorted(set(OPERATIONS) - BUILT_ELSEWHERE))
def test_a_step_yields_its_operation_with_the_arguments_in_order(name: str) -> None:
    parameters = [parameter for parameter, _ in OPERATIONS[name].parameters]
    step = STEPS["list_page" if name == "list" else name]
    assert list(inspect.signature(step).parameters) == parameters
    assert run_steps(step(*parameters), lambda call: call) == (name, *parameters)


def test_every_step_is_an_operation() -> None:
    assert len(STEPS) == len(OPERATIONS) - len(BUILT_ELSEWHERE)
