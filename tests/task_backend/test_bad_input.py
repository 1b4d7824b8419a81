"""Bad settings and arguments get a clear error, and store nothing."""

import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.tasks import default_task_backend
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_keyspace.exceptions import (
    ValueTooLarge,
)
from django_keyspace.task_backend import run_tasks, task_status, time_limit
from tests.task_backend.conftest import Site
from tests.task_backend.stepping import stored_tasks

NOTE = "tests.task_backend.shop.note"


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"alias": None}, "is missing"),
        ({"alias": "nothing"}, "There is no alias 'nothing'"),
        ({"alias": "default"}, "is evictable"),
        ({"LEASE": 30}, "Did you mean 'lease'?"),
        ({"lease": "30"}, "write 30"),
        ({"lease": None}, "must be a number of seconds"),
        ({"lease": True}, "must be a number of seconds"),
        ({"time_limit": "5m"}, "must be a number of seconds"),
        ({"stalled_after": 0}, "must be a number of seconds"),
        ({"follows_database": "nothing"}, "Name one alias of DATABASES (default"),
        ({"follows_database": ["default"]}, "Name one alias of DATABASES"),
        ({"result_timeout": 0}, "must be a number of seconds"),
        ({"failure_timeout": float("inf")}, "must be a number of seconds"),
    ],
)
def test_bad_options(site: Site, shop: Any, options: dict[str, Any], sentence: str) -> None:
    site.configure(**options)
    (error,) = default_task_backend.check()
    assert (error.id, sentence in error.msg) == ("keyspace.E201", True), error.msg
    with pytest.raises(ImproperlyConfigured):
        shop.note.enqueue("a")
    assert not stored_tasks()


def test_queues_are_a_list_and_entries_share_their_alias(site: Site, settings: Any) -> None:
    assert default_task_backend.check() == []
    site.configure(queues="default")
    assert "must be a list of names" in default_task_backend.check()[0].msg
    settings.CACHES = settings.CACHES | {"other": settings.CACHES["records"]}
    site.configure(alias="other")
    assert "Give all entries one alias" in default_task_backend.check()[0].msg


@pytest.mark.parametrize(
    ("schedule", "sentence"),
    [
        (NOTE, "must be a dict"),
        ({"task": NOTE, "crontab": "* * * * *"}, "Did you mean 'cron'?"),
        ({"cron": "* * * * *"}, "must be a dotted path"),
        ({"task": "no.such.task", "cron": "* * * * *"}, "No module named 'no'"),
        ({"task": "os.getpid", "cron": "* * * * *"}, "is not a task"),
        ({"task": NOTE}, "Write the minute"),
        ({"task": NOTE, "cron": "@reboot"}, "The short names are: @hourly"),
        ({"task": NOTE, "cron": " "}, "Wrong number of fields"),
        ({"task": NOTE, "cron": "61 * * * *"}, "Bad minute"),
        ({"task": NOTE, "cron": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"task": NOTE, "cron": "* * * * *", "args": "a"}, "'args' must be a list"),
        ({"task": NOTE, "cron": "* * * * *", "args": [object()]}, "Unsupported type"),
        ({"task": NOTE, "cron": "* * * * *"}, "missing a required argument"),
    ],
)
def test_bad_schedules_stop_workers_but_not_the_site(site: Site, shop: Any, schedule: Any, sentence: str) -> None:
    pytest.importorskip("cronsim")
    site.configure(schedules={"tick": schedule})
    (error,) = default_task_backend.check()
    assert (error.id, sentence in error.msg) == ("keyspace.E202", True), error.msg
    shop.note.enqueue("a")
    with pytest.raises(CommandError, match="schedules"):
        call_command("keyspace_worker", "--batch")


def test_a_schedule_names_its_extra(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setitem(sys.modules, "cronsim", None)
    site.configure(schedules={"tick": {"task": NOTE, "cron": "* * * * *"}})
    assert "django-keyspace[cron]" in default_task_backend.check()[0].msg


@pytest.mark.parametrize(
    ("call", "error_class", "sentence"),
    [
        (lambda shop: shop.note.enqueue(timezone.now()), TypeError, "must be JSON values"),
        (lambda shop: shop.note.enqueue(word=b"\xff"), ValueError, "must be JSON values"),
        (lambda shop: shop.note.enqueue("x" * 190_000), ValueTooLarge, "pass its key"),
        (lambda shop: shop.misnamed.enqueue("a"), InvalidTask, "A worker could not find this task"),
        (lambda shop: shop.note.using(run_after=timedelta(hours=1)), InvalidTask, "must be a datetime"),
        (lambda shop: shop.note.using(queue_name="x" * 101), InvalidTask, "at most 100"),
        (lambda shop: shop.note.using(queue_name="post"), InvalidTask, "not valid"),
        (lambda shop: time_limit(shop.plain_note), ValueError, r"write @time_limit\(60\)"),
        (lambda shop: time_limit(0), ValueError, "from 0.1 seconds"),
        (lambda shop: time_limit(5)(shop.Order), ValueError, "decorates a task or its function"),
        (lambda shop: task_status("third"), ImproperlyConfigured, "Choices are: default, second"),
        (lambda shop: run_tasks("third"), ImproperlyConfigured, "Choices are: default, second"),
    ],
)
def test_bad_arguments(site: Site, call: Callable[[Any], object], error_class: type[Exception], sentence: str) -> None:
    site.use_store(str(site.folder / "small"), value_bytes_max=200_000)
    with pytest.raises(error_class, match=sentence):
        call(site.shop)
    assert not stored_tasks()
    assert caches["records"].count() == 0


@pytest.mark.parametrize(
    ("flag", "sentence"),
    [
        ("--backend=third", "There is no entry 'third'"),
        ("--backend=immediate", "uses ImmediateBackend"),
        ("--queue-name=default,post", "there is no queue 'post'"),
        ("--queue-name=", "there is no queue ''"),
        ("--interval=nan", "--interval must be"),
        ("--concurrency=-1", "--concurrency must be"),
        ("--concurrency=2", "does not work in call_command"),
        ("--max-tasks=0", "--max-tasks must be"),
    ],
)
def test_bad_flags(site: Site, settings: Any, flag: str, sentence: str) -> None:
    settings.TASKS = settings.TASKS | {"immediate": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
    with pytest.raises(CommandError, match=sentence):
        call_command("keyspace_worker", "--batch", flag)
