"""Cases of background tasks, of the start of a process, and of a site's own tests."""

import subprocess
import sys
import unittest
from typing import Any

from django.core.cache import cache
from django.core.management import call_command
from django.test import TestCase
from django.test.runner import DiscoverRunner

from benchmarks.feature_site.case import REDIS, SQL, Case, Step, write

QUEUED_TASKS = 40
FIRST_CACHE_CALL = "import django; django.setup(); from django.core.cache import cache; cache.set('started', 1)"


def _task(site: Any) -> Any:
    if not site.is_keyspace:
        import django_tasks_db  # noqa: F401 - without it, the peer is left out

    site.models  # noqa: B018 - creates the table of tasks
    from benchmarks.feature_site.tasks import confirm

    return confirm


def _worker_command(site: Any) -> list[str]:
    """Return the command that runs all waiting tasks, and exits."""
    if site.is_keyspace:
        return ["keyspace_worker", "--batch", "--verbosity=0"]
    return ["db_worker", "--batch", "--verbosity=0", "--no-startup-delay", "--no-reload"]


def _run_tasks(site: Any) -> None:
    call_command(*_worker_command(site))


def _empty_queue(site: Any) -> None:
    _task(site)
    _run_tasks(site)


def _fill_queue(site: Any) -> None:
    task = _task(site)
    for number in range(QUEUED_TASKS):
        task.enqueue(number)


def _python(*arguments: str) -> None:
    subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL)


def _test_case(title: str, body: Step, stored: int = 0) -> Case:
    """Return the case of one test of a ``TestCase``, whose class has stored so many objects."""

    def set_up_class(site: Any) -> TestCase:
        model = site.models.Draft

        class Tests(TestCase):
            @classmethod
            def setUpTestData(cls) -> None:
                if stored:
                    model.objects.bulk_create(model.samples(range(site.scaled(stored))))

            def test(self) -> None:
                body(site)

        runner = DiscoverRunner(verbosity=0, interactive=False)
        runner.setup_test_environment()
        site.cleanup.callback(runner.teardown_test_environment)
        site.cleanup.callback(runner.teardown_databases, runner.setup_databases())
        site.cleanup.callback(Tests.doClassCleanups)
        Tests.setUpClass()
        site.cleanup.callback(Tests.tearDownClass)
        return Tests("test")

    def run_test(site: Any) -> None:
        result = unittest.TestResult()
        site.prepared(result)
        for _, report in result.errors + result.failures:
            raise RuntimeError(report)

    return Case(title, run_test, SQL, setup=set_up_class)


def _save_draft(site: Any) -> None:
    (draft,) = site.models.Draft.samples(range(-1, 0))
    draft.save()


CASES = [
    Case("task run by a worker", _run_tasks, SQL, setup=_empty_queue, before=_fill_queue, calls=QUEUED_TASKS),
    Case(
        "start of a task worker", lambda site: _python("-m", "django", *_worker_command(site)), SQL, setup=_empty_queue
    ),
    write("task enqueue", lambda site: site.prepared.enqueue(1), SQL, setup=_task),
    Case("task refresh", lambda site: site.prepared.refresh(), SQL, setup=lambda site: _task(site).enqueue(1)),
    Case("start of a process, to its first cache write", lambda site: _python("-c", FIRST_CACHE_CALL), REDIS),
    _test_case("test that does nothing", lambda site: None, 20),
    _test_case("test that sets a cache key", lambda site: cache.set("tested", 1)),
    _test_case("test that saves beside 20 objects", _save_draft, 20),
    _test_case("test that saves beside 2,000 objects", _save_draft, 2_000),
]
