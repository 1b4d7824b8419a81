"""Fails a test with the findings of a simulation."""

from __future__ import annotations

import pytest

from tests.sim.run import Outcome


def complain(outcome: Outcome) -> None:
    if outcome.failure:
        pytest.fail(f"python -m tests.sim --log {outcome.log} --seed {outcome.seed}\n{outcome.failure}", pytrace=False)
