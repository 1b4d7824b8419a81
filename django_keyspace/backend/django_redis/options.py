"""Turns the settings of a django-redis alias into native ``OPTIONS``."""

import difflib
import functools
import logging
from collections.abc import Mapping
from typing import Any, Final

from django.conf import settings

from django_keyspace.backend.config.foreign_options import restore_case, translate
from django_keyspace.backend.config.options import ALIAS_SETTINGS, OPTIONS
from django_keyspace.backend.django_redis.client import ENCODING_OPTIONS
from django_keyspace.protocol.locations import parse_store_location

logger = logging.getLogger("django_keyspace.conf")

_NATIVE: Final = frozenset(filter(str.islower, OPTIONS))
"""All options but MAX_ENTRIES and CULL_FREQUENCY. django-redis ignores those, so a leftover must not start to delete keys."""
_TRANSLATIONS_MAX: Final = 256
_translations: dict[tuple[object, ...], tuple[object, dict[str, object]]] = {}


def translate_options(location: object, params: Mapping[str, Any]) -> dict[str, object]:
    """Return the native options of an alias, and log once which options are ignored. Native options win over translated ones.

    Raises:
        ConfigurationError: the location is invalid, or an option cannot be translated.
    """
    given_options = params.get("OPTIONS")
    reverse_key_function = params.get("REVERSE_KEY_FUNCTION")
    ignores_outages = bool(getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False))
    # Fast path: Django creates a cache object for each task, and get_alias_state recognizes options by identity.
    cache_key = (str(location), id(given_options), reverse_key_function, ignores_outages)
    if (cached := _translations.get(cache_key)) is not None:
        # The entry is (given_options, translated).
        return cached[1]
    options = restore_case(given_options or {}, OPTIONS)
    is_remote = parse_store_location(location).is_remote
    native = {name: value for name, value in options.items() if _is_native(name)}
    translated: dict[str, object] = {
        "on_error": "miss" if ignores_outages else "raise",
        "reverse_key_function": reverse_key_function,
    }
    ignored = []
    for name in options.keys() - native.keys():
        equivalent = translate(name, options, is_remote)
        translated |= equivalent
        value = options[name]
        is_used = equivalent or _is_pool_encoding_option(name, value)
        if not is_used and value:  # an option that is off or empty asks for nothing
            ignored.append(str(name))
    if ignored:
        _log_once(frozenset(ignored))
    translated |= native
    if len(_translations) >= _TRANSLATIONS_MAX:
        _translations.clear()
    _translations[cache_key] = (given_options, translated)  # holding on to the options keeps their id unique
    return translated


def _is_pool_encoding_option(name: str, value: object) -> bool:
    return (
        name == "CONNECTION_POOL_KWARGS"
        and isinstance(value, Mapping)
        and not value.keys().isdisjoint(ENCODING_OPTIONS)
    )


def _is_native(name: str) -> bool:
    """Return whether a name is a native option or a misspelling of one, which must be refused rather than ignored."""
    return name in _NATIVE or bool(difflib.get_close_matches(str(name), _NATIVE, cutoff=0.85))


@functools.cache
def _log_once(ignored: frozenset[str]) -> None:
    if misplaced := ", ".join(sorted(ignored & ALIAS_SETTINGS)):
        logger.warning(
            "DjangoRedisCache ignores these OPTIONS, which belong one level up, beside OPTIONS: %s.", misplaced
        )
    if needless := ", ".join(sorted(ignored - ALIAS_SETTINGS)):
        logger.warning("DjangoRedisCache ignores these OPTIONS, so you can remove them: %s.", needless)
