"""What Django documents about tasks, and how they join transactions."""

import asyncio
import contextlib
import contextvars
import gc
import logging
import signal
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.tasks import default_task_backend
from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
from django.tasks.signals import task_finished, task_started
from django.utils import timezone, translation

from django_keyspace import kv
from django_keyspace.exceptions import NotSupported
from django_keyspace.task_backend import run_tasks
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import claim_and_stall, new_runner, stored_tasks

Clock = Callable[[float], None]


def test_a_task_runs_once_and_keeps_its_result(shop: Any, signals: list[Any]) -> None:
    result = shop.echo.enqueue(1, (None, ""), b"text", 2**70, "\udc80", key={"a": 0.5})
    assert (status_of(result), result.attempts, result.started_at) == ("READY", 0, None)
    (attempt,) = run_tasks()
    assert (status_of(result), attempt.id, result.attempts, result.errors) == ("SUCCESSFUL", result.id, 1, [])
    assert (
        result.return_value == attempt.return_value == [[1, [None, ""], "text", 2**70, "\udc80"], {"key": {"a": 0.5}}]
    )
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert signals == [("enqueued", "READY"), ("started", "RUNNING"), ("finished", "SUCCESSFUL")]
    assert run_tasks() == []


def test_async_forms(shop: Any) -> None:
    result = asyncio.run(shop.describe.aenqueue())
    run_tasks()
    asyncio.run(result.arefresh())
    assert result.return_value == [result.id, 1, "RUNNING"]
    assert asyncio.run(shop.describe.aget_result(result.id)).status == "SUCCESSFUL"


def test_tasks_start_by_priority_and_then_by_age_across_queues(site: Site, shop: Any) -> None:
    shop.note.using(priority=100, run_after=timezone.now() + timedelta(days=1)).enqueue("tomorrow")
    for number in range(20):
        shop.note.using(queue_name=["mail", "default"][number % 2]).enqueue(number)
    shop.note.using(priority=-100).enqueue("low")
    shop.note.using(priority=7.0, queue_name="mail").enqueue("high")
    run_tasks()
    assert site.notes() == ["high", *map(str, range(20)), "low"]


def test_a_frozen_clock_keeps_the_order(site: Site, shop: Any, clock: Clock) -> None:
    for number in range(10):
        shop.note.enqueue(number)
    run_tasks()
    assert site.notes() == list(map(str, range(10)))


@pytest.mark.parametrize("use_tz", [True, False])
def test_a_deferred_task_waits_for_its_moment(shop: Any, clock: Clock, settings: Any, use_tz: bool) -> None:
    settings.USE_TZ = use_tz
    moment = timezone.now() + timedelta(hours=1)
    result = shop.note.using(run_after=moment, priority=3, queue_name="mail").enqueue("late")
    clock(3599)
    assert run_tasks() == []
    clock(1)
    assert len(run_tasks()) == 1
    task = shop.note.get_result(result.id).task
    assert (task.run_after, task.priority, task.queue_name, task.func) == (moment, 3, "mail", shop.note.func)


def test_entries_and_queues_keep_their_tasks_apart(site: Site, shop: Any) -> None:
    shop.note.using(backend="second").enqueue("second")
    shop.note.using(queue_name="mail").enqueue("mail")
    shop.chain.enqueue("default")
    list(new_runner(["default"]).run_due_tasks())
    assert site.notes() == ["default", "after-default"]
    assert [result.args for result in run_tasks()] == [["mail"]]
    assert [(result.args, result.backend) for result in run_tasks("second")] == [(["second"], "second")]


def test_any_queue_is_served_without_a_list_and_after_its_removal(site: Site, shop: Any) -> None:
    site.configure(queues=[])
    shop.note.using(queue_name="odd").enqueue("odd")
    site.configure(queues=["default"])
    shop.note.enqueue("usual")
    assert [result.task.queue_name for result in run_tasks()] == ["default", "odd"]


def test_results_are_found_by_their_uuid_only(shop: Any) -> None:
    result = shop.note.enqueue("a")
    assert shop.note.get_result(uuid.UUID(result.id)).id == result.id
    with pytest.raises(TaskResultMismatch):
        shop.echo.get_result(result.id)
    for unknown_id in (str(uuid.uuid4()), "", None, 0, "\udc80", "a" * 5000):
        with pytest.raises(TaskResultDoesNotExist):
            default_task_backend.get_result(unknown_id)


def test_only_finished_tasks_expire(site: Site, shop: Any) -> None:
    site.configure(result_timeout=1000, failure_timeout=timedelta(seconds=5000))
    results = [shop.note.enqueue("a"), shop.misbehave.enqueue("raise"), shop.flaky.enqueue(1)]
    run_tasks()
    results += [shop.note.enqueue("running"), shop.note.enqueue("waiting")]
    claim_and_stall()
    seconds_left = [stored_tasks().get(pk=result.id).ttl() for result in results]
    assert seconds_left == [pytest.approx(1000, abs=200), pytest.approx(5000, abs=200), None, None, None]


