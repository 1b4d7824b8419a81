"""The result backend, with the tests in the place of a worker."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from django.core.cache import caches

from django_keyspace.checks import check_aliases
from django_keyspace.exceptions import ConfigurationError
from tests.celery_broker.project import jobs_alias, make_app
from tests.support.waiting import await_condition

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


def test_several_results_take_the_same_ids_as_one(app: Any) -> None:
    shared = uuid4()
    task_ids = ["text", b"bytes", uuid4(), shared, str(shared)]
    for task_id, number in zip(task_ids, [1, 2, 3, 4, 4], strict=True):
        app.backend.mark_as_done(task_id, number)
    assert app.ResultSet(list(map(app.AsyncResult, task_ids))).get(timeout=0.01) == [1, 2, 3, 4, 4]
    assert [app.AsyncResult(task_id).get(timeout=0.01) for task_id in task_ids] == [1, 2, 3, 4, 4]


def test_durations_may_be_decimals(app: Any) -> None:
    app.conf.result_expires = Decimal("3600.5")
    result = start_chord(app, 2)
    with pytest.raises(celery.exceptions.TimeoutError):
        result.get(timeout=Decimal("0.02"), interval=Decimal("0.001"))
    app.backend._renew_group(result.parent.id, group_ttl_s=1)
    assert caches["jobs"].ttl(app.backend.get_key_for_group(result.parent.id)) > 3600


def run_first_attempt(app: Any) -> None:
    """Run a task with the id "id" as a worker does. It sends its next attempt, and then stores RETRY."""
    from celery.app.trace import build_tracer

    trace = build_tracer("attempts", app.tasks["attempts"], app=app)
    trace("id", (), {}, {"id": "id", "delivery_info": {"routing_key": "celery"}})


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize("follows_read", [False, True])
@pytest.mark.parametrize("newer", ["SUCCESS", "FAILURE"])
def test_a_late_retry_does_not_replace_the_result_of_the_next_attempt(
    app: Any, monkeypatch: pytest.MonkeyPatch, is_tracked: bool, follows_read: bool, newer: str
) -> None:
    app.conf.timezone = "America/New_York"
    backend = app.backend
    real_get = backend.get

    def run_next_attempt_if_sent() -> None:
        for job in take_jobs(app):
            with ThreadPoolExecutor(1) as other_worker:
                other_worker.submit(backend.store_result, job.id, None, newer).result()

    def get(key: str) -> Any:
        if not follows_read:
            run_next_attempt_if_sent()
        value = real_get(key)
        run_next_attempt_if_sent()
        return value

    if is_tracked:
        backend.mark_as_started("id")
    monkeypatch.setattr(backend, "get", get)
    run_first_attempt(app)
    assert app.AsyncResult("id").state == newer


@pytest.mark.parametrize("earlier", [None, "STARTED", "RETRY", "FAILURE"])
def test_retry_replaces_the_state_of_an_earlier_run(app: Any, earlier: str | None) -> None:
    app.conf.timezone = "Asia/Tokyo"
    if earlier:
        app.backend.store_result("id", None, earlier)
        caches["jobs"].touch("celery-task-meta-id", 60)
        stored_s = time.time()
        await_condition(lambda: time.time() > stored_s)  # the clock of Windows is coarse
    run_first_attempt(app)
    assert app.AsyncResult("id").state == "RETRY"
    assert caches["jobs"].ttl("celery-task-meta-id") == pytest.approx(86_400, rel=0.01)


def test_a_retry_is_sent_before_any_wait_for_the_results(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    real_get = app.backend.get
    sent_before_each_read = []

    def get(key: str) -> Any:
        sent_before_each_read.append(len(take_jobs(app)))
        return real_get(key)

    monkeypatch.setattr(app.backend, "get", get)
    run_first_attempt(app)
    assert sent_before_each_read[0] == 1


def test_a_subclass_stores_each_state_in_its_own_way(app: Any) -> None:
    class Prefixed(type(app.backend)):
        def get(self, key: str) -> Any:
            return super().get(f"site:{key}")

        def set(self, key: str, value: Any) -> None:
            super().set(f"site:{key}", value)

    backend = Prefixed(app=app)
    for state in ("STARTED", "RETRY", "SUCCESS"):
        backend.store_result("id", None, state)
        assert backend.get_state("id") == state
    assert caches["jobs"].list_keys() == ["site:celery-task-meta-id"]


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
    start_chord(app, 2)
    job, _ = take_jobs(app)
    app.backend.mark_as_done(job.id, 1, job)
    for key in (f"celery-task-meta-{job.id}", f"celery-taskset-meta-{job.group}", f"chord-unlock-{job.group}"):
        assert caches["jobs"].ttl(key) > 600


@pytest.fixture(params=[86_400, 0])
def patient_app(request: pytest.FixtureRequest, app: Any) -> Any:
    """An app that keeps results for 600 seconds, and unfinished chords for longer."""
    app.conf.update(result_expires=600, result_chord_expires=request.param)
    return app


def lasting_keys() -> list[str]:
    """Return the result backend's keys that have more than 600 seconds left."""
    cache = caches["jobs"]
    keys = cache.list_keys("celery-task") + cache.list_keys("chord-unlock")
    return [key for key in keys if cache.ttl(key) is None or cache.ttl(key) > 600]


