"""System checks of Celery's settings, for mistakes that cause no error. They do not import Celery."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Final

from django.conf import settings
from django.core.checks import CheckMessage, Warning

from django_keyspace.backend.celery_writes import EVICTABLE_RESULTS, EVICTABLE_RESULTS_REMEDY
from django_keyspace.backend.config.options import Config

_BROKER_VARIABLES: Final = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
"""The environment variables that Celery prefers to the broker in its settings."""


def check_results(configs: Mapping[str, Config]) -> Iterator[CheckMessage]:
    """Warn about results that go to an evictable alias."""
    alias = _results_alias()
    if alias is not None and alias in configs and configs[alias].evictable:
        yield Warning(EVICTABLE_RESULTS.format(alias=alias), hint=EVICTABLE_RESULTS_REMEDY, id="keyspace.W025")


def check_eager_tasks() -> Iterator[CheckMessage]:
    """Warn if jobs bypass this package's broker. Some applications turn that on when their own configuration has no broker."""
    if _uses_our_broker() and getattr(settings, "CELERY_TASK_ALWAYS_EAGER", False):
        yield Warning(
            "CELERY_TASK_ALWAYS_EAGER is on, so no job reaches the broker: each runs at once, in the process that sends it.",
            hint="Set CELERY_TASK_ALWAYS_EAGER = False, after any settings that you import from an application.",
            id="keyspace.W026",
        )


def check_environment(configs: Mapping[str, Config]) -> Iterator[CheckMessage]:
    """Warn about environment variables that override a setting which names this package."""
    configured: dict[str, str] = {}
    if _uses_our_broker():
        for name in _BROKER_VARIABLES:
            configured[name] = _setting(name) or _setting("CELERY_BROKER_URL")
    if _results_alias() in configs:
        configured["CELERY_RESULT_BACKEND"] = _setting("CELERY_RESULT_BACKEND")

    for name, setting in configured.items():
        variable = os.environ.get(name)
        if variable and setting and variable != setting:
            # The message leaves out the variable's value, which may contain a password.
            yield Warning(
                f"The environment variable {name} overrides your settings, so Celery does not use the alias that they name.",
                hint=f"Remove {name} from the environment of the site and its workers.",
                id="keyspace.W027",
            )


def _uses_our_broker() -> bool:
    has_transport = "django_keyspace.celery_broker" in _setting("CELERY_BROKER_TRANSPORT")
    return has_transport or _setting("CELERY_BROKER_URL").startswith("cache://")


def _results_alias() -> str | None:
    """Return the alias that holds Celery's results, or None if they are not kept in a cache."""
    if not _setting("CELERY_RESULT_BACKEND").startswith(("django_keyspace.celery_results", "django-cache")):
        return None
    return _setting("CELERY_CACHE_BACKEND") or "default"


def _setting(name: str) -> str:
    """Return a setting as text, which is empty if the setting is missing or None."""
    return str(getattr(settings, name, None) or "")
