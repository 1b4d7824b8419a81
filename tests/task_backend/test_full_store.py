"""A full store refuses new tasks, and is drained all the same."""

import os
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import NoSpace
from django_keyspace.task_backend import run_tasks
from django_keyspace.testing import running_node
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import new_runner, stored_tasks

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True, params=["folder", pytest.param("node", marks=pytest.mark.node)])
def small_store(site: Site, request: pytest.FixtureRequest) -> Any:
    if request.param == "folder":
        site.use_store(str(site.folder / "small"), max_bytes="1M", durability="none")
        yield
        return
    with running_node(max_bytes="1M", durability="none") as node:
        site.use_store(node.location)
        yield


def fill(task: Any, padding_bytes: int) -> int:
    """Enqueue a task until the store is full. Returns how often that worked."""
    count = 0
    with pytest.raises(NoSpace):
        while count < 100_000:
            task.enqueue(str(count), padding="x" * padding_bytes)
            count += 1
    return count


@pytest.mark.parametrize("padding_bytes", [500, 5000, 140_000])
def test_workers_drain_a_full_store_and_reopen_it(site: Site, shop: Any, caplog: Any, padding_bytes: int) -> None:
    count = fill(shop.note, padding_bytes)
    assert count == stored_tasks().count() > 2
    runner = new_runner()
    assert {result.status for result in runner.run_due_tasks()} == {"SUCCESSFUL"}
    assert site.notes() == list(map(str, range(count)))
    assert "is full" in caplog.text
    runner.room.restore_reserve()
    shop.note.enqueue("again")


def test_the_oldest_successful_results_give_way_and_failures_stay(shop: Any) -> None:
    failed = shop.misbehave.enqueue("raise")
    results = [shop.produce.using(priority=number).enqueue(0) for number in range(40)]
    run_tasks()
    room = new_runner().room
    assert room.make()
    assert stored_tasks().count() == 41  # the reserve goes first
    assert room.make()
    assert set(stored_tasks().values_list("id", flat=True)) == {failed.id, *(result.id for result in results[:8])}
    assert (room.make(), room.make()) == (True, False)


def test_a_large_task_can_be_claimed_after_other_data_has_filled_the_store(site: Site, shop: Any) -> None:
    shop.note.enqueue("large", padding="x" * 250_000)
    with pytest.raises(NoSpace):
        for number in range(1000):
            caches["records"].set(f"filler{number}", os.urandom(10_000))
    assert [result.status for result in run_tasks()] == ["SUCCESSFUL"]


def test_a_running_task_can_enqueue_its_successor(site: Site, shop: Any) -> None:
    count = fill(shop.chain, 5000)
    assert {result.status for result in run_tasks()} == {"SUCCESSFUL"}
    assert len(site.notes()) == 2 * count


def test_a_result_that_cannot_fit_fails_its_task(site: Site, shop: Any) -> None:
    result = shop.produce.enqueue(3_000_000)
    shop.note.enqueue("next")
    run_tasks()
    assert (status_of(result), result.errors[0].exception_class, site.notes()) == ("FAILED", NoSpace, ["next"])
