"""Fixed seeds of simulated nodes whose log is in etcd, each kind of fault among them."""

import pytest

from tests.sim.complaints import complain
from tests.sim.etcd.faults import EtcdSpirit
from tests.sim.etcd.profiles import FAULTS, KINDS
from tests.sim.run import Totals, run_many, run_seed

CHUNK = 10
CHUNKS = 4
RICH_SEEDS = range(1000, 1600)
"""Seeds of the full mix. They are run until every kind of fault has happened."""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("chunk", range(CHUNKS))
@pytest.mark.exhaustive
def test_seeds(chunk: int) -> None:
    run_many(range(chunk * CHUNK, (chunk + 1) * CHUNK), log="etcd", tell=complain)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.exhaustive
def test_every_kind_of_fault_happens() -> None:
    totals = Totals(KINDS)
    for seed in RICH_SEEDS:
        outcome = run_seed(seed, "everything" if seed % 4 else "restore", log="etcd")
        complain(outcome)
        totals.add(outcome)
        if not totals.missing:
            break
    assert totals.missing == []
    assert totals.counts["undecided"] == 0


def test_the_same_seed_gives_the_same_trace() -> None:
    digests = {run_seed(3, "everything", log="etcd").digest for _ in range(2)}
    assert len(digests) == 1
    assert run_seed(4, "everything", log="etcd").digest not in digests


def test_every_fault_is_implemented() -> None:
    for name in FAULTS:
        assert callable(getattr(EtcdSpirit, name))
