"""How often, and after which pauses, a write is tried again when it loses to other writers."""

import random
from collections.abc import Callable, Iterator
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.kv.errors import Conflict

_RETRY_S_MAX: Final = 20.0
"""Slow attempts end after this time, which is before a web server gives up on the request."""
_ATTEMPTS_MIN: Final = 100
_SLOW_ATTEMPTS_MIN: Final = 3
_PAUSED_LOSSES: Final = range(2, 10)
"""The losses after which a writer pauses. Beyond them, it hurries to get ahead of the writers that came later."""
_PAUSE_ATTEMPTS_MAX: Final = 32
"""A pause lasts at most as long as this many attempts."""
_PAUSE_S_MAX: Final = 0.5
_RANDOM: Final = random.SystemRandom()  # leaves the site's seeded generator alone, and differs after a fork


def limited_attempts(timeout_ms: int, subject: str, queued_s: Callable[[], float] = lambda: 0.0) -> Iterator[None]:
    """Allow retries for ``timeout_ms``, and until 100 attempts or 20 seconds are over. Then raise Conflict.

    Arguments:
        queued_s: returns the time spent in the queue for a turn. That does not count, since no attempt was lost in it.
    """
    began_s = steady_s()
    number = 0
    while number < _SLOW_ATTEMPTS_MIN or _may_retry(number, steady_s() - began_s - queued_s(), timeout_ms):
        yield
        number += 1
    raise Conflict(
        f"Other processes changed {subject} during each of {number:,} attempts to write it. "
        "Try again, or keep a value that changes so often in cache.incr()."
    )


def _may_retry(attempt_count: int, elapsed_s: float, timeout_ms: int) -> bool:
    return elapsed_s < timeout_ms / 1000 or (attempt_count < _ATTEMPTS_MIN and elapsed_s < _RETRY_S_MAX)


def object_attempts(timeout_ms: int, label: str) -> Iterator[None]:
    """Return the :func:`limited_attempts` of a write to the model with this label."""
    return limited_attempts(timeout_ms, f"an object of {label}")


def pause_after_loss_s(losses: int, attempt_s: float) -> float:
    """Return how long a writer waits after it has lost so often, in attempts that take so long."""
    # The first loss is retried at once. After many, the writer stops pausing, to get ahead of later ones.
    if losses not in _PAUSED_LOSSES:
        return 0.0
    return random_pause_s(min(_PAUSE_ATTEMPTS_MAX * attempt_s, _PAUSE_S_MAX))


def random_pause_s(longest_s: float) -> float:
    """Return a pause that keeps rivals from trying again at the same moment."""
    return _RANDOM.uniform(0, longest_s)
