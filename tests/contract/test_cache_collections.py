"""The cache's methods for hashes, sets, sorted sets and lists."""

from collections.abc import Callable
from datetime import date
from typing import Any
from uuid import UUID

import pytest
from django.db.models import IntegerChoices
from django.utils.safestring import mark_safe

from django_keyspace.exceptions import CannotSerialize, CommandError, InvalidArgument, WrongType
from tests.contract.faces import Face
from tests.support.aliases import VERSION

pytestmark = pytest.mark.contract
covers = pytest.mark.covers

MEMBERS = [
    5,
    "5",
    b"5",
    5.5,
    "é",
    "",
    "\ud800",
    b"\xff",
    b"\xff\xfdn",
    True,
    None,
    2**80,
    -(2**80),
    UUID(int=1),
    (1, ("1",)),
    (),
]


class Size(IntegerChoices):
    SMALL = 7


@covers("hset", "hsetnx", "hget", "hmget", "hgetall", "hkeys", "hvals", "hlen", "hexists", "hdel", "hincrby")
def test_hashes(face: Face) -> None:
    assert face.hset("h", "day", date(2030, 1, 2), mapping={7: 1, "none": None}) == 3
    assert not face.hsetnx("h", "7", 2) and face.hincrby("h", "7", 4) == 5
    assert face.hgetall("h") == {"7": 5, "day": date(2030, 1, 2), "none": None}
    assert dict(zip(face.hkeys("h"), face.hvals("h"), strict=True)) == face.hgetall("h")
    assert face.hget("h", "none", 1) is None and face.hget("h", "other", 1) == 1
    assert face.hmget("h", [7, "other"]) == [5, None]
    assert (face.hdel("h", "other", "day"), face.hexists("h", "day"), face.hlen("h")) == (1, False, 2)
    assert face.hlen("h", version=2) == 0 and face.ttl("h") is None


@covers("sadd", "srem", "scard", "smembers", "sismember", "smismember", "spop", "srandmember")
def test_members_keep_their_types(face: Face) -> None:
    assert face.sadd("s", *MEMBERS) == face.scard("s") == len(MEMBERS)
    assert {(type(one), one) for one in face.smembers("s")} == {(type(one), one) for one in MEMBERS}
    assert face.sadd("s", mark_safe("é"), (1, tuple("1")), Size.SMALL) == 1 and face.sismember("s", 7)
    assert face.smismember("s", 5, 6) == [True, False]
    assert face.srem("s", *MEMBERS) == len(MEMBERS) and face.sadd("s") == 0
    assert (face.srandmember("s"), face.srandmember("s", -2), face.spop("s"), face.spop("s", 2)) == (
        7,
        [7, 7],
        7,
        set(),
    )
    for member in ({"a": 1}, [1], (1, object())):
        with pytest.raises(CannotSerialize, match="cannot be a member"):
            face.sadd("s", 1, member)
    assert not face.has_key("s")


@covers("smove", "sdiff", "sinter", "sunion", "sdiffstore", "sinterstore", "sunionstore")
def test_several_sets(face: Face) -> None:
    face.sadd("a", 1, 2, 3)
    face.sadd("b", 2)
    assert face.smove("a", "b", 3) and not face.smove("a", "b", 3)
    assert (face.sdiff("a", "b"), face.sinter("a", "b"), face.sunion("a", "b")) == ({1}, {2}, {1, 2, 3})
    assert [store("c", "a", "b") for store in (face.sdiffstore, face.sinterstore, face.sunionstore)] == [1, 1, 3]


@covers("sscan", "sscan_iter")
def test_scans(face: Face) -> None:
    members = {str(number) for number in range(2500)}
    face.sadd("s", *members, 1999)
    assert face.sscan("s") == members | {1999}
    assert sorted(face.sscan_iter("s", match="?999")) == ["1999"]


