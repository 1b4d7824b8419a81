"""Translates ``OPTIONS`` that were written for django-redis or produced by django-environ."""

import math
from collections.abc import Collection, Mapping
from typing import Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import duration_s
from django_keyspace.exceptions import ConfigurationError

_TIMEOUT_OPTIONS: Final = ("SOCKET_TIMEOUT", "SOCKET_CONNECT_TIMEOUT")
_CLASS_OPTIONS: Final = ("SERIALIZER", "COMPRESSOR")
_WITHOUT_EFFECT: Final = (
    "CLIENT_CLASS", "CLOSE_CONNECTION", "CONNECTION_FACTORY", "CONNECTION_POOL_CLASS", "CONNECTION_POOL_KWARGS",
    "PARSER_CLASS", "PICKLE_VERSION", "REDIS_CLIENT_CLASS", "REDIS_CLIENT_KWARGS", "REPLICA_READ_ONLY", "SENTINELS",
    "SENTINEL_KWARGS", "USERNAME",
)  # fmt: skip
_DJANGO_REDIS_OPTIONS: Final = frozenset(
    {"IGNORE_EXCEPTIONS", "PASSWORD", *_TIMEOUT_OPTIONS, *_CLASS_OPTIONS, *_WITHOUT_EFFECT}
)
_SERIALIZERS: Final = {
    "django_redis.serializers.pickle.PickleSerializer": "pickle",
    "django_redis.serializers.json.JSONSerializer": "django-json",
    "django_redis.serializers.msgpack.MSGPackSerializer": "msgpack",
}
_TEXT_OPTIONS: Final = ("DURABILITY", "MODEL_PREFIX")
"""The options in which a word such as ``none`` stays text."""
_URL_WORDS: Final = {"true": True, "false": False, "none": None}


def restore_case(options: Mapping[str, object], option_names: Collection[str]) -> dict[str, Any]:
    """Return the options with the names of a ``CACHE_URL`` spelled as in ``option_names``.

    django-environ upper-cases those names, and leaves the words ``true``, ``false`` and ``none`` as text. So
    ``{"EVICTABLE": "false"}`` becomes ``{"evictable": False}``. Other options are returned as they are.

    Raises:
        ConfigurationError: an option is given in both spellings.
    """
    by_upper_case = {name.upper(): name for name in option_names if name.islower()}
    restored = {}
    for name, value in options.items():
        is_django_redis_class = name in _CLASS_OPTIONS and "." in str(value)  # django-redis takes dotted paths there
        if name not in by_upper_case or is_django_redis_class:
            restored[name] = value
            continue
        if by_upper_case[name] in options:
            raise ConfigurationError(f"OPTIONS has both {name!r} and {by_upper_case[name]!r}. Remove one of them.")
        restored[by_upper_case[name]] = value if name in _TEXT_OPTIONS else _parse_url_word(value)
    return restored


def translate(name: str, options: Mapping[str, object], is_remote: bool) -> dict[str, object]:
    """Return the native equivalent of the django-redis option ``name``, or an empty dict if it has no meaning here.

    For example, ``IGNORE_EXCEPTIONS=True`` gives ``{"on_error": "miss"}``. ``is_remote`` is False for a folder, which takes no
    password.

    Raises:
        ConfigurationError: the option's value has no equivalent.
    """
    value = options[name]
    if name == "IGNORE_EXCEPTIONS":
        return {"on_error": "miss" if _parse_url_word(value) else "raise"}
    if name in _TIMEOUT_OPTIONS and value:
        timeouts_ms = [_milliseconds(other, options[other]) for other in _TIMEOUT_OPTIONS if options.get(other)]
        return {"timeout_ms": max(timeouts_ms)}  # one limit covers both connecting and the call
    if name == "PASSWORD" and value and is_remote:
        return {"secret": value}
    if name == "COMPRESSOR":
        return {"compressor": None if str(value).endswith(".IdentityCompressor") else "zlib"}
    if name == "SERIALIZER":
        # Text and numbers bypass the serializer here, so a class that encrypts values would silently stop doing so.
        if str(value) not in _SERIALIZERS:
            raise ConfigurationError(
                f"SERIALIZER {shown(value, 80)} is not supported. Remove the option to use pickle, or choose one of "
                "django-redis' own serializers."
            )
        return {"serializer": _SERIALIZERS[str(value)]}
    return {}


def advice(name: str, options: Mapping[str, object], is_remote: bool) -> str | None:
    """Return a sentence on how to replace a django-redis option, or None if django-redis has no such option."""
    if name not in _DJANGO_REDIS_OPTIONS:
        return None
    try:
        native = translate(name, options, is_remote)
    except ConfigurationError as error:
        return str(error)
    if not native:
        return f"Remove {name!r}."
    ((option, value),) = native.items()
    # The secret's value must not appear in the message.
    return f"Rename {name!r} to 'secret'." if option == "secret" else f"Replace {name!r} with {option!r}: {value!r}."


def _parse_url_word(value: object) -> object:
    """Convert the words ``true``, ``false`` and ``none`` of a URL to Python's values, and return anything else as it is."""
    return _URL_WORDS.get(value.lower(), value) if isinstance(value, str) else value


def _milliseconds(name: str, value: object) -> int:
    seconds = duration_s(value)
    if seconds is None or seconds < 0:
        raise ConfigurationError(f"{name} must be a positive number of seconds, not {shown(value, 80)}.")
    return math.ceil(seconds * 1000)
