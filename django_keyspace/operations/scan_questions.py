"""The arguments and results of ``scan``, the read behind model queries. ``scanner.py`` computes the results.

These words are used throughout:

- A *row* is a record or an index entry. It stands for one object, and "row" also means its key in the store.
- A *key* is the key of that object, which is the same in all its rows.
- A *probe* is a prefix in another index, such as that of ``status="open"``. A row passes it if its object has an entry there.
- A *run* is a sequence of rows that begin with the same values.
- A *rival* is another way to answer the query: ranges whose objects the client could load and sort instead.

The named tuples travel as plain lists, and nodes of earlier releases read them. Their fields must therefore keep their order.
``docs/internals/models.md`` has a worked example.
"""

import sys
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

UNLIMITED: Final = sys.maxsize
SMALL: Final = 4_096
"""A plan with fewer rows is small: one scan returns its records."""

type Bounds = tuple[bytes, bytes]
"""An inclusive lower bound and an exclusive upper bound."""
type Ranges = Sequence[Bounds]
"""Bounds in ascending order that do not overlap."""
type Probes = Sequence[bytes | set[bytes]]
"""Prefixes. Within a scan, a set of objects' keys can stand in for one."""


class Level(NamedTuple):
    """One step of an order. The next level orders the rows that tie in this one.

    Attributes:
        ranges: the rows to walk. A later level has none if it walks the run of ties itself, for example backwards. If it has
            some, they are those of another index, of which only the run's objects are kept.
        forward: the direction of the walk.
        prefix_bytes: the length of the index's prefix, after which a row's values begin.
        columns: rows tie if they agree in this many values. 0 means that this level completes the order.
        can_probe: whether the prefix of a run is a probe for exactly its objects.
    """

    ranges: Ranges
    forward: bool
    prefix_bytes: int
    columns: int
    can_probe: bool


class Grouping(NamedTuple):
    """Ranges whose rows form a run if they agree in ``columns`` values after the first ``prefix_bytes`` bytes."""

    ranges: Ranges
    prefix_bytes: int
    columns: int


class Candidate(NamedTuple):
    """A plan whose cost is compared with others'.

    Attributes:
        ranges: the rows that it walks.
        lookups: how many rows it looks up besides.
        weight: the cost of one row.
    """

    ranges: Ranges
    lookups: int = 0
    weight: int = 1


class Part(NamedTuple):
    """One branch of a query: either ``rows`` to look up or, without those, ``ranges`` to walk with ``probes``."""

    ranges: Ranges
    probes: Probes
    rows: Iterable[bytes]


class ExpiringCount(NamedTuple):
    """The number of some rows, and the first of their deadlines; 0 if none of them expires."""

    number: int
    first_deadline_ms: int


class Choice(NamedTuple):
    """The position of the cheapest candidate, and its cost. If none is below the limit, they are None and that limit."""

    position: int | None
    cost: int


class KeysResult(NamedTuple):
    """The keys of each part's objects, and all their records in the same order. The records may be left out."""

    keys_by_part: list[list[bytes]]
    records: list[bytes | None]


class SliceResult(NamedTuple):
    """The objects of a slice. They are in order except within runs, which the client sorts.

    Attributes:
        keys: their keys. A run at either end that the levels could not order is included whole.
        lead: how many of these objects come before the slice, once they are sorted.
        is_full: False if the rows ended before the slice did.
        records: those of the keys, or an empty list if the client has to load them.
    """

    keys: list[bytes]
    lead: int
    is_full: bool
    records: list[bytes | None]


class Run(NamedTuple):
    """A run of rows.

    Attributes:
        first_row: the row from which the client reads the run's values.
        sample: the keys of its first objects.
        length: the number of its rows. It may be too low unless the question asked for counts.
    """

    first_row: bytes
    sample: list[bytes]
    length: int


class Span(NamedTuple):
    """The first and the last row of a run."""

    first_row: bytes
    last_row: bytes