@covers(
    "zadd",
    "zincrby",
    "zrem",
    "zcard",
    "zcount",
    "zscore",
    "zrank",
    "zrevrank",
    "zpopmin",
    "zpopmax",
    "zrange",
    "zrevrange",
    "zrangebyscore",
    "zrevrangebyscore",
    "zremrangebyscore",
    "zremrangebyrank",
)
def test_sorted_sets(face: Face) -> None:
    assert face.zadd("z", {name: score for score, name in enumerate("abcdefg")}) == face.zcard("z") == 7
    assert (
        face.zadd("z", {"a": -1}, gt=True, ch=True) == 0 and face.zincrby("z", 0.5, "a") == face.zscore("z", "a") == 0.5
    )
    assert (face.zrank("z", "b"), face.zrevrank("z", "b", withscore=True), face.zrank("z", "x", True)) == (
        1,
        [5, 1.0],
        None,
    )
    assert face.zrange("z", 0, 1) == ["a", "b"] and face.zrevrange("z", 0, 0, withscores=True) == [("g", 6.0)]
    assert face.zrangebyscore("z", "(1", "+inf", 1, 2) == ["d", "e"] and face.zrevrangebyscore("z", 2, 1) == ["c", "b"]
    assert (face.zpopmin("z"), face.zpopmax("z", 1), face.zcount("z", 0, float("inf"))) == (("a", 0.5), [("g", 6.0)], 5)
    assert (face.zrem("z", "b", "x"), face.zremrangebyscore("z", 2, 3), face.zremrangebyrank("z", 0, -1)) == (1, 2, 2)
    assert face.zpopmin("z") is None
    with pytest.raises(InvalidArgument, match="timestamp"):
        face.zadd("z", {"a": date.today()})
    with pytest.raises(CommandError, match="not a valid float"):
        face.zadd("z", {"a": float("nan")})


@covers(
    "lpush", "rpush", "lpop", "rpop", "llen", "lindex", "lrange", "lset", "ltrim", "lrem", "lpos", "linsert", "lmove"
)
def test_lists(face: Face) -> None:
    assert face.rpush("l", 1, "1", {"a": 1}) == 3 and face.lpush("l", "x", "y") == face.llen("l") == 5
    assert face.lrange("l", 0, -1) == ["y", "x", 1, "1", {"a": 1}]
    assert (face.lpos("l", "1"), face.lrem("l", 0, 1), face.linsert("l", "before", "x", [2])) == (3, 1, 5)
    assert face.lset("l", 0, "first") and face.lindex("l", 0) == "first" and face.ltrim("l", 1, -1)
    assert (face.lmove("l", "m"), face.rpop("l"), face.lpop("l", 5), face.lpop("l")) == (
        [2],
        {"a": 1},
        ["x", "1"],
        None,
    )
    with pytest.raises(CannotSerialize, match="searched for"):
        face.lrem("m", 0, [2])


def test_a_new_secret_key_hides_only_pickled_items(face: Face, settings: Any) -> None:
    face.sadd("s", (1, "a"))
    face.hset("h", mapping={"plain": 1, "pickled": [1]})
    settings.SECRET_KEY = "another " * 8
    assert face.sismember("s", (1, "a")) and face.hgetall("h") == {"plain": 1}


def test_limits_and_wrong_arguments(face: Face) -> None:
    limit_bytes = face.cache._alias_state.codec.limit_bytes
    for name, arguments, message in [
        ("sadd", ("s", *range(20_001)), "at most 20,000 members"),
        ("rpush", ("l", "x" * (limit_bytes + 1)), "limit"),
        ("sinter", (), "number of arguments"),
        ("zadd", ("z", ["a"]), "must be a dict"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            getattr(face, name)(*arguments)
    assert face.count() == 0


def test_blocks(face: Face) -> None:
    face.set("text", "x")
    with face.block("batch", raise_on_error=False) as block:
        added, refused, rank = block.zadd("z", {"a": 1}), block.sadd("text", 1), block.zrank("z", "a", withscore=True)
    assert added.result == 1 and rank.result == [0, 1.0]
    with pytest.raises(WrongType):
        _ = refused.result
    with pytest.raises(WrongType), face.block("atomic") as block:
        block.zrem("z", "a")
        block.lpush("text", 1)
    assert face.zcard("z") == 1


def test_plain_methods_treat_a_collection_as_a_key_without_a_value(face: Face) -> None:
    face.sadd("s", *range(2000))
    assert face.get("s", "miss") == "miss" and face.get_many(["s"]) == face.list_key_values("s") == {}
    assert not face.add("s", 1) and not face.cas("s", None, 1) and not face.cas("s", 1, 2)
    assert face.get_or_set("s", 1) == face.get_or_set("s", lambda: 1, lock=5) == 1
    assert face.length("s") > 5000
    with pytest.raises(WrongType):
        face.incr("s", default=0)
    with pytest.raises(WrongType):
        face.append("s", "x")
    assert face.has_key("s") and face.keys("*") == ["s"] and face.expire("s", 500) and 400 < face.ttl("s") <= 500
    assert (
        face.rename("s", "t") and face.incr_version("t") == VERSION + 1 and face.scard("t", version=VERSION + 1) == 2000
    )
    assert face.set("t", 1, version=VERSION + 1) and face.get("t", version=VERSION + 1) == 1


def test_collections_count_for_max_entries(make_face: Callable[..., Face]) -> None:
    face = make_face(MAX_ENTRIES=10)
    for number in range(30):
        face.sadd(number, 1)
    assert face.count() <= 10