@pytest.mark.parametrize("ending", ["success", "failure", "redelivery", "lost group"])
def test_the_records_of_a_finished_chord_expire_as_usual(patient_app: Any, ending: str) -> None:
    backend = patient_app.backend
    group = start_chord(patient_app, 2).parent
    first, second = take_jobs(patient_app)
    backend.mark_as_done(first.id, 1, first)
    assert len(lasting_keys()) == 3
    if ending == "lost group":
        group.delete()
    if ending == "failure":
        backend.mark_as_failure(second.id, KeyError("missing"), request=second)
    else:
        backend.mark_as_done(second.id, 2, second)
    if ending == "redelivery":
        backend.mark_as_done(first.id, 1, first)
    assert lasting_keys() == []
    assert patient_app.AsyncResult(first.id).result == 1


def test_the_results_of_a_nested_group_expire_as_usual(patient_app: Any) -> None:
    from celery.app.trace import build_tracer

    total = patient_app.tasks["total"]
    nested = celery.group(total.s([]), total.s([]), app=patient_app)
    celery.chord([total.s([]), celery.chain(total.s([]), nested, app=patient_app)], total.s(), app=patient_app).delay()
    trace = build_tracer("total", total, app=patient_app)
    ran = []
    while jobs := take_jobs(patient_app):
        for job in jobs:
            trace(job.id, ([],), {}, vars(job))
            ran.append(job.id)
    assert len(ran) == 5 and lasting_keys() == []


