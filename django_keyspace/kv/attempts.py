"""How often, and after which pauses, a write is tried again when it loses to other writers."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.kv.errors import Conflict

_ATTEMPTS_MIN: Final = 100
_PAUSED_LOSSES: Final = range(2, 10)
"""The losses after which a writer pauses. Beyond them, it hurries to get ahead of the writers that came later."""
_PAUSE_ATTEMPTS_MAX: Final = 32
"""A pause lasts at most as long as this many attempts."""
_PAUSE_S_MAX: Final = 0.5
_RANDOM: Final = random.SystemRandom()  # leaves the site's seeded generator alone, and differs after a fork


def limited_attempts(timeout_ms: int, subject: str) -> Iterator[None]:
    """Allow retries for ``timeout_ms``, and at least 100 attempts, then raise Conflict about ``subject``."""
    end_s = steady_s() + timeout_ms / 1000
    number = 0
    while number < _ATTEMPTS_MIN or steady_s() < end_s:
        yield
        number += 1
    raise Conflict(
        f"Other processes changed {subject} during each of {number:,} attempts to write it. "
        "Try again, or keep a value that changes so often in cache.incr()."
    )


def object_attempts(timeout_ms: int, label: str) -> Iterator[None]:
    """Return the :func:`limited_attempts` of a write to the model with this label."""
    return limited_attempts(timeout_ms, f"an object of {label}")


def pause_after_loss_s(losses: int, attempt_s: float) -> float:
    """Return how long a writer waits after it has lost so often, in attempts that take so long."""
    # The first loss is retried at once. After many, the writer stops pausing, to get ahead of later ones.
    if losses not in _PAUSED_LOSSES:
        return 0.0
    longest_s = min(_PAUSE_ATTEMPTS_MAX * attempt_s, _PAUSE_S_MAX)
    return _RANDOM.uniform(0, longest_s)
