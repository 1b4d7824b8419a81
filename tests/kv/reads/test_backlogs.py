"""The next jobs of a backlog cost what the backlog does, however long the history is."""

from typing import Any

import pytest
from django.db import models

from django_keyspace import kv
from django_keyspace.kv import registry
from django_keyspace.store.reads import scans
from tests.kv.scan_limits import shrink_pages

BACKLOG = 30


class Job(kv.Model):
    status = models.TextField(db_index=True)
    priority = models.IntegerField(db_index=True)
    created = models.IntegerField(db_index=True)
    region = models.IntegerField()

    class Meta:
        app_label = "backlog"


class QueuedJob(kv.Model):
    status = models.TextField()
    priority = models.IntegerField()
    created = models.IntegerField(db_index=True)
    region = models.IntegerField()

    class Meta:
        app_label = "backlog"
        indexes = [("status", "priority")]


registry.forget(Job)
registry.forget(QueuedJob)


@pytest.fixture
def rows_read(monkeypatch: pytest.MonkeyPatch, embedded_alias: None) -> list[bytes]:
    """Collects the rows that scans list."""
    rows: list[bytes] = []
    read_page = scans._Snapshot.page

    def note_page(*arguments: Any) -> Any:
        page = read_page(*arguments)
        rows.extend(page.rows)
        return page

    shrink_pages(monkeypatch)
    monkeypatch.setattr(scans._Snapshot, "page", note_page)
    return rows


@pytest.mark.parametrize("model", [Job, QueuedJob])
@pytest.mark.parametrize("conditions", [{}, {"region": 1}])
@pytest.mark.parametrize("order", [("created",), ("-priority", "created")])
def test_a_longer_history_costs_nothing(rows_read: list[bytes], model: Any, conditions: Any, order: Any) -> None:
    model.objects.bulk_create(model(status="new", priority=n % 3, created=n, region=n % 2) for n in range(BACKLOG))
    waiting = model.objects.filter(status="new", **conditions)
    first_jobs = sorted(waiting, key=lambda job: (-job.priority if "-priority" in order else 0, job.created))[:3]
    costs = []
    for years_ago in (1, 2):
        history = (model(status="done", priority=n % 3, created=n - 1000 * years_ago, region=1) for n in range(450))
        model.objects.bulk_create(history)
        rows_read.clear()
        assert list(waiting.order_by(*order)[:3]) == first_jobs
        costs.append(len(rows_read))
    assert costs[1] <= costs[0]


def test_pages_of_a_run_that_comes_late(rows_read: list[bytes]) -> None:
    """The walk through ``created`` gives way to the run of urgent jobs, which the client then sorts and slices."""
    Job.objects.bulk_create(Job(pk=n, status="new", priority=int(n >= 300), created=n, region=0) for n in range(320))
    urgent_first = Job.objects.order_by("-priority", "created").values_list("pk", flat=True)
    expected = [*range(300, 320), *range(300)]
    for low in (0, 4, 18):
        assert list(urgent_first[low : low + 4]) == expected[low : low + 4]
