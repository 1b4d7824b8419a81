"""The types that the comparisons of clusters and of the Keyspace and Kyoto clients share."""

from dataclasses import dataclass
from typing import Any


class WrongAnswer(Exception):
    """A backend did not return what was stored, so its speed means nothing."""


class NotMeasured(Exception):
    """A backend is left out of a measure that it could not finish in reasonable time."""


@dataclass(frozen=True)
class Subject:
    """One backend under test: its row's name, its alias in Django, and the backend object of the thread that measures."""

    name: str
    alias: str
    cache: Any


@dataclass(frozen=True)
class Measure:
    """One line of a comparison. ``group`` gathers measures into one table."""

    name: str
    title: str
    group: str
    unit: str = "us"

    @property
    def more_is_better(self) -> bool:
        """Whether this is a throughput."""
        return self.unit == "ops/s"