def test_a_task_that_ends_before_the_last_one_is_sent_keeps_its_result_longer(
    patient_app: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = patient_app.backend
    monkeypatch.setattr(backend, "set_chord_size", lambda *_: None)
    start_chord(patient_app, 2)
    first, _ = take_jobs(patient_app)
    backend.mark_as_done(first.id, 1, first)
    assert len(lasting_keys()) == 3 and take_jobs(patient_app) == []


def test_a_chord_whose_sender_only_saves_the_group_keeps_early_results_longer(patient_app: Any) -> None:
    """Earlier releases record nothing else before they send the last task."""
    patient_app.GroupResult("group", [patient_app.AsyncResult(name) for name in "ab"]).save()
    patient_app.backend.on_chord_part_return(SimpleNamespace(id="a", group="group"), "SUCCESS", 1)
    assert lasting_keys() == ["celery-taskset-meta-group", "chord-unlock-group"]


def test_a_late_renewal_does_not_keep_the_group_of_a_finished_chord(
    patient_app: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = patient_app.backend
    start_chord(patient_app, 2).parent.save()
    first, second = take_jobs(patient_app)
    renew = backend._renew_group

    def end_chord_and_renew(*args: Any) -> None:
        monkeypatch.undo()
        backend.mark_as_done(second.id, 2, second)
        renew(*args)

    monkeypatch.setattr(backend, "_renew_group", end_chord_and_renew)
    backend.mark_as_done(first.id, 1, first)
    assert len(take_jobs(patient_app)) == 1 and lasting_keys() == []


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


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses between polls, which take no real time."""
    pauses: list[float] = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
    monkeypatch.setattr("django_keyspace.celery_results.time", clock)
    return pauses


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize(("job_s", "timeout_s"), [(0.05, 0.5), (0.6, 1), (60, None)])
def test_a_result_is_noticed_soon(
    app: Any, pauses: list[float], monkeypatch: pytest.MonkeyPatch, is_group: bool, job_s: float, timeout_s: Any
) -> None:
    def work(pause_s: float) -> None:
        pauses.append(pause_s)
        if sum(pauses) >= job_s:
            app.backend.mark_as_done("slow", 2)

    monkeypatch.setattr("django_keyspace.celery_results.time.sleep", work)
    app.backend.mark_as_done("quick", 1)
    result = app.ResultSet([app.AsyncResult("quick"), app.AsyncResult("slow")]) if is_group else app.AsyncResult("slow")
    assert result.get(timeout=timeout_s) == ([1, 2] if is_group else 2)
    assert job_s <= sum(pauses) <= 1.25 * job_s and max(pauses) <= 0.5 and len(pauses) < 200


@pytest.mark.parametrize("is_group", [False, True])
def test_waiting_ends_at_the_timeout(app: Any, pauses: list[float], is_group: bool) -> None:
    result = app.AsyncResult("never")
    with pytest.raises(celery.exceptions.TimeoutError):
        (app.ResultSet([result]) if is_group else result).get(timeout=0.3, interval=0.01)
    assert sum(pauses) == pytest.approx(0.3) and max(pauses) == 0.01


@pytest.mark.parametrize("expires", [86_400, None])
def test_a_chord_rewrites_its_group_only_to_keep_it_from_expiring(app: Any, expires: int | None) -> None:
    app.conf.result_expires = expires
    key, revisions = f"celery-taskset-meta-{start_chord(app, 4).parent.id}", set()
    caches["jobs"].touch(key, 60)
    for job in take_jobs(app):
        app.backend.mark_as_done(job.id, 1, job)
        revisions.add(caches["jobs"].get_with_revision(key))
    assert len(revisions) == len(take_jobs(app)) == 1
    assert caches["jobs"].ttl(key) >= expires if expires else caches["jobs"].ttl(key) is None


@pytest.mark.parametrize(("alias", "warnings"), [(None, 0), ("default", 1), ("jobs", 0)])
def test_evictable_results_are_reported(
    app: Any, settings: Any, store_folder: Path, caplog: pytest.LogCaptureFixture, alias: str | None, warnings: int
) -> None:
    from django_keyspace.celery_results import _warn_of_eviction

    _warn_of_eviction.cache_clear()
    pages = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": store_folder / "pages"}
    settings.CACHES = {**settings.CACHES, "default": pages}
    settings.CELERY_RESULT_BACKEND = app.conf.result_backend
    settings.CELERY_BROKER_URL = app.conf.broker_url
    settings.CELERY_CACHE_BACKEND = app.conf.cache_backend = alias
    for task in "ab":
        app.backend.mark_as_done(task, 1)
    assert caches[alias or "jobs"].has_key("celery-task-meta-a")
    assert caplog.text.count("CELERY_CACHE_BACKEND") == warnings
    assert [message.id for message in check_aliases()].count("keyspace.W025") == warnings
    settings.CELERY_RESULT_BACKEND = "django-cache"  # which falls back to the default alias
    assert [message.id for message in check_aliases()].count("keyspace.W025") == (alias != "jobs")


@pytest.fixture
def app_with_another_broker(settings: Any, store_folder: Path) -> Iterator[Any]:
    """An app that names no alias for its results, on a site whose default alias is a cache. Nothing connects to the broker."""
    pages = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": store_folder / "pages"}
    settings.CACHES = {"default": pages, "jobs": jobs_alias(store_folder / "jobs")}
    backend = "django_keyspace.celery_results:Backend"
    with celery.Celery(broker="amqp://127.0.0.1:1", backend=backend, fixups=[], set_as_current=False) as app:
        yield app


def test_results_do_not_go_to_a_cache_unasked(app_with_another_broker: Any) -> None:
    backend = app_with_another_broker.backend
    with pytest.raises(ConfigurationError, match="CELERY_CACHE_BACKEND"):
        backend.as_uri()  # a worker calls this when it starts
    with pytest.raises(ConfigurationError, match="CELERY_CACHE_BACKEND"):
        backend.mark_as_done("id", 1)
    assert caches["default"].list_keys() == []


@pytest.mark.parametrize(
    "choice", [{"cache_backend": "default"}, {"broker_url": "memory://"}, {"task_always_eager": True}], ids=str
)
def test_results_go_to_a_cache_if_it_is_named_or_in_tests(app_with_another_broker: Any, choice: dict[str, Any]) -> None:
    app_with_another_broker.conf.update(choice)
    app_with_another_broker.backend.mark_as_done("id", 1)
    assert caches["default"].has_key("celery-task-meta-id")


def test_results_go_to_a_durable_default_alias(app_with_another_broker: Any, settings: Any) -> None:
    settings.CACHES = {"default": settings.CACHES["jobs"]}
    app_with_another_broker.backend.mark_as_done("id", 1)
    assert caches["default"].has_key("celery-task-meta-id")
