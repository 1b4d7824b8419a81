"""Copies, twins and moves of data folders in the simulated cluster."""

from collections import Counter

import pytest

from tests.sim.run import run_seed

SEEDS = range(24)
KINDS = ("fault:copy", "fault:twin", "fault:move", "older_copy", "twin_ended", "members:move")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_copied_and_moved_folders_lose_nothing() -> None:
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        outcome = run_seed(seed, "places")
        if outcome.failure:
            pytest.fail(f"python -m tests.sim --seed {seed} --profile places\n{outcome.failure}", pytrace=False)
        counts.update(outcome.counts)
    assert [kind for kind in KINDS if not counts[kind]] == []
