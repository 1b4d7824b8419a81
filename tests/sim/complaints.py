"""Fails a test with the findings of a simulation."""

from __future__ import annotations

import pytest

from tests.sim.run import Outcome


def complain(outcome: Outcome) -> None:
    if outcome.failure:
        replay_command = f"python -m tests.sim --log {outcome.log} --seed {outcome.seed} --profile {outcome.profile}"
        pytest.fail(f"{replay_command}\n{outcome.failure}", pytrace=False)
