"""Reads the records and index entries of one model as they are committed in the store.

These reads ignore ``kv.atomic()``. They serve the schema, repairs, and the code for calls outside a block. Anything that
must also work inside a block reads through an ``Access`` (``access/choice.py``).
"""

from collections.abc import Iterable, Sequence
from typing import Final

from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.records import Found
from django_keyspace.operations import AFTER, ops
from django_keyspace.operations.range_scans import RangeCount
from django_keyspace.operations.steps import Steps

READ_KEYS: Final = 500
"""The number of records in one read."""
PAGE_ROWS: Final = 200


class CommittedRecords:
    """The keys of one model on one alias.

    Attributes:
        database: the number of the sub-store for models.
    """

    def __init__(self, codec: Codec, database: int) -> None:
        self.codec = codec
        self.meta = codec.meta
        self.database = database

    def read_many(self, keys: Iterable[bytes]) -> Steps[list[bytes | None]]:
        """Return the records of some objects."""
        return self.read_keys(list(map(self.meta.record_prefix.__add__, keys)))

    def read_keys(self, keys: Sequence[bytes]) -> Steps[list[bytes | None]]:
        """Return the records under some keys of the store."""
        records: list[bytes | None] = []
        for start in range(0, len(keys), READ_KEYS):
            records += yield from ops.get_many(self.database, keys[start : start + READ_KEYS])
        return records

    def page(self, prefix: bytes, last: bytes | None) -> Steps[tuple[list[Found], bytes | None]]:
        """Return the keys and records after ``last``, and where the next page starts; None at the end."""
        rows, has_more = yield from ops.list_page(
            self.database, prefix, last or b"", AFTER if last else False, True, PAGE_ROWS, True
        )
        if not has_more:
            return rows, None
        last_key, _ = rows[-1]
        return rows, last_key

    def number_of_records(self) -> Steps[int]:
        """Return the number of objects, including unreadable ones."""
        total = RangeCount(self.database, self.meta.record_prefix)
        for call in total:
            total.take((yield call))
        return total.number
