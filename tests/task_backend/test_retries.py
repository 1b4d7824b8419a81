"""Retries, and tasks that a worker does not know."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from django_keyspace.exceptions import InvalidArgument, ValueTooLarge
from django_keyspace.task_backend import retry, run_tasks
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import stored_tasks

Clock = Callable[[float], None]


def statuses() -> list[str]:
    return [result.status for result in run_tasks()]


def test_a_retry_waits_and_only_the_last_attempt_finishes(
    shop: Any, clock: Clock, signals: list[Any], caplog: Any
) -> None:
    result = shop.flaky.enqueue(1)
    assert statuses() == ["READY"]
    assert "ConnectionError: attempt 1" in caplog.text
    clock(60)
    assert statuses() == [status_of(result)] == ["SUCCESSFUL"]
    assert (result.attempts, len(result.errors)) == (2, 1)
    assert result.last_attempted_at - result.started_at == timedelta(seconds=60)
    assert [name for name, _ in signals] == ["enqueued", "started", "started", "finished"]


def test_the_wait_doubles_up_to_an_hour_and_old_tracebacks_shrink(shop: Any, clock: Clock) -> None:
    result = shop.hopeless.enqueue()
    assert statuses() == ["READY"]
    for failures in range(1, 20):
        wait_s = min(5 * 2 ** (failures - 1), 3600)
        clock(wait_s - 0.01)
        assert statuses() == []
        clock(min(wait_s * 1.25, 3600) - wait_s + 0.02)
        assert statuses() == ["READY" if failures < 19 else "FAILED"]
    result.refresh()
    assert [len(error.traceback) > 1000 for error in result.errors] == [False] * 17 + [True] * 3


@pytest.mark.parametrize(
    ("wait", "expected"), [(None, ["FAILED"]), (0, ["READY"] * 4 + ["FAILED"]), (1e300, ["READY"])]
)
def test_the_backoff_decides(shop: Any, wait: Any, expected: list[str]) -> None:
    shop.fail_and_wait.enqueue(wait)
    assert statuses() == expected


def test_a_faulty_backoff_gives_way_to_the_default(shop: Any, clock: Clock, caplog: Any) -> None:
    shop.fail_and_wait.enqueue("soon")
    assert statuses() == ["READY"]
    assert "The result of backoff must be" in caplog.text
    clock(7)
    assert statuses() == ["READY"]


def test_a_task_with_an_unstorable_result_is_not_run_again(site: Site, shop: Any) -> None:
    site.use_store(str(site.folder / "small"), value_bytes_max=200_000)
    results = [shop.unstorable.enqueue(), shop.produce.enqueue(300_000)]
    assert statuses() == list(map(status_of, results)) == ["FAILED", "FAILED"]
    assert [result.errors[0].exception_class for result in results] == [TypeError, ValueTooLarge]


@pytest.mark.parametrize(
    ("call", "sentence"),
    [
        (lambda: retry(max_attempts=0), "max_attempts must be"),
        (lambda: retry(max_attempts="3"), "max_attempts must be"),
        (lambda: retry(backoff=60), "For a fixed wait"),
        (lambda: retry(backoff=asyncio.sleep), "sync function"),
        (lambda: retry(3), "Its arguments are keywords"),
    ],
)
def test_bad_arguments_of_retry(call: Callable[[], object], sentence: str) -> None:
    with pytest.raises(InvalidArgument, match=sentence):
        call()


def test_other_backends_ignore_retry(shop: Any, settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
    assert shop.flaky.enqueue(1).status == "FAILED"


def test_an_unknown_task_waits_for_newer_code_without_using_an_attempt(
    shop: Any, clock: Clock, monkeypatch: Any
) -> None:
    result = shop.flaky.enqueue(0)
    clock(86_400)  # the ten minutes begin when a worker meets it
    with monkeypatch.context() as old_code:
        old_code.delattr(shop, "flaky")
        for _ in range(19):
            assert statuses() == []
            clock(30)
    assert (status_of(result), result.attempts, result.started_at) == ("READY", 0, None)
    assert [error.exception_class for error in result.errors] == [ImportError]
    assert statuses() == [status_of(result)] == ["SUCCESSFUL"]
    assert result.attempts == 1


def test_a_function_that_is_no_task_is_never_called(site: Site, shop: Any, clock: Clock, caplog: Any) -> None:
    shop.note.enqueue("called")
    stored_tasks().update(path="tests.task_backend.shop.plain_note")
    run_tasks()
    clock(600)
    run_tasks()
    assert (stored_tasks().get().status, site.notes()) == ("FAILED", [])
    assert "plain_note is not a task" in caplog.text
