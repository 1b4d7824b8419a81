"""System checks for settings that take jobs or results past the alias without an error."""

from pathlib import Path
from typing import Any

import pytest
from django.core.checks import CheckMessage, Tags, run_checks

celery = pytest.importorskip("celery")

OTHER_URL = "redis://:hunter2@127.0.0.1:1/0"
VARIABLES = ["CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL", "CELERY_RESULT_BACKEND"]


@pytest.fixture(autouse=True)
def settings_of_the_guide(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    durable = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": tmp_path / "jobs"}
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}, "jobs": durable}
    settings.CELERY_BROKER_TRANSPORT = "django_keyspace.celery_broker:Transport"
    settings.CELERY_BROKER_URL = "cache://jobs"
    settings.CELERY_RESULT_BACKEND = "django_keyspace.celery_results:Backend"
    settings.CELERY_CACHE_BACKEND = "jobs"
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)


def reported(check_id: str, *, deploy: bool = False) -> list[CheckMessage]:
    messages = run_checks(tags=[Tags.caches], include_deployment_checks=deploy)
    return [message for message in messages if message.id == check_id]


def test_eager_tasks_are_reported_for_a_deployment(settings: Any) -> None:
    assert reported("keyspace.W026", deploy=True) == []
    settings.CELERY_TASK_ALWAYS_EAGER = True
    (warning,) = reported("keyspace.W026", deploy=True)
    assert "CELERY_TASK_ALWAYS_EAGER" in warning.msg
    assert reported("keyspace.W026") == []


@pytest.mark.parametrize("new_setting", [{}, {"CELERY_TASK_ALWAYS_EAGER": False}])
def test_the_old_name_for_eager_tasks_counts_as_in_celery(settings: Any, new_setting: dict[str, bool]) -> None:
    settings.CELERY_ALWAYS_EAGER = True
    for name, value in new_setting.items():
        setattr(settings, name, value)
    app = celery.Celery(set_as_current=False, fixups=[])
    app.config_from_object("django.conf:settings", namespace="CELERY")

    named = [warning.msg.split()[0] for warning in reported("keyspace.W026", deploy=True)]
    assert named == (["CELERY_ALWAYS_EAGER"] if app.conf.task_always_eager else [])


def test_the_old_name_of_the_brokers_url_counts(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    del settings.CELERY_BROKER_URL
    settings.BROKER_URL = "cache://jobs"
    app = celery.Celery(set_as_current=False, fixups=[])
    app.config_from_object("django.conf:settings", namespace="CELERY")
    assert app.conf.broker_url == "cache://jobs"

    monkeypatch.setenv("CELERY_BROKER_URL", OTHER_URL)
    assert len(reported("keyspace.W027")) == 1


@pytest.mark.parametrize("name", VARIABLES)
def test_an_overriding_variable_is_reported_without_its_value(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, OTHER_URL)
    app = celery.Celery(set_as_current=False, fixups=[])
    app.config_from_object("django.conf:settings", namespace="CELERY")
    assert getattr(app.conf, name.removeprefix("CELERY_").lower()) == OTHER_URL

    (warning,) = reported("keyspace.W027")
    assert name in warning.msg
    assert "hunter2" not in str(warning)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CELERY_BROKER_URL", ""),
        ("CELERY_BROKER_URL", "cache://jobs"),
        ("CELERY_BROKER_URL", "cache://jobs/"),
        ("CELERY_RESULT_BACKEND", "django_keyspace.celery_results.Backend"),
    ],
)
def test_a_variable_without_an_effect_passes(name: str, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, value)
    assert reported("keyspace.W027") == []


def test_the_environment_may_be_the_only_source_of_the_url(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    del settings.CELERY_BROKER_URL
    monkeypatch.setenv("CELERY_BROKER_URL", "cache://jobs")
    assert reported("keyspace.W027") == []


def test_other_brokers_and_result_backends_pass(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    del settings.CELERY_BROKER_TRANSPORT
    settings.CELERY_BROKER_URL = "amqp://127.0.0.1"
    settings.CELERY_RESULT_BACKEND = "django-cache"
    settings.CELERY_CACHE_BACKEND = "default"
    settings.CELERY_TASK_ALWAYS_EAGER = True
    for name in VARIABLES:
        monkeypatch.setenv(name, OTHER_URL)
    assert reported("keyspace.W026", deploy=True) == []
    assert reported("keyspace.W027") == []
