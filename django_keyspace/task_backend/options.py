"""Validates an entry of ``TASKS``, apart from its schedules."""

import difflib
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import duration_s, meant_duration
from django_keyspace.backend.aliases import alias_config
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.task_backend.errors import InvalidSettings
from django_keyspace.task_entries import named_aliases

_DEFAULTS: Final[dict[str, Any]] = {
    "alias": None,
    "lease": 30,
    "result_timeout": 86_400,
    "failure_timeout": 14 * 86_400,
    "time_limit": None,
    "stalled_after": 2 * 3600,
    "follows_database": DEFAULT_DB_ALIAS,
    "schedules": {},
}
DURATION_MIN_S: Final = 0.1
DURATION_MAX_S: Final = 10 * 365 * 86_400


class Options(NamedTuple):
    """The settings of one entry.

    Attributes:
        backend: the entry's name in ``TASKS``.
        alias: the alias of ``CACHES`` that holds its tasks.
        queue_names: its ``QUEUES``. If that is empty, any name is allowed.
        follows_database: the alias of ``DATABASES`` whose transactions hold tasks, or None.
        schedules: as the site has written them.
    """

    backend: str
    alias: str
    queue_names: frozenset[str]
    lease_s: float
    result_timeout_s: float | None
    failure_timeout_s: float | None
    time_limit_s: float | None
    stalled_after_s: float | None
    follows_database: str | None
    schedules: Any


def read_options(backend: str, options: object, queues: object) -> Options:
    """Return the settings of an entry, from its name, its ``OPTIONS`` and its ``QUEUES``. Raises InvalidSettings."""
    if not isinstance(queues, Collection) or isinstance(queues, str):
        raise InvalidSettings(f"TASKS[{backend!r}]['QUEUES'] must be a list of names, not {shown(queues, 80)}.")
    where = f"TASKS[{backend!r}]['OPTIONS']"
    values = _DEFAULTS | checked_dict(where, options, _DEFAULTS)

    def timeout_s(name: str) -> float | None:
        return None if values[name] is None else _checked_duration_s(f"{where}[{name!r}]", values[name])

    return Options(
        backend=backend,
        alias=_checked_alias(f"{where}['alias']", values["alias"]),
        queue_names=frozenset(queues),
        lease_s=_checked_duration_s(f"{where}['lease']", values["lease"]),
        result_timeout_s=timeout_s("result_timeout"),
        failure_timeout_s=timeout_s("failure_timeout"),
        time_limit_s=timeout_s("time_limit"),
        stalled_after_s=timeout_s("stalled_after"),
        follows_database=_checked_database(f"{where}['follows_database']", values["follows_database"]),
        schedules=values["schedules"],
    )


def checked_dict(where: str, value: object, keys: Collection[str]) -> dict[str, Any]:
    """Return a setting that must be a dict with only some keys. ``where`` names it. Raises InvalidSettings."""
    if not isinstance(value, Mapping):
        raise InvalidSettings(f"{where} must be a dict, not {shown(value, 80)}.")
    for key in value:
        if key not in keys:
            matches = difflib.get_close_matches(str(key).lower(), list(keys), n=1)
            hint = f" Did you mean {matches[0]!r}?" if matches else ""
            raise InvalidSettings(f"{where} has the unknown key {key!r}.{hint} Choices are: {', '.join(keys)}.")
    return dict(value)


def _checked_duration_s(where: str, value: object) -> float:
    seconds = duration_s(value)
    if seconds is None or not DURATION_MIN_S <= seconds <= DURATION_MAX_S:
        raise InvalidSettings(
            f"{where} must be a number of seconds or a timedelta, from {DURATION_MIN_S} seconds to ten years, "
            f"not {shown(value, 80)}{meant_duration(value)}."
        )
    return seconds


def _checked_database(where: str, alias: object) -> str | None:
    choices = list(settings.DATABASES or [DEFAULT_DB_ALIAS])
    if alias is None or (isinstance(alias, str) and alias in choices):
        return alias
    raise InvalidSettings(
        f"{where} is {shown(alias, 80)}. Name one alias of DATABASES ({', '.join(choices)}), or write None."
    )


def _checked_alias(where: str, alias: object) -> str:
    remedy = "Name an alias of CACHES whose BACKEND is django_keyspace.backend.DurableCache."
    if not isinstance(alias, str):
        problem = "is missing" if alias is None else f"is {shown(alias, 80)}"
        raise InvalidSettings(f"{where} {problem}. {remedy}")
    try:
        config = alias_config(alias)
    except ConfigurationError as error:
        raise InvalidSettings(f"{where}: {error}") from error
    if config.evictable:
        raise InvalidSettings(f"{where} is {alias!r}, which is evictable, and so no safe place for tasks. {remedy}")
    for other_backend, other_alias in named_aliases().items():
        if other_alias not in (alias, None):
            raise InvalidSettings(
                f"{where} is {alias!r}, but TASKS[{other_backend!r}] names {other_alias!r}. Give all entries one alias."
            )
    return alias
