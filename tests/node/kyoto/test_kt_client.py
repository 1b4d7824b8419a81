"""The clients of the library kt, as its author publishes it, at a node's ports. Skipped where it is not installed."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace.testing import running_node

kt = pytest.importorskip(
    "kt",
    reason="Kyoto Tycoon's client kt is not installed (the package index's kt is another project)",
    exc_type=ImportError,
)


@pytest.fixture(scope="module")
def tycoon_place() -> Iterator[tuple[str, int]]:
    with running_node(kyoto="127.0.0.1:0") as node:
        host, _, port = node.facts["kyoto"].rpartition(":")
        yield host, int(port)


@pytest.fixture
def tycoon(tycoon_place: tuple[str, int]) -> Iterator[Any]:
    client = kt.KyotoTycoon(*tycoon_place)
    for number in range(2):
        client.clear(number)
    yield client
    client.close()


def test_records(tycoon: Any) -> None:
    assert (tycoon.set("k", "ä"), tycoon.get("k"), tycoon.get("x")) == (1, "ä", None)
    assert (tycoon.add("k", "v"), tycoon.replace("k", "w"), tycoon.replace("x", "w")) == (False, True, False)
    assert (tycoon.append("k", "5"), tycoon.get("k"), tycoon.exists("k"), tycoon.exists("x")) == (
        True,
        "w5",
        True,
        False,
    )
    assert (tycoon.cas("k", "w5", "new"), tycoon.cas("k", "w5", "newer"), tycoon.seize("k")) == (True, False, "new")
    assert (tycoon.incr("n"), tycoon.incr("n", 4), tycoon.incr("m", 1, 10), tycoon.incr_double("d", 1.5)) == (
        1,
        5,
        11,
        1.5,
    )
    assert (tycoon.remove("n"), tycoon.remove("n"), tycoon.pop("x")) == (1, 0, None)


def test_many_records_and_databases(tycoon: Any) -> None:
    assert tycoon.set_bulk({"a": "1", "b": "2", "c": "3"}) == 3
    assert tycoon.get_bulk(["a", "c", "x"]) == {"a": "1", "c": "3"}
    assert tycoon.set("a", "other", db=1) == 1
    assert (tycoon["a"], tycoon["a", 1], len(tycoon), tycoon.size > 0) == ("1", "other", 3, True)
    assert tycoon.remove_bulk(["a", "x"]) == 1
    assert (list(tycoon.keys()), "b" in tycoon, "a" in tycoon) == (["b", "c"], True, False)
    tycoon.set_database(1)
    assert tycoon.get("a") == "other"


def test_searches(tycoon: Any) -> None:
    tycoon.set_bulk({"user1": "", "user2": "", "visit": ""})
    assert tycoon.match_prefix("user") == ["user1", "user2"]
    assert tycoon.match_prefix("user", 1) == ["user1"]
    assert tycoon.match_regex("r[12]$") == ["user1", "user2"]
    assert sorted(tycoon.match_similar("user", 1)) == ["user1", "user2"]


def test_statistics_and_scripts(tycoon: Any) -> None:
    tycoon.set("k", "v")
    assert int(tycoon.status()["count"]) == 1
    assert "db_0" in tycoon.report()
    assert tycoon.script("hset", {"table_key": "h", "key": "a", "value": "1"}) == {"num": "1"}
    assert tycoon.script("hgetall", {"table_key": "h"}) == {"a": "1"}


@pytest.mark.parametrize("name", ["KT_JSON", "KT_MSGPACK", "KT_PICKLE"])
def test_serializers(tycoon_place: tuple[str, int], name: str) -> None:
    client = kt.KyotoTycoon(*tycoon_place, serializer=getattr(kt, name))
    for value in ({"a": [1, None]}, "text", 5, 1.5):
        client["k"] = value
        assert client["k"] == value
    client.close()


def test_clients_in_threads(tycoon: Any, tycoon_place: tuple[str, int]) -> None:
    def count() -> None:
        client = kt.KyotoTycoon(*tycoon_place)
        for _ in range(50):
            client.incr("n")
        client.close()

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert tycoon.get("n") == "200"


@pytest.fixture
def tyrant() -> Iterator[Any]:
    with running_node(tyrant="127.0.0.1:0") as node:
        host, _, port = node.facts["tyrant"].rpartition(":")
        client = kt.TokyoTyrant(host, int(port))
        yield client
        client.close()


def test_tyrant(tyrant: Any) -> None:
    assert (tyrant.set("k", "ä"), tyrant.get("k"), tyrant.get("x"), tyrant.exists("k")) == (True, "ä", None, True)
    assert (tyrant.add("k", "v"), tyrant.append("k", "5"), tyrant.get("k")) == (False, True, "ä5")
    assert (tyrant.incr("n"), tyrant.incr("n", 4), tyrant.incr_double("d", 1.5)) == (1, 5, 1.5)
    assert (bool(tyrant.remove("n")), bool(tyrant.remove("n")), bool(tyrant.remove("d"))) == (True, False, True)
    assert tyrant.set_bulk({"a": "1", "b": "2"})
    assert (tyrant.get_bulk(["a", "x"]), tyrant.get_range("a", "b"), len(tyrant)) == ({"a": "1"}, {"a": "1"}, 3)
    assert (list(tyrant.keys()), tyrant.match_prefix("a"), list(tyrant.match_regex("^b"))) == (
        ["a", "b", "k"],
        ["a"],
        ["b"],
    )
    assert dict(tyrant.iter_from("b")) == {"b": "2", "k": "ä5"}
    assert tyrant.get_part("k", 0, 2) == "ä"
    assert (tyrant.misc("get", ["a"]), tyrant.status()["rnum"], tyrant.size > 0) == ([b"1"], 3, True)
    assert (tyrant.remove_bulk(["a", "b"]), tyrant.clear(), len(tyrant)) == (True, True, 0)
