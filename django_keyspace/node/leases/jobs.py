"""Recognizes a job that rewrites popular keys, so that it need not wait once for each (rule 9).

A web worker revokes marks too, and on a busy site just as often. But it makes many other writes in between.
"""

from dataclasses import dataclass
from typing import Final

GAP_MS: Final = 100
GAP_WRITES: Final = 16
"""A revocation continues its connection's series if it follows the previous wait within this time and this many writes."""
SERIES_MIN: Final = 4
"""A series of this many revocations is a job."""


@dataclass(slots=True)
class _Series:
    """The recent revocations of one connection."""

    length: int
    continues_until_ms: int
    later_writes: int = 0


class Jobs:
    """Watches the connections that revoke marks.

    Attributes:
        paused_until_ms: the node grants no leases before this time.
    """

    def __init__(self) -> None:
        self.paused_until_ms = 0
        self._series: dict[int, _Series] = {}

    def count_write(self, writer: int) -> None:
        """Count a connection's write that has revoked nothing."""
        series = self._series.get(writer)
        if series is not None:
            series.later_writes += 1

    def count_revocation(self, writer: int, now_ms: int, wait_ends_ms: int) -> None:
        """Count a connection's write that has revoked marks. If it belongs to a job, pause the grants."""
        self._series = {other: series for other, series in self._series.items() if series.continues_until_ms > now_ms}
        earlier = self._series.get(writer)
        length = earlier.length + 1 if earlier and earlier.later_writes <= GAP_WRITES else 1
        until_ms = max(now_ms, wait_ends_ms) + GAP_MS
        self._series[writer] = _Series(length, until_ms)
        if length >= SERIES_MIN:
            self.paused_until_ms = max(self.paused_until_ms, until_ms)
