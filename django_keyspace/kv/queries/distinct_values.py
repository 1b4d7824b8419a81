"""Answers ``distinct()`` by stepping through an index: each page begins after the last value of the one before."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace.kv.persistence.key_layout import EXACT_BYTES
from django_keyspace.kv.queries.cursor import Walk
from django_keyspace.kv.queries.planner import ABOVE_VALUES, make_plans
from django_keyspace.kv.queries.terms import Sort, Term, fields_of
from django_keyspace.kv.records import Found
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import HEADER_BYTES

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_ROWS_PER_VALUE: Final = 40
"""Listing this many entries costs about as much as a call. So pages grow only while values have fewer objects."""
_FEW_VALUES: Final = 250
_OBJECTS_PER_VALUE_MIN: Final = 8
"""With many values that have fewer objects than this, stepping is no faster than a scan."""


def representatives(storage: Storage, where: Term, columns: Sequence[Term]) -> Steps[list[Found] | None]:
    """Return at least one record for each distinct row of some columns; None if all objects have to be read."""
    state = yield from storage.schema.for_reading()
    for plan in make_plans(storage.meta, where, tuple(map(Sort, columns)), state.ready):
        names = plan.source.names_through(fields_of(columns))
        if plan.is_exact and len(names) < len(plan.source.columns):
            return (yield from _SteppingWalk(storage, plan, where).first_of_each(names))
    return None


class _SteppingWalk(Walk):
    def first_of_each(self, names: Sequence[str]) -> Steps[list[Found] | None]:
        """Return the first record with each value of the source's first fields, and the records that have moved."""
        firsts, listed, moves = list[Found](), 0, self.moves
        while (rows := (yield from self._list())) is not None:
            position, known = 0, len(firsts)
            while position < len(rows):
                firsts.append(rows[position])
                if len(key := rows[position][0]) > EXACT_BYTES:
                    return None
                end = self.plan.source.split(key, names)[1] + ABOVE_VALUES
                position = bisect.bisect_left(rows, (end,), position)
            if self._start is not None:
                self._start = end
            self._rows = min(_ROWS_PER_VALUE * max(len(firsts) - known, 1), self._rows_max)
            listed += len(rows)
            if moves:
                self._seen.update([value[HEADER_BYTES:] for _, value in rows])
            if len(firsts) > max(_FEW_VALUES, listed // _OBJECTS_PER_VALUE_MIN) or (moves and moves.needs_scan):
                return None
        found = yield from self._records_of(firsts)
        if len(found) < len(firsts):  # an object has just lost its value, which others may still have
            return None
        found += yield from self.moved()
        return found if self.plan.used else sorted(found)  # the order of a scan
