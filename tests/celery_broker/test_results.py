"""The result backend, with the tests in the place of a worker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import ConfigurationError
from tests.celery_broker.project import jobs_alias, make_app

celery = pytest.importorskip("celery")


@pytest.fixture
def app(settings: Any, store_folder: Path, tmp_path: Path) -> Iterator[Any]:
    settings.CACHES = {**settings.CACHES, "jobs": jobs_alias(store_folder)}
    with make_app(tmp_path) as app:
        yield app


def take_jobs(app: Any) -> list[Any]:
    """Empty the queue, and return its jobs as a worker's requests."""
    from celery.app.task import Context

    with app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get("celery", no_ack=True), None)
        return [Context(each.headers, args=each.payload[0], **each.payload[2]) for each in messages]


def start_chord(app: Any, size: int) -> Any:
    total = app.tasks["total"]
    return celery.chord([total.s([]) for _ in range(size)], total.s(), app=app).delay()


@pytest.mark.parametrize("expires", [86_400, 0, None])
def test_results_are_stored_until_they_expire_or_are_forgotten(app: Any, expires: int | None) -> None:
    app.conf.result_expires = expires
    app.backend.mark_as_done("id", {"sum": (1, 2)})
    assert app.AsyncResult("id").result == {"sum": [1, 2]}
    assert caches["jobs"].ttl("celery-task-meta-id") == (pytest.approx(expires, rel=0.01) if expires else None)
    app.AsyncResult("id").forget()
    assert caches["jobs"].list_keys() == []


def test_a_chord_counts_a_redelivered_task_once(app: Any) -> None:
    result = start_chord(app, 2)
    first, second = take_jobs(app)
    for job, value, callbacks in [(second, 2, []), (second, 2, []), (first, 1, [[[1, 2]]]), (first, 1, [])]:
        app.backend.mark_as_done(job.id, value, job)
        assert [callback.args for callback in take_jobs(app)] == callbacks
        assert result.state == "PENDING"


def test_a_saved_group_outlasts_its_chord(app: Any) -> None:
    group = start_chord(app, 2).parent.save()
    for job in take_jobs(app):
        app.backend.mark_as_done(job.id, 1, job)
    assert len(take_jobs(app)) == 1 and app.GroupResult.restore(group.id).completed_count() == 2
    group.delete()
    assert app.GroupResult.restore(group.id) is None


def test_an_unfinished_chord_can_outlive_other_results(app: Any) -> None:
    app.conf.update(result_expires=600, result_chord_expires=86_400)
    if not hasattr(app.backend, "chord_expires"):
        pytest.skip("This release of Celery lacks the setting.")
    start_chord(app, 2)
    job, _ = take_jobs(app)
    app.backend.mark_as_done(job.id, 1, job)
    for key in (f"celery-task-meta-{job.id}", f"celery-taskset-meta-{job.group}", f"chord-unlock-{job.group}"):
        assert caches["jobs"].ttl(key) > 600


def test_a_failed_task_fails_its_chord(app: Any) -> None:
    result = start_chord(app, 1)
    (job,) = take_jobs(app)
    with pytest.raises(KeyError, match="missing"):
        result.get(
            interval=0, on_interval=lambda *_: app.backend.mark_as_failure(job.id, KeyError("missing"), request=job)
        )
    assert (result.state, take_jobs(app)) == ("FAILURE", [])
    assert caches["jobs"].list_keys("chord-unlock-") == []


def test_a_stored_chord_can_be_finished(app: Any) -> None:
    from celery.app.task import Context

    caches["jobs"].hset("chord-unlock-g", mapping={"": 2, "a": 1})
    caches["jobs"].set("celery-task-meta-a", '{"status": "SUCCESS", "result": 1}')
    group = '{"result": [["g", null], [[["a", null], null], [["b", null], null]]]}'
    caches["jobs"].set("celery-taskset-meta-g", group)
    app.backend.mark_as_done("b", 2, Context(id="b", group="g", chord=app.tasks["total"].s()))
    assert [callback.args for callback in take_jobs(app)] == [[[1, 2]]]


def test_results_and_chords_of_django_celery_results_carry_over(app: Any, settings: Any, tmp_path: Path) -> None:
    pytest.importorskip("django_celery_results")
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django_celery_results"]
    with make_app(tmp_path) as before:
        before.conf.result_backend = "django-cache"
        start_chord(before, 2)
        unlock, first, second = take_jobs(app)
        before.backend.mark_as_done(first.id, 1, first)
        before.backend.mark_as_failure("failed", KeyError("missing"))
    app.backend.mark_as_done(second.id, 2, second)
    assert (unlock.task, take_jobs(app)) == ("celery.chord_unlock", [])  # that task sends the callback
    assert app.ResultSet([app.AsyncResult(first.id), app.AsyncResult(second.id)]).get() == [1, 2]
    assert isinstance(app.AsyncResult("failed").result, KeyError)


def test_an_unknown_alias_is_refused_by_name(app: Any) -> None:
    app.conf.cache_backend = "nothing"
    with pytest.raises(ConfigurationError, match="no alias 'nothing'"):
        app.AsyncResult("id").ready()
