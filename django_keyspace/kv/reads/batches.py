"""Decodes a page of records column by column, for ``Term.evaluate_many``.

Fast path for scans: the loops over the objects then run in C, and a field is converted only if a term asks for it.
"""

from collections.abc import Iterable
from itertools import compress
from operator import itemgetter
from typing import Any, Final

from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.queries.terms import Row, Term
from django_keyspace.kv.reads.text_prefilter import candidates
from django_keyspace.kv.records import Data, Found

_BATCH_MIN: Final = 4
"""The minimum number of records for which a batch pays off."""
_PREFILTER_MIN: Final = 16
"""The minimum number of records for which the text prefilter pays off."""


class DecodedBatch:
    """The data of some objects, as a ``Batch`` for terms."""

    def __init__(self, codec: Codec, datas: list[Data]) -> None:
        self._codec = codec
        self._objects_data = datas
        self._columns: dict[str, list[Any]] = {}

    @classmethod
    def of(cls, codec: Codec, records: list[Found]) -> DecodedBatch:
        """Decode records."""
        datas = codec.data_of_many(list(map(itemgetter(1), records)))
        is_plain = codec.meta.version == 1 and not codec.fields.has_renames and not codec.rules.plans
        return cls(codec, datas if is_plain else list(map(codec.up_to_date_data, datas)))

    def __len__(self) -> int:
        return len(self._objects_data)

    def column(self, name: str) -> list[Any]:
        """Return the column values of a field."""
        if name not in self._columns:
            try:
                stored = list(map(itemgetter(name), self._objects_data))
            except KeyError:  # some objects are older than the field
                self._objects_data = list(map(self._codec.up_to_date_data, self._objects_data))
                stored = list(map(itemgetter(name), self._objects_data))
            self._columns[name] = self._codec.meta.plans[name].columns(stored)
        return self._columns[name]

    def rows(self, names: Iterable[str]) -> list[Row]:
        """Return a row with some fields for each object."""
        rows: list[Row] = [{} for _ in self._objects_data]
        for name in names:
            for row, value in zip(rows, self.column(name), strict=True):
                row[name] = value
        return rows

    def where(self, mask: Iterable[object]) -> DecodedBatch:
        """Return the objects for which the mask is true."""
        return DecodedBatch(self._codec, list(compress(self._objects_data, mask)))


def matching(codec: Codec, condition: Term, records: list[Found]) -> list[Found]:
    """Return the records that meet a condition."""
    if len(records) >= _PREFILTER_MIN:
        records = candidates(codec, condition, records)
    if len(records) < _BATCH_MIN:
        passes = codec.evaluator(condition)
        return [key_and_record for key_and_record in records if passes(codec.current_data(key_and_record[1]))]
    return list(compress(records, condition.evaluate_many(DecodedBatch.of(codec, records))))
