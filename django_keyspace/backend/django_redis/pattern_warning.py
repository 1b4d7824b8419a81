"""Warns about patterns that ``KeyspaceCache`` reads differently than Redis."""

from __future__ import annotations

import sys
import warnings

from django_keyspace._utils.quoting import shown


def warn_of_redis_syntax(pattern: str) -> None:
    """Issue a ``RuntimeWarning``, attributed to the site's code, if a pattern uses Redis' negation or escapes."""
    if "[^" not in pattern and "\\" not in pattern.replace("[\\]", ""):
        return
    frame = sys._getframe()
    level = 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("django_keyspace."):
        frame = frame.f_back
        level += 1
    warnings.warn(
        f"The pattern {shown(pattern, 80)} looks like one for Redis, but KeyspaceCache reads ^ and \\ literally. Write [!x] "
        "for [^x], [?] for \\? and [\\] for a backslash, or use django_keyspace.backend.DjangoRedisCache.",
        RuntimeWarning,
        stacklevel=level,
    )
