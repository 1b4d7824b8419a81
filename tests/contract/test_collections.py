"""Contract of the operations on collections. ``tests/store/collections`` tries each command."""

from typing import Any

import pytest

from django_keyspace.exceptions import CommandError, WrongType
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.records.record import ValueType
from tests.contract.records import ALWAYS, DB, EVICTABLE, Do, about, flags_of, left_ms, tag_of, val
from tests.store.collections.helpers import words_of

pytestmark = pytest.mark.contract
covers = pytest.mark.covers


def call(name: str, *words: Any, flags: int = EVICTABLE, expire: Any = None) -> tuple[Any, ...]:
    return collection_call(DB, name, words_of(*words), flags, expire)


@covers("collection_read", "collection_write")
def test_a_large_sorted_set(do: Do) -> None:
    assert do(*call("zadd", "z", *(word for n in range(1000) for word in (n, f"m{n}")))) == 1000
    assert do(*call("zincrby", "z", "inf", "m7")) == float("inf")
    top = do(*call("zrevrange", "z", 0, 1, "withscores"))
    assert list(map(tuple, top)) == [(b"m7", float("inf")), (b"m999", 999.0)]
    assert do("rename", DB, b"z", b"other") is True
    assert (do(*call("zrank", "other", "m500")), do(*call("zcard", "z"))) == (499, 0)
    assert do("delete", DB, b"other") is True
    assert do(*call("zcard", "other")) == 0


@covers("collection_write")
def test_flags_and_expiry_apply_to_a_new_collection(do: Do) -> None:
    do(*call("sadd", "s", "a", expire=60_000, flags=0))
    do(*call("sadd", "s", "b", expire=5))
    record = do("get", DB, b"s")
    assert (tag_of(record), flags_of(record)) == (ValueType.SET, 0) and about(left_ms(do, b"s"), 60_000)
    do(*call("sadd", "s", "c", expire=("set", 120_000)))
    assert about(left_ms(do, b"s"), 120_000)
    assert do(*call("srem", "s", "a", "b", "c")) == 3
    assert do("exists", DB, b"s") is False


@covers("collection_read", "collection_write")
def test_a_key_has_one_type(do: Do) -> None:
    do("set", DB, b"plain", val(b"v"), None, ALWAYS)
    do(*call("rpush", "list", "a"))
    for wrong in [
        call("llen", "plain"),
        call("sadd", "list", "a"),
        call("lmove", "list", "plain", "left", "left"),
        ("incr", DB, b"list", 1, None, None, 0),
        ("append", DB, b"list", val(b"v"), None),
        ("length", DB, b"list"),
    ]:
        with pytest.raises(WrongType):
            do(*wrong)
    assert do(*call("llen", "list")) == 1


@covers("atomic")
def test_a_failed_command_undoes_its_atomic_block(do: Do) -> None:
    with pytest.raises(CommandError, match="index out of range"):
        do("atomic", [], [call("rpush", "list", *range(2000)), call("lset", "list", 2000, "x")])
    assert do("exists", DB, b"list") is False
