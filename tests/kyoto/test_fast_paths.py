"""The bulk calls give what single calls give, on values where their fast paths could differ."""

from typing import Any

import pytest

from django_keyspace.kyoto import KyotoTycoon
from django_keyspace.kyoto.serializers import BinarySerializer
from django_keyspace.store.records.record import ValueType
from tests.support.aliases import DATABASE
from tests.support.outcomes import outcome


@pytest.mark.parametrize("value", ["a" * 10, "a" * 11, "é" * 6, "\ud800", b"a" * 10, b"a" * 11, 1], ids=ascii)
def test_many_values_are_encoded_as_each_is(value: Any) -> None:
    serializer = BinarySerializer(limit_bytes=10)
    assert outcome(serializer.encode_many, [value]) == outcome(lambda: [serializer.encode(value)])


def test_get_bulk_leaves_out_what_get_misses(db: KyotoTycoon) -> None:
    db._run_write("set", DATABASE, b"reserved", (int(ValueType.PLACEHOLDER), 0, b"token"), None, "always")
    db.set("stored", "value")
    keys = ["reserved", "stored", "missing"]
    assert db.get_bulk(keys) == {"stored": "value"}
    assert [db.get(key) for key in keys] == [None, "value", None]
