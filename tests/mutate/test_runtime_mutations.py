"""Mutations of the runtime that almost any seed of the simulated cluster notices. All: `python -m tests.mutate --runtime`."""

from __future__ import annotations

import pytest

from .etcd import TABLE as ETCD_TABLE
from .runtime import TABLE, first_seed_of_cluster

QUICK = [
    "answer-before-applied",
    "do-not-wait-for-the-disk",
    "apply-by-own-time",
    "log-without-sessions",
    "forget-what-a-session-saw",
    "full-is-durable",
    "trust-after-power-cut",
    "read-what-is-here",
    "forget-without-snapshots",
    "lead-with-a-backlog",
    "campaign-before-applying",
    "accept-another-term",
    "count-a-learner",
    "count-a-voter-twice",
    "reuse-a-late-reply",
    "claim-before-the-first-commit",
    "claim-before-applying",
    "claim-an-expired-key",
]
ALL = [*TABLE, *ETCD_TABLE]
SEEDS = 200
"""The number of seeds to try, since changes to the package change what a seed does."""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", QUICK)
def test_is_noticed_by_a_seed(name: str) -> None:
    mutation = next(mutation for mutation in ALL if mutation.name == name)
    assert first_seed_of_cluster(mutation, [mutation.seed, *range(SEEDS)]) is not None


def test_names_are_unique() -> None:
    assert len({mutation.name for mutation in ALL}) == len(ALL)
