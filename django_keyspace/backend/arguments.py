"""Checks and converts the numbers, patterns and search words that the cache's methods take."""

from __future__ import annotations

import fnmatch
import math
import re
from collections.abc import Callable
from typing import Any, Final

from django_keyspace.backend.django_redis_syntax import warn_of_redis_syntax
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import KEY_BYTES_MAX
from django_keyspace.quoting import shown
from django_keyspace.units import checked_integer

_GLOB: Final = re.compile(r"[*?\[]")


def checked_float(name: str, number: Any) -> float:
    """Return a finite number as a float. Raises InvalidArgument."""
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise InvalidArgument(f"{name} must be a number, not {shown(number, 80)}. Nothing was changed.")
    try:
        result = float(number)
    except OverflowError:
        result = math.inf
    if not math.isfinite(result):
        raise InvalidArgument(f"{name} must be finite, not {shown(number, 80)}. Nothing was changed.")
    return result


def compile_glob(pattern: str) -> tuple[str, Callable[[str], bool]]:
    """The literal beginning of a glob pattern, and a test for whole keys."""
    if not isinstance(pattern, str):
        raise InvalidArgument(f"A pattern is a str such as 'news:*', not {shown(pattern, 80)}.")
    warn_of_redis_syntax(pattern)
    special = _GLOB.search(pattern)
    prefix = pattern[: special.start()] if special else pattern
    compiled = re.compile(fnmatch.translate(pattern))
    return prefix, lambda key: compiled.match(key) is not None


def checked_limit(max_keys: int | None) -> int | None:
    """Return the limit of a search; None, also for a negative number, means all keys."""
    limit = -1 if max_keys is None else checked_integer("max_keys", max_keys, then=". Nothing was searched.")
    return None if limit < 0 else limit


def checked_word(name: str, word: Any) -> bytes:
    """Return a search word or expression in UTF-8. Raises InvalidArgument."""
    if not isinstance(word, str):
        raise InvalidArgument(f"{name} must be a str, not {word!r:.80}. Nothing was searched.")
    try:
        encoded = word.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{name} {word!r:.80} has no UTF-8 form: {error}. Nothing was searched.") from error
    if len(encoded) > KEY_BYTES_MAX:
        raise InvalidArgument(
            f"{name} has {len(encoded):,} bytes and the limit is {KEY_BYTES_MAX:,}, as for keys. Nothing was searched."
        )
    return encoded
