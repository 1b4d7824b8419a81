"""System checks of what people type into ``CACHES`` and ``KEYSPACE``: values that would be misread and names that are ignored.

All are warnings, whatever their ids: a site with such settings runs, and an error would stop ``migrate``.
"""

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
    """Check the keys of an alias's entry in ``CACHES``, other than ``OPTIONS``. ``config`` is the parsed entry."""
    timeout = entry.get("TIMEOUT")
    problem = timeout_problem(timeout)
    if problem is not None:
        yield Warning(f"CACHES[{alias!r}]: {problem}", hint="The cache uses 300 seconds instead.", id="keyspace.E006")
    # An alias that is not evictable is meant to keep its records. Django accepts both spellings of the key.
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
    # Django ignores unknown keys, so point out an option outside OPTIONS, and a misspelled key.
    for name in entry:
        if name == "REVERSE_KEY_FUNCTION" and config.reverse_key_function is not None:  # where django-redis has it
            continue
        suggestion = _suggest_name(name, _ENTRY_NAMES)
        if name not in _ENTRY_NAMES and _is_option(name):
            yield _no_effect_warning(
                f"CACHES[{alias!r}][{name!r}]", f"Move it into OPTIONS: CACHES[{alias!r}]['OPTIONS']."
            )
        elif suggestion is not None:
            yield _no_effect_warning(f"CACHES[{alias!r}][{name!r}]", f"Write {suggestion!r}.")


def check_names() -> Iterator[CheckMessage]:
    """Check the dict ``settings.KEYSPACE``: its type, its keys, and the value of ``ISOLATE_TESTS``."""
    # A setting such as KEYSPACE_NODE is a mistake for KEYSPACE["NODE"].
    for name in dir(settings):
        key = name.removeprefix("KEYSPACE_")
        if name.startswith("KEYSPACE_") and key in _SETTING_NAMES:
            yield _no_effect_warning(f"settings.{name}", f'Write KEYSPACE = {{"{key}": ...}}.')
    keyspace_setting = getattr(settings, "KEYSPACE", {})
    if not isinstance(keyspace_setting, Mapping):
        yield Warning(
            f"settings.KEYSPACE must be a dict with the keys {', '.join(_SETTING_NAMES)}, not {shown(keyspace_setting, 80)}.",
            id="keyspace.E007",
        )
        return
    isolate_tests = keyspace_setting.get("ISOLATE_TESTS", True)
    if not isinstance(isolate_tests, bool):
        yield Warning(
            f"settings.KEYSPACE['ISOLATE_TESTS'] must be True or False, not {shown(isolate_tests, 80)}.",
            hint="Tests use temporary stores unless it is False.",
            id="keyspace.E007",
        )
    for name in keyspace_setting:
        if name not in _SETTING_NAMES:
            suggestion = _suggest_name(name, _SETTING_NAMES)
            remedy = f"Write {suggestion!r}." if suggestion else f"Valid keys are {', '.join(_SETTING_NAMES)}."
            yield _no_effect_warning(f"settings.KEYSPACE[{shown(name, 80)}]", remedy)


def _is_option(name: object) -> bool:
    return isinstance(name, str) and name.lower() in {option.lower() for option in OPTIONS}


def _suggest_name(name: object, valid_names: Sequence[str]) -> str | None:
    """Return the valid name that a misspelled one resembles; None if the name is valid, or resembles none."""
    if name in valid_names or not isinstance(name, str):
        return None
    nearest = difflib.get_close_matches(name.upper(), valid_names, n=1, cutoff=0.7)
    return nearest[0] if nearest else None


def _no_effect_warning(what: str, remedy: str) -> CheckMessage:
    return Warning(f"{what} has no effect: there is no such setting.", hint=remedy, id="keyspace.W010")
