"""System checks of Celery's settings, for mistakes that cause no error. They do not import Celery."""

import os
from collections.abc import Iterator, Mapping
from typing import Final

from django.conf import settings
from django.core.checks import CheckMessage, Warning

from django_keyspace.backend.celery_writes import EVICTABLE_RESULTS, EVICTABLE_RESULTS_REMEDY, results_alias
from django_keyspace.backend.config.options import Config

_BROKER_VARIABLES: Final = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
"""The environment variables that Celery prefers to the broker in its settings."""
_OLD_NAMES: Final = {
    "CELERY_BROKER_TRANSPORT": "BROKER_TRANSPORT",
    "CELERY_BROKER_URL": "BROKER_URL",
    "CELERY_TASK_ALWAYS_EAGER": "CELERY_ALWAYS_EAGER",
}
"""Celery still reads a setting's old name if the new one is missing."""


def check_results(configs: Mapping[str, Config]) -> Iterator[CheckMessage]:
    """Warn about results that go to an evictable alias."""
    alias = _results_alias()
    if alias is not None and alias in configs and configs[alias].evictable:
        yield Warning(EVICTABLE_RESULTS.format(alias=alias), hint=EVICTABLE_RESULTS_REMEDY, id="keyspace.W025")


def check_eager_tasks() -> Iterator[CheckMessage]:
    """Warn if jobs bypass this package's broker. Some applications turn that on when their own configuration has no broker."""
    name = _name_in_use("CELERY_TASK_ALWAYS_EAGER")
    if _uses_our_broker() and getattr(settings, name, False):
        yield Warning(
            f"{name} is on, so no job reaches the broker: each runs at once, in the process that sends it.",
            hint=f"Set {name} = False, after any settings that you import from an application.",
            id="keyspace.W026",
        )


def check_environment(configs: Mapping[str, Config]) -> Iterator[CheckMessage]:
    """Warn if an environment variable overrides a Celery setting that points to this package.

    Celery prefers the environment to Django's settings for its broker and its result backend. ``configs`` has this
    package's aliases.
    """
    settings_by_variable: dict[str, str] = {}
    if _uses_our_broker():
        for name in _BROKER_VARIABLES:
            # Celery's URLs for reading and for writing default to the broker's URL.
            settings_by_variable[name] = _setting(name) or _setting("CELERY_BROKER_URL")
    if _results_alias() in configs:
        settings_by_variable["CELERY_RESULT_BACKEND"] = _setting("CELERY_RESULT_BACKEND")

    for name, setting in settings_by_variable.items():
        environment_value = os.environ.get(name)
        if environment_value and setting and _normalized(environment_value) != _normalized(setting):
            # The message leaves out the variable's value, which may contain a password.
            yield Warning(
                f"The environment variable {name} overrides your settings, so Celery does not use the alias that they name.",
                hint=f"Remove {name} from the environment of the site and its workers.",
                id="keyspace.W027",
            )


def _normalized(value: str) -> str:
    """Return a form for comparing. A URL may end in a slash, and a colon or a dot may precede the name of a class."""
    return value.rstrip("/").replace(":", ".")


def _uses_our_broker() -> bool:
    has_transport = "django_keyspace.celery_broker" in _setting("CELERY_BROKER_TRANSPORT")
    return has_transport or _setting("CELERY_BROKER_URL").startswith("cache://")


def _results_alias() -> str | None:
    """Return the alias that holds Celery's results, or None if they are not kept in a cache."""
    backend = _setting("CELERY_RESULT_BACKEND")
    named_alias = _setting("CELERY_CACHE_BACKEND")
    if backend.startswith("django_keyspace.celery_results"):
        return results_alias(named_alias, _setting("CELERY_BROKER_WRITE_URL") or _setting("CELERY_BROKER_URL"))
    if backend.startswith("django-cache"):
        return named_alias or "default"
    return None


def _setting(name: str) -> str:
    """Return a setting as text, which is empty if the setting is missing or None."""
    return str(getattr(settings, _name_in_use(name), None) or "")


def _name_in_use(name: str) -> str:
    """Return the name under which Celery finds a setting."""
    if hasattr(settings, name):
        return name
    return _OLD_NAMES.get(name, name)
