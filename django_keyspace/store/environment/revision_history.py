"""Remembers which revision a node's store had at which time.

Records carry a revision but no time of writing. A client that repeats a failed delete asks for the revision at the moment of
the failure, and so spares the records that were written later.
"""

from bisect import bisect_right
from typing import Final

_SAMPLES_MAX: Final = 8192
_PRECISION: Final = 256
"""After thinning, the gap between samples is about their age divided by this."""


class RevisionHistory:
    """Samples of the log time and the revision, in memory. It starts with the last commit before the store was opened."""

    def __init__(self, log_ms: int, revision: int) -> None:
        self._samples = [(log_ms, revision)]

    def note(self, log_ms: int, revision: int) -> None:
        """Record that the store has reached a revision."""
        samples = self._samples
        last_ms, _ = samples[-1]
        if log_ms > last_ms:
            samples.append((log_ms, revision))
            if len(samples) > _SAMPLES_MAX:
                self._thin(log_ms)
        elif log_ms == last_ms:
            samples[-1] = (log_ms, revision)

    def revision_at(self, log_ms: int) -> int:
        """Return a revision that the store had reached at a time: the highest one known, or 0."""
        samples = self._samples
        position = bisect_right(samples, (log_ms + 1, -1))
        return samples[position - 1][1] if position else 0

    def _thin(self, now_ms: int) -> None:
        """Thin the samples from newest to oldest, which keeps the last one before each pause in the writes."""
        thinned = [self._samples[-1]]
        for sample in self._samples[-2::-1]:
            newer_ms, _ = thinned[-1]
            sample_ms, _ = sample
            if newer_ms - sample_ms > (now_ms - sample_ms) // _PRECISION:
                thinned.append(sample)
        self._samples = thinned[::-1]
