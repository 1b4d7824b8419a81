"""Small charts as SVG, drawn on the server: the page needs no script."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

WIDTH: Final = 600
HEIGHT: Final = 100
GAP_MS: Final = 5 * 60_000
"""A gap of this length in the history breaks the line."""


@dataclass(frozen=True, slots=True)
class Chart:
    """A line over time, for the template.

    Attributes:
        title: what it shows.
        lines: the points of each unbroken part, as ``polyline`` takes them.
        latest: the last value, for display.
        period: the time that the last value covers, for display.
        begin, end: the period that the chart covers, for display.
        node: the member of a cluster whose history it shows; empty for any other store.
    """

    title: str
    lines: tuple[str, ...]
    latest: str
    period: str
    begin: str
    end: str
    node: str
    width: int = WIDTH
    height: int = HEIGHT


def polylines(points: Sequence[tuple[int, float]], begin_ms: int, end_ms: int) -> tuple[str, ...]:
    """Return the ``points`` attribute of an SVG ``polyline`` for each unbroken segment of a line.

    A long gap in time starts a new segment. A segment with a single point is left out.

    Arguments:
        points: ``(time in milliseconds, value from 0 to 1)``, in order of time.
        begin_ms, end_ms: the times at the chart's left and right edge.
    """
    if len(points) < 2:
        return ()
    span_ms = max(end_ms - begin_ms, 1)
    segments: list[list[str]] = [[]]
    previous_ms, _ = points[0]
    for at_ms, share in points:
        if at_ms - previous_ms > GAP_MS:
            segments.append([])
        previous_ms = at_ms
        x = (at_ms - begin_ms) / span_ms * WIDTH
        # In SVG, y grows downwards.
        y = (1 - min(max(share, 0.0), 1.0)) * HEIGHT
        segments[-1].append(f"{x:.1f},{y:.1f}")
    return tuple(" ".join(segment) for segment in segments if len(segment) > 1)


def fill(history: Sequence[dict[str, int]]) -> list[tuple[int, float]]:
    """Return the share of ``max_bytes`` in use, over time."""
    limited = [line for line in history if line["max_bytes"]]
    return [(line["at_ms"], line["used_bytes"] / line["max_bytes"]) for line in limited]


def hit_ratio(history: Sequence[dict[str, int]]) -> list[tuple[int, float]]:
    """Return the hit ratio between consecutive history lines. An interval with a counter reset is left out."""
    points = []
    for before, after in pairwise(history):
        hits = after["hits"] - before["hits"]
        misses = after["misses"] - before["misses"]
        if hits >= 0 and misses >= 0 and hits + misses:
            points.append((after["at_ms"], hits / (hits + misses)))
    return points
