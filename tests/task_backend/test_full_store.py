"""A full store refuses new tasks, and is drained all the same."""

import os
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import NoSpace
from django_keyspace.task_backend import run_tasks
from django_keyspace.testing import running_node
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import new_runner, new_upkeep, stored_tasks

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


def fill_share() -> float:
    from django_keyspace.task_backend.history import Fill

    return Fill(new_runner().room).measure()


def fill_with_records(share: float) -> None:
    while fill_share() < share:
        caches["records"].set(os.urandom(8).hex(), os.urandom(6000))


def trim() -> None:
    history = new_upkeep()._history
    while not history.trim():
        pass


def test_history_gives_way_step_by_step(site: Site, shop: Any, clock: Any) -> None:
    old = shop.echo.enqueue()
    run_tasks()
    clock(61)
    recent, failed = shop.echo.enqueue(), shop.misbehave.enqueue("raise")
    run_tasks()
    waiting = shop.echo.enqueue()

    def survivors_at(share: float) -> tuple[set[str], bool]:
        fill_with_records(share)
        trim()
        failed.refresh()
        return set(stored_tasks().values_list("id", flat=True)), bool(failed.errors[0].traceback)

    assert survivors_at(0.8) == ({old.id, recent.id, failed.id, waiting.id}, True)
    assert survivors_at(0.86) == ({recent.id, failed.id, waiting.id}, True)
    clock(30)
    assert survivors_at(0.91) == ({recent.id, failed.id, waiting.id}, False)
    assert survivors_at(0.96) == ({failed.id, waiting.id}, False)
    assert failed.errors[0].exception_class is KeyError
    assert 13 * 86_400 < stored_tasks().get(pk=failed.id).ttl() <= 14 * 86_400 - 30


def test_failures_leave_room_for_the_site(shop: Any) -> None:
    for _ in range(12):
        for _ in range(10):
            shop.fail_loudly.enqueue(8000)
        run_tasks()
        trim()
        caches["records"].set(os.urandom(8).hex(), os.urandom(6000))
    assert stored_tasks().filter(status="FAILED").count() == 120


def test_attempts_do_not_grow_a_task_in_a_nearly_full_store(shop: Any, clock: Any, caplog: Any) -> None:
    result = shop.hopeless.enqueue()
    fill_with_records(0.91)
    sizes = []
    for _ in range(5):
        run_tasks()
        clock(4000)
        sizes.append(len(stored_tasks().get()._state.record))
    assert sizes[-1] - sizes[0] < 20
    assert (status_of(result), result.attempts, [error.traceback for error in result.errors]) == ("READY", 5, [""])
    assert "in hopeless" in caplog.text


def test_a_store_full_of_tasks_that_fail_once_drains(site: Site, shop: Any, caplog: Any) -> None:
    caplog.set_level("ERROR", "django_keyspace.tasks")
    count = fill(shop.fail_once, 500)
    run_tasks()
    assert len(site.notes()) == count
