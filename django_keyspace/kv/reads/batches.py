"""The batches for which ``Term.evaluate_many`` computes a term: a page of records, or the rows of groups.

A page is decoded column by column, and only in the fields that its terms read. The loops over its objects run in C.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from operator import itemgetter
from typing import Any, Final

from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.queries.lookups import operands
from django_keyspace.kv.queries.terms import Row, Term, fields_of
from django_keyspace.kv.reads.text_prefilter import candidates
from django_keyspace.kv.records import Found

_BATCH_MIN: Final = 4
"""The minimum number of records for which testing a batch pays off."""
_PREFILTER_MIN: Final = 16
"""The minimum number of records for which the text prefilter pays off."""


class DecodedBatch:
    """Some fields of some objects. A field's stored values are converted when a term first asks for them."""

    def __init__(self, plans: Mapping[str, FieldPlan], stored_columns: dict[str, list[Any]], length: int) -> None:
        self._plans = plans
        self._stored_columns = stored_columns
        self._length = length
        self._columns: dict[str, list[Any]] = {}

    @classmethod
    def of(cls, codec: Codec, records: list[Found], terms: Iterable[Term]) -> DecodedBatch:
        """Decode the fields that some terms read."""
        stored_columns = codec.stored_columns(list(map(itemgetter(1), records)), fields_of(terms))
        return cls(codec.meta.plans, stored_columns, len(records))

    def __len__(self) -> int:
        return self._length

    def column(self, name: str) -> list[Any]:
        """Return the column values of a field."""
        if name not in self._columns:
            self._columns[name] = self._plans[name].columns(self._stored_columns[name])
        return self._columns[name]

    def rows(self, names: Iterable[str]) -> list[Row]:
        """Return a row with some fields for each object."""
        rows: list[Row] = [{} for _ in range(self._length)]
        for name in names:
            for row, value in zip(rows, self.column(name), strict=True):
                row[name] = value
        return rows

    def where(self, mask: Sequence[object]) -> DecodedBatch:
        """Return the objects for which the mask is true."""
        stored_columns = {name: list(compress(column, mask)) for name, column in self._stored_columns.items()}
        return DecodedBatch(self._plans, stored_columns, len(list(filter(None, mask))))


class RowBatch:
    """Rows that are already computed. Those of groups also have the results of their aggregates."""

    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    def column(self, name: str) -> list[Any]:
        """Return the column values of a field."""
        return list(map(itemgetter(name), self._rows))

    def rows(self, names: Iterable[str]) -> list[Row]:
        """Return the rows, which have these fields among others."""
        return self._rows

    def where(self, mask: Sequence[object]) -> RowBatch:
        """Return the rows for which the mask is true."""
        return RowBatch(list(compress(self._rows, mask)))


def matching(codec: Codec, condition: Term, records: list[Found]) -> list[Found]:
    """Return the records that meet a condition."""
    if len(records) >= _PREFILTER_MIN:
        records = candidates(codec, condition, records)
    if len(records) < _BATCH_MIN:
        passes = codec.evaluator(condition)
        return [key_and_record for key_and_record in records if passes(codec.current_data(key_and_record[1]))]
    batch = DecodedBatch.of(codec, records, [condition])
    requirements = operands(condition)
    for evaluated_count, requirement in enumerate(requirements, 1):
        is_met = requirement.evaluate_many(batch)
        records = list(compress(records, is_met))
        if not records or evaluated_count == len(requirements):
            break
        batch = batch.where(is_met)  # the next requirement sees only the objects that are left
    return records
