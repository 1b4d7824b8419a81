"""Every operation and command declares its bounds, and has its place in each list that the table cannot derive."""

from __future__ import annotations

from collections.abc import Collection
from typing import get_args, get_type_hints

import pytest

from django_keyspace import operations
from django_keyspace._utils.build_form import IS_COMPILED
from django_keyspace.backend import fallbacks, pending_deletes, planner
from django_keyspace.backend.tagging import checking
from django_keyspace.client import retries, retry_limits
from django_keyspace.keyspace import batches
from django_keyspace.node.server import write_admission
from django_keyspace.operations import OPERATIONS, Bounds, collections
from django_keyspace.store import recent_changes, replies

REVIEWED = {
    *("get", "get_many", "exists", "length", "ttl", "list", "count", "match_regex", "match_similar", "collection_read"),
    *("changes", "revisions_at", "status", "at", "members", "script", "batch", "atomic", "once"),
    *("set", "set_many", "touch", "delete", "delete_many", "incr", "incr_float", "append", "cas", "remove", "rename"),
    *("prune", "clear", "set_expiry", "remove_expiry", "clear_expiries", "collection_write", "cull"),
    *("set_tagged", "expire_sessions", "sweep", "evict"),
}
"""The operations for which every list in ``LISTS`` has been considered."""

LISTS: dict[str, Collection[str]] = {
    "backend/planner.py: must it be rewritten for tags or MAX_ENTRIES?": planner.PLANNED
    - {"delete_range", "invalidate"},
    "backend/tagging/checking.py: can its answer hold a tagged value?": checking.UNCHECKED_ON_NODE,
    "backend/fallbacks.py: what does it answer during an outage?": fallbacks.MISS_ANSWERS.keys() & OPERATIONS.keys(),
    "client/retries.py: does it run elsewhere than on the leader, or longer?": retries._OTHER_WAYS,
    "client/retry_limits.py: does its result contain a list?": retry_limits.SHAPES,
    "store/recent_changes.py: does it leave all live records unchanged?": recent_changes._CHANGE_NO_LIVE_RECORD,
    "store/replies.py: is it a read that cannot fail?": replies._HARMLESS_READS,
}


def test_a_new_operation_is_placed_in_or_out_of_each_list() -> None:
    assert set(OPERATIONS) == REVIEWED, "Answer these, then add it to REVIEWED:\n" + "\n".join(LISTS)
    for question, names in LISTS.items():
        assert set(names) <= REVIEWED, question


OUTDATE_NOTHING = {
    *("touch", "set_expiry", "remove_expiry", "clear_expiries"),  # the value is still right
    *("incr", "incr_float", "collection_write"),  # a delete would reset a rate limit, or empty a queue
    "script",  # it always raises, and its keys are unknown
    *("set_tagged", "cull", "once", "expire_sessions", "sweep", "evict"),  # no cache method fails as one of these
}


@pytest.mark.parametrize("name", sorted(operations.CHANGES))
def test_a_failed_write_outdates_its_keys_or_is_exempt(name: str) -> None:
    value = (2, 0, b"new")
    samples = {
        "key": b"k",
        "keys": [b"k"],
        "pairs": [(b"k", value)],
        "value": value,
        "condition": ("revision", b"k", 1),
    }
    samples |= {"calls": [("delete", 0, b"k")]}
    call = (name, *(samples.get(parameter, 1) for parameter, _ in OPERATIONS[name].parameters))
    outdated = list(pending_deletes._outdated_by(call, evictable=True))
    assert bool(outdated) is (name not in OUTDATE_NOTHING), "See _outdated_by in backend/pending_deletes.py."


@pytest.mark.parametrize("row", OPERATIONS.values(), ids=list(OPERATIONS))
def test_an_operation_declares_its_bounds(row: operations.Operation) -> None:
    for column, kind in get_type_hints(Bounds).items():
        assert IS_COMPILED or getattr(row.bounds, column) in get_args(kind)  # mypyc erases Literal
    assert ("parts" in row.bounds) == row.takes("call", "calls", "command", "function")
    assert row.kind != "read" or row.bounds.stores in ("nothing", "parts")
    assert not row.grows or row.bounds.stores != "nothing"
    assert row.grows or row.bounds.stores not in ("value", "expansion")
    assert not row.takes("prefix") or row.bounds.reads not in ("nothing", "records")


@pytest.mark.parametrize("row", (collections.COMMANDS | collections.OWN_COMMANDS).values(), ids=lambda row: row.name)
def test_a_command_declares_its_bounds(row: collections.Command) -> None:
    assert row.reads in get_args(collections.Reads)
    assert row.stores in get_args(collections.Stores)
    assert row.returns in get_args(collections.Returns)
    assert row.span == "all" or row.reads == "range"
    assert row.writes or row.stores == "nothing"
    assert (row.name in collections.COMBINING) == row.name.endswith("store")
    assert (row.keys == (0, 0, 0)) == (row.count_at == 0)
    assert row.reply in ("plain", "ok") or row.returns == "members"


def test_derived_sets() -> None:
    assert {"set", "set_tagged", "append", "cas"} == operations.WITH_VALUE
    cheap = {"set", "set_tagged", "set_many", "delete", "delete_many", "incr", "incr_float"}
    assert cheap == write_admission.CHEAP_WRITES
    assert {"incr", "incr_float", "append"} == planner._UPDATES
    assert {"get", "get_many", "exists", "length", "ttl"} == operations.BY_KEY & operations.DATA_READS
    assert {"remove", "cas"} == batches._RETURNS
    of_node = {name for name, row in OPERATIONS.items() if row.of_node}
    assert of_node == {"at", "members", "status", "revisions_at", "changes"}


@pytest.mark.parametrize(
    ("call", "is_long"),
    [
        (("get", 0, b"k"), False),
        (("prune", 0, b"k"), True),
        (collections.collection_call(0, "hget", [b"k", b"f"]), False),
        (collections.collection_call(0, "hgetall", [b"k"]), True),
        (collections.collection_call(0, "lpop", [b"k"]), False),
        (collections.collection_call(0, "lpop", [b"k", b"1000"]), True),
        (operations.safe_read(collections.collection_call(0, "smembers", [b"k"])), True),
        (("atomic", [], [("delete", 0, b"k")] * 3), False),
        (("atomic", [], [("delete", 0, b"k")] * 1_000), True),
        (("atomic", [(0, ("range", b"a", b"", b""))], []), True),
        (("batch", [("atomic", [], [collections.collection_call(0, "sunionstore", [b"a", b"b"])])]), True),
    ],
)
def test_calls_that_may_take_long(call: operations.Call, is_long: bool) -> None:
    assert operations.may_take_long(call) is is_long
