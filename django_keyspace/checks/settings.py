"""System checks of what people type into ``CACHES`` and ``KEYSPACE``: values that would be misread and names that are ignored.

All are warnings, whatever their ids: a site with such settings runs, and an error would stop ``migrate``.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from django.conf import settings
from django.core.checks import CheckMessage, Warning

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.config.options import OPTIONS, Config, timeout_problem

_ENTRY_NAMES: Final = ("BACKEND", "LOCATION", "OPTIONS", "TIMEOUT", "KEY_PREFIX", "VERSION", "KEY_FUNCTION")
_SETTING_NAMES: Final = ("SCRIPTS", "NODE", "ISOLATE_TESTS")
"""The keys of ``settings.KEYSPACE``."""


def check_entry(alias: str, entry: Mapping[str, Any], config: Config) -> Iterator[CheckMessage]:
    """Check the keys of an alias's entry other than ``OPTIONS``."""
    timeout = entry.get("TIMEOUT")
    problem = timeout_problem(timeout)
    if problem is not None:
        yield Warning(f"CACHES[{alias!r}]: {problem}", hint="The cache uses 300 seconds instead.", id="keyspace.E006")
    if not config.evictable and "TIMEOUT" not in entry and "timeout" not in entry:
        yield Warning(
            f"CACHES[{alias!r}] is not evictable, but its records expire after 300 seconds, the default TIMEOUT.",
            hint='Use the BACKEND django_keyspace.backend.DurableCache, or set "TIMEOUT" to None or a number of seconds.',
            id="keyspace.W009",
        )
    if config.is_relative:
        yield Warning(
            f"CACHES[{alias!r}]: LOCATION {shown(entry.get('LOCATION'))} is relative: processes with different working "
            "directories use different stores.",
            hint=f"Write an absolute path, such as {config.location}. A node is keyspace://HOST:PORT/0.",
            id="keyspace.W008",
        )
    for name in entry:
        if name == "REVERSE_KEY_FUNCTION" and config.reverse_key_function is not None:  # where django-redis has it
            continue
        meant = _meant(name, _ENTRY_NAMES)
        if name not in _ENTRY_NAMES and _is_option(name):
            yield _ignored(f"CACHES[{alias!r}][{name!r}]", f"Move it into OPTIONS: CACHES[{alias!r}]['OPTIONS'].")
        elif meant is not None:
            yield _ignored(f"CACHES[{alias!r}][{name!r}]", f"Write {meant!r}.")


def check_names() -> Iterator[CheckMessage]:
    """Check the names of ``settings.KEYSPACE`` and its keys."""
    for name in dir(settings):
        key = name.removeprefix("KEYSPACE_")
        if name.startswith("KEYSPACE_") and key in _SETTING_NAMES:
            yield _ignored(f"settings.{name}", f'Write KEYSPACE = {{"{key}": ...}}.')
    found = getattr(settings, "KEYSPACE", {})
    if not isinstance(found, Mapping):
        yield Warning(
            f"settings.KEYSPACE must be a dict with the keys {', '.join(_SETTING_NAMES)}, not {shown(found, 80)}.",
            id="keyspace.E007",
        )
        return
    isolates = found.get("ISOLATE_TESTS", True)
    if not isinstance(isolates, bool):
        yield Warning(
            f"settings.KEYSPACE['ISOLATE_TESTS'] must be True or False, not {shown(isolates, 80)}.",
            hint="Tests use temporary stores unless it is False.",
            id="keyspace.E007",
        )
    for name in found:
        if name not in _SETTING_NAMES:
            meant = _meant(name, _SETTING_NAMES)
            remedy = f"Write {meant!r}." if meant else f"Valid keys are {', '.join(_SETTING_NAMES)}."
            yield _ignored(f"settings.KEYSPACE[{shown(name, 80)}]", remedy)


def _is_option(name: object) -> bool:
    return isinstance(name, str) and name.lower() in {option.lower() for option in OPTIONS}


def _meant(name: object, known: Sequence[str]) -> str | None:
    """Return the known name that a name is a near miss of; None if it is known, or like none of them."""
    if name in known or not isinstance(name, str):
        return None
    nearest = difflib.get_close_matches(name.upper(), known, n=1, cutoff=0.7)
    return nearest[0] if nearest else None


def _ignored(what: str, remedy: str) -> CheckMessage:
    return Warning(f"{what} has no effect: there is no such setting.", hint=remedy, id="keyspace.W010")
