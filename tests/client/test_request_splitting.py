"""Calls with more items, or more bytes, than one request to a node takes."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.request_splitting import PART_BYTES, in_parts
from django_keyspace.exceptions import InvalidArgument, KeyTooLong, NoConnection, NoSpace, UnknownOutcome, ValueTooLarge
from django_keyspace.operations import BATCH_OPERATIONS_MAX
from django_keyspace.protocol.frames import PROTOCOL_VERSION, NodeHello
from django_keyspace.testing import running_node
from django_keyspace.testing.cluster import running_cluster

MIB = 2**20
VALUE_BYTES_MAX = 2 * MIB
MANY = BATCH_OPERATIONS_MAX + 10
HELLO = NodeHello(
    PROTOCOL_VERSION,
    node="n",
    cluster=None,
    databases=16,
    value_bytes_max=VALUE_BYTES_MAX,
    frame_bytes_max=18 * MIB,
    release="1",
)


@pytest.fixture(scope="module", params=["node", "cluster"])
def location(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "node":
        with running_node(value_bytes_max=VALUE_BYTES_MAX) as node:
            yield node.location
    else:
        with running_cluster(1, value_bytes_max=VALUE_BYTES_MAX) as cluster:
            yield cluster.location


@pytest.fixture(params=["safe", "session"])
def cache(request: pytest.FixtureRequest, location: str) -> KeyspaceCache:
    options = {"timeout_ms": 60_000, "consistency": request.param}
    made = KeyspaceCache(location, {"OPTIONS": options})
    made.clear()
    return made


@pytest.mark.slow
def test_call_larger_than_a_request_or_reply_is_split(cache: KeyspaceCache) -> None:
    data = {f"k{number}": str(number) * MIB for number in range(10)} | {f"m{number}": "x" * MIB for number in range(15)}
    assert cache.set_many(data) == []
    assert cache.get_many(data) == data
    with cache.batch() as batch:
        reply = batch.get_many(list(data))
        other = batch.get("k0")
    assert reply.result == data and other.result == data["k0"]
    cache.delete_many(data)
    assert cache.get_many(data) == {}


@pytest.mark.slow
@pytest.mark.exhaustive
async def test_call_with_too_many_items_is_split(cache: KeyspaceCache) -> None:
    data = {f"k{number}": number for number in range(MANY)}
    assert await cache.aset_many(data) == []
    assert len(await cache.aget_many(data)) == MANY
    assert await cache.aremove_bulk(data) == MANY


@pytest.mark.slow
@pytest.mark.exhaustive
def test_values_in_a_cache_that_culls(location: str) -> None:
    cache = KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 60_000, "MAX_ENTRIES": 1000}})
    assert cache.set_many({f"k{number}": number for number in range(MANY)}) == []
    assert cache.get(f"k{MANY - 1}") == MANY - 1


@pytest.mark.slow
def test_bad_input_changes_nothing(cache: KeyspaceCache) -> None:
    data: dict[str, Any] = {f"k{number}": "x" * MIB for number in range(25)}
    with pytest.raises(ValueTooLarge):
        cache.set_many(data | {"too large": "x" * (VALUE_BYTES_MAX + 1)})
    with pytest.raises(KeyTooLong):
        cache.set_many(data | {"k" * 2000: 1})
    assert cache.get_many(data) == {}


def test_node_fails_between_two_parts() -> None:
    pairs = [(b"%d" % number, (1, 0, b"x" * MIB)) for number in range(3 * PART_BYTES // MIB)]
    steps = in_parts(("set_many", 0, pairs, None), ValueTooLarge("too large"), HELLO)
    _, _, first, _ = next(steps)
    steps.send(len(first))
    with pytest.raises(UnknownOutcome, match=f"{len(first)} of {len(pairs)} items of 'set_many' were processed"):
        steps.throw(NoConnection("gone"))


def test_a_full_store_between_parts_counts_the_items() -> None:
    pairs = [(b"%d" % number, (1, 0, bytes(VALUE_BYTES_MAX))) for number in range(10)]
    steps = in_parts(("set_many", 0, pairs, None), ValueTooLarge("too large"), HELLO)
    next(steps)
    steps.send(3)
    with pytest.raises(NoSpace, match=r"^Full\. Items of 'set_many' processed before this error: 3\.$"):
        steps.throw(NoSpace("Full. Nothing was written."))


def test_a_refused_part_of_a_batch_counts_the_other_parts() -> None:
    pairs = [(b"%d" % number, (1, 0, bytes(VALUE_BYTES_MAX))) for number in range(10)]
    steps = in_parts(("batch", [("set_many", 0, pairs, None)]), ValueTooLarge("too large"), HELLO)
    next(steps)
    for _ in range(3):
        steps.send([("ok", 3)])
    with pytest.raises(StopIteration) as stop:
        steps.send([(NoSpace.code, "Full. Nothing was written.")])
    assert stop.value.value == [(NoSpace.code, "Full. The call was split into 4 parts, of which 3 succeeded.")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        ("set", 0, b"k", (1, 0, b"x"), None, "always"),
        ("atomic", [], [("delete", 0, b"k")]),
        ("get_many", 0, [b"k"]),
        ("set_many", 0, [(b"k", (1, 0, b"x"))], None),
        ("batch", [("incr", 0, b"n", 1, 0, None, 0), ("get", 0, b"k")]),
        ("at", "safe", 0, None, ("get", 0, b"k")),
    ],
    ids=lambda call: str(call[0]),
)
@pytest.mark.parametrize("error", [ValueTooLarge("too large"), InvalidArgument("wrong")])
def test_calls_that_cannot_be_split_raise_the_error(call: tuple[Any, ...], error: Exception) -> None:
    with pytest.raises(type(error), match=str(error)):
        next(in_parts(call, error, HELLO))


PAIRS = [(b"k%d" % number, (1, 4, bytes(VALUE_BYTES_MAX))) for number in range(10)]


@pytest.mark.parametrize(
    ("items", "make_call", "reply"),
    [
        (PAIRS, lambda part: ("set_many", 3, part, 60_000), 1),
        (PAIRS, lambda part: ("batch", [("set_many", 3, part, ("at", 60_000))]), [("ok", 1)]),
        (
            PAIRS,
            lambda part: ("batch", [("cull", 3, [key for key, _ in part], 300, 5), ("set_many", 3, part, 60_000)]),
            [("ok", 0), ("ok", 1)],
        ),
        (PAIRS, lambda part: ("batch", [("set", 3, key, value, 60_000, "absent") for key, value in part]), []),
        ([b"a", b"b"], lambda part: ("at", "session", 7, 500, ("get_many", 3, part)), ([], 7, 0, "n")),
    ],
    ids=["set_many", "batch of one", "culling", "batch", "read at a level"],
)
def test_each_part_has_all_other_arguments_of_its_call(items: list[Any], make_call: Any, reply: object) -> None:
    steps = in_parts(make_call(items), ValueTooLarge("too large"), HELLO)
    parts = [next(steps)]
    with contextlib.suppress(StopIteration):
        while True:
            parts.append(steps.send(reply))
    part_size = PART_BYTES // VALUE_BYTES_MAX - 1 if items is PAIRS else 1
    assert len(parts) > 1
    assert parts == [make_call(items[start : start + part_size]) for start in range(0, len(items), part_size)]
