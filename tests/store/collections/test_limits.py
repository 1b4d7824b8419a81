"""What the limits count, and that entries of version 2 keep theirs. The limits are scaled down."""

from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import Call
from django_keyspace.operations import collections as table
from django_keyspace.store import Store
from django_keyspace.store.collections import collection, sorted_sets
from django_keyspace.store.writes.costs import Estimate
from tests.store.collections.helpers import check_pages, run, words_of
from tests.store.logged import Logged, make  # noqa: F401

NAMES = [b"m%04d" % number for number in range(2000)]


def call_of(text: str) -> Call:
    name, *words = text.split()
    return table.collection_call(0, name, words_of(*words))


FILL = [
    table.collection_call(0, "sadd", [b"s", *NAMES]),
    table.collection_call(0, "sadd", [b"few", *NAMES[:110]]),
    table.collection_call(0, "zadd", [b"z", *words_of(*(word for n, name in enumerate(NAMES) for word in (-n, name)))]),
    table.collection_call(0, "zadd", [b"x", *(word for name in NAMES for word in (b"0", name))]),
    table.collection_call(0, "rpush", [b"l", *[b"a", b"b"] * 1000]),
]
LIFTED = {
    "zremrangebyscore z -inf -5": 1995,
    "zremrangebyscore z -600 -1": 600,
    "zremrangebyrank z 3 -4": 1994,
    "zremrangebylex x (m0000 +": 1999,
    "lrem l 0 a": 1000,
    "lpos l b rank 500": 999,
    "sinterstore new s few": 110,
    "sdiffstore new few s": 0,
    "sunionstore new s s s": 2000,
    "zinterstore new 2 few z": 110,
    "zunionstore new 3 z z z": 2000,
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (collection, sorted_sets):
        monkeypatch.setattr(module, "MEMBERS_VISITED_MAX", 100)
    monkeypatch.setattr(collection, "REPLY_BYTES_MAX", 60_000)


@pytest.mark.parametrize("text", LIFTED)
def test_only_entries_of_version_2_keep_the_old_limits(make: Any, text: str) -> None:  # noqa: F811
    store, block = make(), [("atomic", (), [call_of(text)])]
    (refused,), (done,) = store.apply_entries([Logged(1, 1, FILL, 2), Logged(2, 1, block, 2), Logged(3, 1, block, 3)])[
        1:
    ]
    assert isinstance(refused, InvalidArgument)
    assert done == (True, [LIFTED[text]])
    check_pages(store)


@pytest.mark.usefixtures("tiny_pages")
@pytest.mark.parametrize(("first", "last"), [(0, 1998), (1, 1999), (200, 1700)])
def test_removing_most_members_keeps_the_rest_and_the_expiry(store: Store, first: int, last: int) -> None:
    store.write("batch", FILL)
    store.write("touch", 0, b"z", 10**6)
    before = run(store, "zrange", "z", 0, -1, "withscores")
    assert run(store, "zremrangebyrank", "z", first, last) == last + 1 - first
    rest = before[:first] + before[last + 1 :]
    assert run(store, "zrange", "z", 0, -1, "withscores") == rest
    assert run(store, "zmscore", "z", before[first][0], *dict(rest)) == [None, *dict(rest).values()]
    assert store.read("ttl", 0, b"z") > 0
    check_pages(store)


@pytest.mark.parametrize(
    ("text", "members"),
    [
        ("sunion s few", 2110),
        ("sintercard 3 s few s", 330),
        ("sdiff s few none", 2110),
        ("zunion 2 z few", 2110),
        ("zinter 2 z few", 220),
        ("zdiffstore new 2 few z", 220),
    ],
)
def test_combined_members_are_counted_as_documented(
    store: Store, text: str, members: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.write("batch", FILL)
    monkeypatch.setattr(collection, "MEMBERS_COMBINED_MAX", members)
    run(store, *text.split())
    monkeypatch.setattr(collection, "MEMBERS_COMBINED_MAX", members - 1)
    with pytest.raises(InvalidArgument, match="would combine more than"):
        run(store, *text.split())


@pytest.mark.parametrize("text", ["sunionstore new s", "zrangestore new z 0 -1", "zdiffstore new 1 z"])
def test_a_command_that_is_too_long_to_rehearse_counts_at_its_bound(
    store: Store, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.write("batch", FILL)
    monkeypatch.setattr(collection, "_BRIEF_MEMBERS", 100)
    estimate = estimated(store, text)
    assert estimate.added_bytes >= sum(map(len, NAMES)) and estimate.work_us > 0


def estimated(store: Store, *texts: str) -> Estimate:
    estimate, block = Estimate(), ("atomic", (), list(map(call_of, texts)))
    store.read_transaction("test", lambda txn, environment: estimate.add(block, txn, environment))
    return estimate


def test_a_trim_that_is_too_long_to_rehearse_counts_only_its_members(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.write("batch", FILL)
    monkeypatch.setattr(collection, "_BRIEF_MEMBERS", 2)
    few, most = (estimated(store, f"zremrangebyscore z -{n} -1").copied_bytes for n in (3, 1800))
    assert 0 < few < most / 5


@pytest.mark.usefixtures("tiny_pages")
@pytest.mark.parametrize("text", ["sinterstore new s s", "zdiffstore new 1 z", "zpopmin z 1999", "lrem l 0 c"])
def test_a_rehearsal_stops_reading_when_its_time_is_up(
    store: Store, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.write("batch", FILL)
    monkeypatch.setattr(collection, "thread_time_ns", partial(next, count(step=10**9)))
    monkeypatch.setattr(collection, "checked_page", read := Mock(wraps=collection.checked_page))
    estimated(store, text)
    assert 0 < read.call_count < 20


def test_the_manual_lists_every_limit() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/limits.md").read_text(encoding="utf-8")
    old = {"MEMBERS_VISITED_MAX", "PAGES_READ_MAX"}
    for name, limit in vars(table).items():
        if name.endswith("_MAX") and name[0] != "_" and name not in old:
            assert any(f"| {text}" in page for text in (f"{limit:,}", f"{limit >> 10} KiB", f"{limit >> 20} MiB")), name
