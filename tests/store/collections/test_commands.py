"""What cannot be compared with Redis: scans, random choices, portions and limits."""

from collections import Counter
from typing import Any

import pytest

from django_keyspace.exceptions import CommandError, InvalidArgument
from django_keyspace.operations.collections import ADD_COMMANDS, MEMBER_BYTES_MAX, MEMBERS_PER_CALL_MAX
from django_keyspace.store import Store
from django_keyspace.store.collections import collection
from tests.store.collections.helpers import check_pages, fill, page_rows, run

NAMES = [b"m%03d" % number for number in range(500)]
PAIRS = [word for number, name in enumerate(NAMES) for word in (number, name)]


def test_scan_returns_each_member_once_under_concurrent_changes(store: Store) -> None:
    run(store, "sadd", "s", *NAMES)
    cursor, found = None, []
    while cursor != b"0":
        cursor, part = run(store, "sscan", "s", cursor or 0, "COUNT", 7, "MATCH", "m*[^5]")
        found += part
        run(store, "srem", "s", "none", *part[::2])
        run(store, "sadd", "s", b"a" + cursor)
    assert found == [name for name in NAMES if not name.endswith(b"5")]


def test_a_scan_returns_a_small_collection_whole(store: Store) -> None:
    run(store, "zadd", "z", 1, "a", 2.5, "b")
    assert run(store, "zscan", "z", 0, "COUNT", 1) == [b"0", [b"a", b"1", b"b", b"2.5"]]
    for wrong in (["x"], ["9" * 5000], [0, "COUNT", 0], [0, "MATCH"]):
        with pytest.raises(CommandError):
            run(store, "zscan", "z", *wrong)


def test_members_with_long_common_prefixes_get_short_cursors(store: Store) -> None:
    run(store, "sadd", "s", *(letter * 3000 + name for letter in (b"a", b"b") for name in NAMES[:5]))
    cursor, part = run(store, "sscan", "s", 0, "COUNT", 1)
    assert len(cursor) < 10 and len(part) == 5


@pytest.mark.parametrize("kind", ADD_COMMANDS)
def test_collection_can_be_copied_in_portions(store: Store, kind: str) -> None:
    words = [word for number in range(1500) for word in (number / 3, f"m{number}")]
    run(store, ADD_COMMANDS[kind], "a", *words)
    cursor, parts = None, []
    while cursor != b"0":
        found, _, cursor, part = run(store, "portion", "a", cursor or 0)
        run(store, ADD_COMMANDS[found], "b", *part)
        parts.append(part)
    reader = {"hash": ["hgetall"], "set": ["smembers"], "zset": ["zrange", 0, -1, "withscores"]}
    name, *rest = reader.get(kind, ["lrange", 0, -1])
    assert len(parts) > 1 and run(store, name, "a", *rest) == run(store, name, "b", *rest)


def test_random_members(store: Store) -> None:
    run(store, "sadd", "s", *NAMES)
    run(store, "zadd", "z", *PAIRS)
    run(store, "hset", "h", "f", "v")
    assert sorted(run(store, "srandmember", "s", 9999)) == NAMES
    drawn = Counter(store.read("collection_read", 0, "srandmember", [b"s", b"-10000"], 1))
    assert len(drawn) == 500 and max(drawn.values()) < 50
    assert all(NAMES[int(score)] == name for name, score in run(store, "zrandmember", "z", 20, "WITHSCORES"))
    assert run(store, "hrandfield", "h", -2, "withvalues") == [(b"f", b"v")] * 2
    assert (run(store, "hrandfield", "none"), run(store, "spop", "none"), run(store, "spop", "s", 0)) == (
        None,
        None,
        [],
    )
    popped = [run(store, "spop", "s"), *run(store, "spop", "s", 400), *run(store, "spop", "s", 400)]
    assert sorted(popped) == NAMES and not store.read("exists", 0, b"s")
    check_pages(store)


def test_seeded_draws_are_stable_across_releases(store: Store) -> None:
    run(store, "sadd", "s", *NAMES)
    assert store.write("collection_write", 0, "spop", [b"s", b"3"], 7, 0, None) == [b"m273", b"m450", b"m312"]


@pytest.mark.parametrize(
    "words",
    [
        ["sadd", "s", *range(MEMBERS_PER_CALL_MAX + 1)],
        ["sadd", "s", "short", b"x" * (MEMBER_BYTES_MAX + 1)],
        ["srandmember", "s", -(2**63)],
        ["sunionstore", "z", "s"],
        ["zunionstore", "s", 1, "z"],
        ["zrangestore", "s", "z", 0, 100],
        ["lrem", "list", 0, "x" * 100],
        ["lpop", "list", 400],
        ["hgetall", "h"],
        ["hdel", "h", *(f"field{n:06}" for n in range(0, 5000, 50))],
    ],
    ids=lambda words: words[0],
)
def test_a_command_over_a_limit_changes_nothing(
    store: Store, words: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    run(store, "sadd", "s", *NAMES)
    run(store, "zadd", "z", *PAIRS)
    run(store, "rpush", "list", *["x" * 100] * 500)
    fill(store, "h", 5000)
    for name, limit in {"MEMBERS_STORED_MAX": 100, "REPLY_BYTES_MAX": 30_000, "PAGE_BYTES_READ_MAX": 40_000}.items():
        monkeypatch.setattr(collection, name, limit)
    before = page_rows(store), store.read("status")["revision"]
    with pytest.raises(InvalidArgument, match="Nothing was changed"):
        run(store, *words)
    assert (page_rows(store), store.read("status")["revision"]) == before


def test_one_value_may_exceed_the_limit_of_a_reply(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collection, "REPLY_BYTES_MAX", 1000)
    run(store, "rpush", "list", *[b"x" * 5000] * 3)
    assert run(store, "lpop", "list") == b"x" * 5000


def test_a_command_on_one_member_reads_few_pages(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    run(store, "zadd", "z", *(word for n in range(20_000) for word in (n % 977, f"member {n}")))
    reads: list[Any] = []
    read_page = collection.Scope.read_page
    monkeypatch.setattr(collection.Scope, "read_page", lambda *given: reads.append(1) or read_page(*given))
    for name, *words in [
        ("zrank", "member 5"),
        ("zrange", 9000, 9009),
        ("zcount", 5, 900),
        ("zincrby", 500, "member 7"),
    ]:
        reads.clear()
        run(store, name, "z", *words)
        assert 0 < len(reads) <= 6


def test_sparse_pages_are_merged(store: Store) -> None:
    fill(store, "h", 5000)
    before = len(page_rows(store))
    for start in range(1, 20):
        run(store, "hdel", "h", *(f"field{n:06}" for n in range(start, 5000, 20)))
    assert len(page_rows(store)) < before // 5
    check_pages(store)
