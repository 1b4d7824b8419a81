"""Random schedules with fixed and fresh seeds. See :mod:`.schedules` for the faults and :mod:`.cluster` for the invariants."""

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from .schedules import Schedule

SEEDS = range(30)


def test_rule_50_fixed_seeds_and_every_kind_of_fault() -> None:
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        counts += Schedule(seed).run()
    schedule = Schedule(0)
    missing = {act.__name__ for _, act in schedule.actions} - set(counts)
    assert not missing, f"never happened: {missing}"


@settings(max_examples=25)
@given(seed=st.integers(1_000, 10_000_000), steps=st.integers(50, 600), pre_vote=st.booleans())
def test_chosen_schedules(seed: int, steps: int, pre_vote: bool) -> None:
    Schedule(seed, steps, pre_vote=pre_vote).run()
