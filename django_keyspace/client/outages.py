"""Tracks since when a location has been down, so that calls wait for a restart but not through a long outage. Sans-IO."""

import math
from typing import ClassVar

from django_keyspace.protocol.addresses import Endpoint


class Outage:
    """The current outage of a location, if any. All engines and threads of a process share it, and a fork inherits it.

    A location that has never answered counts as down forever, so that a command does not wait for a wrong address.

    Attributes:
        serves_requests: whether this process has begun to serve a request. It then trusts every address, because a
            worker may start while its node restarts.
    """

    serves_requests: ClassVar[bool] = False

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._has_answered = False

    def begin(self, now_s: float) -> float:
        """Note that no node is reachable. Returns when that was first noticed."""
        if not (self._has_answered or self.serves_requests):
            return -math.inf
        began_s = self._began_s
        if began_s is None:
            began_s = self._began_s = now_s
        return began_s

    def end(self) -> None:
        """Note that a node has answered."""
        self._began_s = None
        self._has_answered = True


_outages: dict[tuple[Endpoint, ...], Outage] = {}


def outage_of(endpoints: tuple[Endpoint, ...]) -> Outage:
    """Return this process's record for the addresses of a location."""
    return _outages.setdefault(endpoints, Outage())
