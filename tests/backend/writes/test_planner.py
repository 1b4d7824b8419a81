"""The planner takes the result False for a refusal only if the call is an ``add``."""

from unittest.mock import Mock

import pytest

from django_keyspace.backend.writes.planner import Planner

VALUE = (1, 0, b"v")


@pytest.fixture
def planner() -> Planner:
    return Planner(alias_state=object(), codec=Mock(), database=3, entry_limit=None)


def test_an_update_that_returns_false_is_not_repeated(planner: Planner) -> None:
    update = ("append", 3, b"k", VALUE, None)
    steps = planner.steps(update)
    assert next(steps) == update
    with pytest.raises(StopIteration) as end:
        steps.send(False)
    assert end.value.value is False


def test_a_refused_add_is_repeated_if_its_key_is_missing(planner: Planner) -> None:
    add = ("set", 3, b"k", VALUE, None, "absent")
    steps = planner.steps(add)
    assert next(steps) == add
    assert steps.send(False) != add  # a safe read of the key, and of UNCOUNTED_KEY
    assert steps.send(([None, None], 0, 0, "")) == add
