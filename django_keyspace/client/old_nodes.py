"""Remembers that a node of an earlier release has refused a newer operation, so that not every call tries it again."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from django_keyspace._platform import steady_s


class OldNodes:
    """The recent refusals of one operation, by caller. A caller is an object that stands for one location.

    Arguments:
        retry_s: how long a refusal counts. After that, the node may have been upgraded.
    """

    def __init__(self, retry_s: float) -> None:
        self.retry_s = retry_s
        self._refused_at_s: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        self._has_refusals = False

    def note_refusal(self, caller: object) -> None:
        """Record that the caller's node does not know the operation."""
        self._refused_at_s[caller] = steady_s()
        self._has_refusals = True

    def has_refused(self, caller: object) -> bool:
        """Return whether the caller should do without the operation for now."""
        if not self._has_refusals:  # Fast path: saves a look-up in the weak dictionary.
            return False
        refused_at_s = self._refused_at_s.get(caller)
        return refused_at_s is not None and steady_s() - refused_at_s < self.retry_s