@pytest.mark.parametrize(("how", "error_class"), [("raise", KeyError), ("exit", SystemExit), ("shout", ValueError)])
def test_a_failure_is_stored_and_logged(
    shop: Any, caplog: Any, monkeypatch: pytest.MonkeyPatch, how: str, error_class: type
) -> None:
    # The log must stay out of the test's report, because pytest-xdist cannot send a lone surrogate.
    logger = logging.getLogger("django.tasks")
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    result = shop.misbehave.enqueue(how)
    assert [attempt.status for attempt in run_tasks()] == [status_of(result)] == ["FAILED"]
    (error,) = result.errors
    assert error.exception_class is error_class
    assert "in misbehave" in error.traceback
    assert len(error.traceback.encode()) <= 10_000
    (record,) = (record for record in caplog.records if record.levelno == logging.ERROR)
    assert (record.name, record.exc_info[0]) == ("django.tasks", error_class)


def test_ctrl_c_ends_run_tasks(shop: Any) -> None:
    shop.misbehave.enqueue("interrupt")
    former_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_tasks()
    finally:
        signal.signal(signal.SIGINT, former_handler)


def test_a_failing_receiver_does_not_fail_the_task(shop: Any) -> None:
    def fail(**details: object) -> None:
        raise RuntimeError

    shop.note.enqueue("a")
    with contextlib.ExitStack() as stack:
        for task_signal in (task_started, task_finished):
            task_signal.connect(fail)
            stack.callback(task_signal.disconnect, fail)
        assert [result.status for result in run_tasks()] == ["SUCCESSFUL"]


def test_a_task_commits_or_vanishes_with_its_block(site: Site, shop: Any, signals: list[Any]) -> None:
    with pytest.raises(ZeroDivisionError), kv.atomic(using="records"):
        shop.note.enqueue("undone")
        raise ZeroDivisionError
    with kv.atomic(using="records"):
        result = shop.note.enqueue("kept")
        with pytest.raises(ZeroDivisionError), kv.atomic(using="records"):
            shop.note.enqueue("savepoint")
            raise ZeroDivisionError
        assert (status_of(result), signals) == ("READY", [])
        with pytest.raises(NotSupported, match="after the block"):
            run_tasks()
    assert signals == [("enqueued", "READY")]
    run_tasks()
    assert site.notes() == ["kept"]


def test_an_async_block_covers_its_task(site: Site, shop: Any) -> None:
    async def order(name: str) -> None:
        async with kv.atomic(using="records"):
            await shop.note.aenqueue(name)
            await shop.Order.objects.acreate(id="only")

    asyncio.run(order("first"))
    with pytest.raises(kv.DuplicateValue):
        asyncio.run(order("second"))
    run_tasks()
    assert site.notes() == ["first"]


def test_a_block_is_not_disturbed_by_workers_and_other_senders(site: Site, shop: Any) -> None:
    def rival() -> None:
        shop.note.enqueue("rival")
        run_tasks()
        new_runner().room.make()

    with kv.atomic(using="records"):
        shop.note.enqueue("mine")
        contextvars.Context().run(rival)
    run_tasks()
    assert site.notes() == ["rival", "mine"]


def test_a_block_of_another_alias_refuses_a_task(shop: Any) -> None:
    with kv.atomic(using="default"), pytest.raises((NotSupported, kv.NotSupported), match="records"):
        shop.note.enqueue("a")
    assert not stored_tasks()


@pytest.mark.parametrize("is_activated", [False, True])
def test_a_task_leaves_no_language_or_time_zone(shop: Any, settings: Any, is_activated: bool) -> None:
    settings.TIME_ZONE = "UTC"
    for _ in range(2):
        shop.swap_locale.enqueue("de", "Asia/Tokyo")
    with contextlib.ExitStack() as stack:
        if is_activated:
            stack.enter_context(translation.override("fr"))
            stack.enter_context(timezone.override("Europe/Paris"))
        expected = ["fr", "Europe/Paris"] if is_activated else [settings.LANGUAGE_CODE, "UTC"]
        assert [result.return_value for result in run_tasks()] == [expected] * 2


def test_a_failed_task_frees_its_objects_without_a_collection(shop: Any, caplog: Any) -> None:
    shop.fail_with_a_picture.enqueue()
    gc.disable()
    try:
        run_tasks()
        assert not shop.Picture.living
    finally:
        gc.enable()
    assert "in _convert" in caplog.text


def test_tracking_everything_skips_tasks(shop: Any, monkeypatch: Any) -> None:
    from django_keyspace.backend.tagging import tracking

    monkeypatch.setattr(tracking, "tracked_tags", set())
    tracker = tracking.Tracker(lambda *arguments: None)
    tracker._tracks_all = True
    tracker._update_tracked_tags()
    assert tracking.tracked_tags == {"task_shop.order"}
