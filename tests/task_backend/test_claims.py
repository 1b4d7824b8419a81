"""Leases, rescues, races and lost replies, one step at a time."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from django_keyspace import kv
from django_keyspace.exceptions import NoConnection, NoSpace, UnknownOutcome
from django_keyspace.task_backend import WorkerLost, run_tasks
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import claim_and_stall, intercept, new_runner, new_upkeep, new_worker, stored_tasks

Clock = Callable[[float], None]


def rescue() -> None:
    new_upkeep()._rescue()


def lose_worker(clock: Clock) -> None:
    claim_and_stall()
    for _ in range(2):
        clock(31)
        rescue()


def test_a_rescue_takes_two_leases_and_keeps_the_place(site: Site, shop: Any, clock: Clock) -> None:
    result = shop.note.enqueue("first")
    claim_and_stall()
    clock(1)
    shop.note.enqueue("second")
    for seconds, expected in [(28, "RUNNING"), (1000, "RUNNING"), (29, "RUNNING"), (2, "READY")]:
        clock(seconds)
        rescue()
        assert status_of(result) == expected
    run_tasks()
    assert site.notes() == ["first", "second"]
    assert (status_of(result), result.attempts, result.errors[0].exception_class) == ("SUCCESSFUL", 2, WorkerLost)


def test_a_renewal_withdraws_the_first_step_of_a_rescue(shop: Any, clock: Clock) -> None:
    result = shop.note.enqueue("a")
    upkeep = new_upkeep(claim_and_stall())
    for _ in range(3):
        clock(1000)
        rescue()
        upkeep._renew()
    assert (status_of(result), result.errors) == ("RUNNING", [])


def test_a_worker_that_has_just_seen_an_outage_takes_no_task(shop: Any, clock: Clock, monkeypatch: Any) -> None:
    def refuse(send: Any, *call: Any) -> None:
        raise NoConnection("The node is down.")

    result = shop.note.enqueue("a")
    claim_and_stall()
    upkeep = new_upkeep()
    clock(31)
    upkeep._rescue_and_fire()
    with monkeypatch.context() as outage:
        intercept(outage, refuse)
        upkeep._rescue_and_fire()
    clock(31)
    upkeep._rescue_and_fire()
    assert status_of(result) == "RUNNING"
    upkeep._outage_s -= 31
    upkeep._rescue_and_fire()
    assert status_of(result) == "READY"


def test_a_full_store_is_no_outage_that_delays_a_rescue(shop: Any, clock: Clock) -> None:
    def refuse() -> float:
        raise NoSpace("The store is full.")

    result = shop.note.enqueue("a")
    claim_and_stall()
    upkeep = new_upkeep()
    for _ in range(2):
        clock(31)
        upkeep._try(refuse)
        upkeep._rescue()
    assert status_of(result) == "READY"


def test_the_third_loss_fails_a_task(shop: Any, clock: Clock, signals: list[Any]) -> None:
    result = shop.hopeless.enqueue()
    for expected in ("READY", "READY", "FAILED"):
        lose_worker(clock)
        assert status_of(result) == expected
    assert [error.exception_class for error in result.errors] == [WorkerLost] * 3
    assert signals[1:] == [("finished", "FAILED")]


def test_losses_use_up_no_retries(shop: Any, clock: Clock) -> None:
    result = shop.flaky.enqueue(4)
    lose_worker(clock)
    lose_worker(clock)
    for _ in range(3):
        run_tasks()
        clock(60)
    assert (status_of(result), result.attempts) == ("SUCCESSFUL", 5)


@pytest.mark.parametrize("has_successor", [True, False])
def test_a_lost_claim_writes_nothing(shop: Any, clock: Clock, caplog: Any, has_successor: bool) -> None:
    result = shop.describe.enqueue()
    frozen = new_runner()
    run_attempt = frozen.run_attempt

    def stall_first(attempt: Any) -> Any:
        frozen.run_attempt = run_attempt
        for _ in range(2):
            clock(31)
            rescue()
        if has_successor:
            claim_and_stall()
        new_upkeep(frozen)._renew()
        return run_attempt(attempt)

    frozen.run_attempt = stall_first
    return_values = [attempt.return_value for attempt in frozen.run_due_tasks()]
    assert "the outcome of this attempt is dropped" in caplog.text
    if has_successor:
        assert (status_of(result), return_values) == ("RUNNING", [])
    else:
        assert return_values == [[result.id, 2, "RUNNING"]]


def test_the_loser_of_a_race_still_stores_its_outcome(site: Site, shop: Any, monkeypatch: Any) -> None:
    results = [shop.note.enqueue(name) for name in "abc"]
    commits = []

    def steal_the_second(send: Any, *call: Any) -> Any:
        if call[0] == "atomic":
            commits.append(call)
            if len(commits) == 2:
                claim_and_stall()
        return send(*call)

    intercept(monkeypatch, steal_the_second)
    run_tasks()
    assert (site.notes(), list(map(status_of, results))) == (["a", "c"], ["SUCCESSFUL", "RUNNING", "SUCCESSFUL"])
    assert len(commits) == 5  # the rival's, the lost one, and three for two tasks


@pytest.mark.parametrize("has_arrived", [True, False])
@pytest.mark.parametrize("failing_commit", range(1, 6))
def test_a_lost_reply_neither_loses_nor_repeats_a_task(
    site: Site, shop: Any, monkeypatch: Any, signals: list[Any], failing_commit: int, has_arrived: bool
) -> None:
    results = [shop.chain.enqueue("a"), shop.note.enqueue("b")]
    commits = []

    def lose_reply(send: Any, *call: Any) -> Any:
        if call[0] == "atomic":
            commits.append(call)
            if len(commits) == failing_commit:
                if has_arrived:
                    send(*call)
                raise UnknownOutcome("The reply was lost.")
        return send(*call)

    intercept(monkeypatch, lose_reply)
    monkeypatch.setattr("django_keyspace.task_backend.worker._OUTAGE_PAUSE_S", 0)
    list(new_worker().run_due_tasks())
    assert len(commits) > failing_commit
    assert site.notes() == ["a", "b", "after-a"]
    assert [(status_of(result), result.attempts) for result in results] == [("SUCCESSFUL", 1)] * 2
    assert signals.count(("finished", "SUCCESSFUL")) == 3


def test_a_task_costs_one_commit_and_a_claim_ignores_the_crowd(shop: Any, monkeypatch: Any) -> None:
    calls: list[tuple[str, int]] = []

    def count(send: Any, *call: Any) -> Any:
        reply = send(*call)
        calls.append((call[0], len(reply[0]) if call[0] == "list" else 0))
        return reply

    def cost_of_ten_tasks() -> list[tuple[str, int]]:
        for number in range(10):
            shop.note.enqueue(number)
        calls.clear()
        assert len(run_tasks()) == 10
        return [call for call in calls if call[0] != "get_many"]

    def add_deferred(count: int) -> None:
        with kv.atomic(using="records"):
            for number in range(count):
                shop.note.using(priority=50, run_after=timezone.now() + timedelta(days=1)).enqueue(number)

    add_deferred(20)
    intercept(monkeypatch, count)
    cost = cost_of_ten_tasks()
    assert cost.count(("atomic", 0)) == 11
    add_deferred(300)
    assert cost_of_ten_tasks() == cost


def test_tasks_that_were_read_ahead_run_as_they_are_stored_now(site: Site, shop: Any) -> None:
    results = [shop.note.enqueue(name) for name in "abcdef"]
    attempts = new_runner().run_due_tasks()
    next(attempts)
    stored_tasks().filter(pk=results[3].id).update(args='["changed"]')
    stored_tasks().filter(pk=results[4].id).delete()
    list(attempts)
    assert site.notes() == ["a", "b", "c", "changed", "f"]


def test_losses_widen_the_choice_within_the_highest_priority(shop: Any) -> None:
    for number in range(8):
        shop.note.using(priority=number // 4).enqueue(number)
    keys = [task.key_bytes() for task in stored_tasks().order_by("id")]
    picker = new_runner()._picker
    for _ in range(3):
        picker.note_loss()
    assert {picker.pick()[0] for _ in range(100)} == set(keys[4:])
    for _ in range(40):
        picker.note_win()
    assert {picker.pick()[0] for _ in range(20)} == {keys[4]}
