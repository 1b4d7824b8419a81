"""Fails a test with the findings of a simulation."""

import pytest

from tests.sim.run import Outcome


def complain(outcome: Outcome) -> None:
    if outcome.failure:
        pytest.fail(f"{outcome.replay_command}\n{outcome.failure}", pytrace=False)
