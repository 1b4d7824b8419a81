"""Guesses whether a node will refuse an ``add``. A read can then give that answer, which saves a replicated write.

A page may add both a counter that nearly always exists and a lock that nearly never does. So the guess is the last outcome for
the same *pattern*: the key without its numbers and hashes, and the timeout, which tells a view's rate limits apart.
A wrong guess costs only a round trip.
"""

from collections.abc import Callable
from typing import Final

_PATTERNS_MAX: Final = 256
_HEX_DIGITS: Final = b"0123456789abcdef"
type _Pattern = tuple[bytes, int]


def _pattern(key: bytes, expire: object) -> _Pattern:
    """Only the timeout's magnitude counts, because a site may compute it anew for each call."""
    return key.translate(None, _HEX_DIGITS), expire.bit_length() if isinstance(expire, int) else 0


class AddHints:
    """The latest outcomes of an alias's ``add`` calls. Threads share it without a lock.

    Arguments:
        can_refuse_by_read: returns whether a key that a safe read finds would also refuse a write.
    """

    def __init__(self, can_refuse_by_read: Callable[[], bool] = lambda: True) -> None:
        self._can_refuse_by_read = can_refuse_by_read
        self._was_refused: dict[_Pattern, bool] = {}
        self._was_new_refused = False  # for keys that each have their own pattern, like those with a user's name

    def expects_refusal(self, key: bytes, expire: object) -> bool:
        """Return whether the key is likely to exist, and a read can prove that."""
        return self._was_refused.get(_pattern(key, expire), self._was_new_refused) and self._can_refuse_by_read()

    def note(self, key: bytes, expire: object, is_refused: bool) -> None:
        """Remember the outcome of an ``add``."""
        pattern = _pattern(key, expire)
        if pattern not in self._was_refused:
            self._was_new_refused = is_refused
            if len(self._was_refused) >= _PATTERNS_MAX:
                self._was_refused.clear()
        self._was_refused[pattern] = is_refused
