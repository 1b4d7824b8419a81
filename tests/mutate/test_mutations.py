"""Every mutation is detected by its named test, and some also by random schedules."""

import pytest

from tests.node.raft.schedules import Schedule

from .table import TABLE, Mutation
from .tool import complaint, complaint_of_test, find_test, first_seed

SEEN_BY_SCHEDULES = ["always-truncate", "vote-for-anybody", "no-2015-correction", "read-without-quorum"]
SEEDS = 1_000
"""The search ends at the first one that notices. For ``read-without-quorum``, about one in a hundred does."""


@pytest.mark.parametrize("mutation", TABLE, ids=lambda mutation: mutation.name)
def test_is_noticed(mutation: Mutation) -> None:
    test = find_test(mutation)
    assert complaint(test) == "", "the test fails without the mutation"
    assert complaint_of_test(mutation)
    assert complaint(test) == "", "the mutation is not undone"


@pytest.mark.parametrize("name", SEEN_BY_SCHEDULES)
@pytest.mark.exhaustive
def test_is_noticed_by_a_schedule(name: str) -> None:
    mutation = next(mutation for mutation in TABLE if mutation.name == name)
    found = first_seed(mutation, SEEDS)
    assert found is not None
    Schedule(found[0]).run()


def test_names_are_unique() -> None:
    assert len({mutation.name for mutation in TABLE}) == len(TABLE)
