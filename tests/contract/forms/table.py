"""What the manual says of each call: its result, its status, and the values and timeouts that it leaves behind."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from django.utils.safestring import mark_safe

from django_keyspace.exceptions import (
    CannotSerialize,
    InvalidArgument,
    InvalidKey,
    LockLost,
    MissingKey,
    NotANumber,
    NumberOverflow,
    WrongType,
)
from django_keyspace.operations.status_codes import Status
from tests.contract.forms.states import About, Hash, List, Record, Scores, Set, State
from tests.support.aliases import DATABASE

OK, FAILED = Status.SUCCESS, Status.FAILED
REFUSED = None
"""The call raises before it sends anything, so a block has no reply whose status could be compared."""

OLD, DEFAULT, GIVEN = 10_000, 20_000, 50_000
"""Timeouts in seconds: that of a record before the call, the alias's ``TIMEOUT``, and one that the call passes."""


class Call(NamedTuple):
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __str__(self) -> str:
        words = [*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())]
        return f"{self.method}({', '.join(words)})"


class _Calls:
    def __getattr__(self, method: str) -> Callable[..., Call]:
        return lambda *args, **kwargs: Call(method, args, kwargs)


call = _Calls()


@dataclass(frozen=True)
class Later:
    """An argument that is made when the call runs: the moment ``GIVEN`` seconds later, in some unit."""

    unit: str

    def __call__(self) -> Any:
        moment_s = int(time.time()) + GIVEN - 1
        moments = {
            "s": moment_s,
            "float": moment_s + 0.5,
            "ms": moment_s * 1000,
            "datetime": datetime.fromtimestamp(moment_s, UTC),
            "negative": -moment_s,
        }
        return moments[self.unit]


class Row(NamedTuple):
    """``result`` may be the class of an error. Without ``after``, the call changes nothing."""

    before: State
    call: Call
    result: Any
    status: Status | None
    after: State | None = None


def k(value: Any, timeout: float | None = OLD, **others: Record) -> State:
    """Return a state with this value under the key ``k``."""
    return {"k": Record(value, timeout), **others}


NOTHING: State = {}
TEXT, NUMBER, FOREVER = k("old"), k(5), k("old", None)
OTHER = Record("other", None)
LARGE = "large " * 20_000
THREE = {"a1": Record(1, OLD), "a2": Record(2, None), "b1": Record(3, OLD)}
ONLY_B = {"b1": THREE["b1"]}

READS = [
    Row(NOTHING, call.get("k"), None, FAILED),
    Row(NOTHING, call.get("k", "default"), "default", FAILED),
    *(Row(k(value), call.get("k", "default"), value, OK) for value in ("old", b"", 0, 1.5, False, None, [1], LARGE)),
    Row(NOTHING, call.dirty_get("k", "default"), "default", FAILED),
    Row(k(False), call.dirty_get("k", "default"), False, OK),
    Row(NOTHING, call.get_many(["k"]), {}, OK),
    Row(TEXT, call.get_many([]), {}, OK),
    Row(k(False, j=OTHER), call.get_many(["k", "j"]), {"k": False, "j": "other"}, OK),
    Row(TEXT, call.get_many(["k", "no", "k"]), {"k": "old"}, OK),
    Row(k(0, j=Record(None, None), i=Record("", None)), call.get_many("kji"), {"k": 0, "j": None, "i": ""}, OK),
    Row(NOTHING, call.has_key("k"), False, FAILED),
    Row(k(None), call.has_key("k"), True, OK),
    Row(NOTHING, call.length("k"), None, FAILED),
    Row(k("\u00fc"), call.length("k"), 2, OK),
    Row(k(""), call.length("k"), 0, OK),
    Row(NOTHING, call.get_with_revision("k", "default"), ("default", 0), FAILED),
    Row(NOTHING, call.get_part("k", 1, 1, "default"), "default", FAILED),
    Row(TEXT, call.get_part("k"), "old", OK),
    Row(TEXT, call.get_part("k", 1), "ld", OK),
    Row(TEXT, call.get_part("k", 1, 1), "l", OK),
    Row(TEXT, call.get_part("k", -1, 0), "", OK),
    Row(TEXT, call.get_part("k", -1, -1), "old", OK),
    Row(k(b"old"), call.get_part("k", 0, 2), b"ol", OK),
    Row(k(""), call.get_part("k", default="default"), "", OK),
    Row(k(None), call.get_part("k"), WrongType, FAILED),
    Row(NUMBER, call.get_part("k"), WrongType, FAILED),
    Row(NOTHING, call.ttl("k"), 0, FAILED),
    Row(TEXT, call.ttl("k"), About(OLD), OK),
    Row(FOREVER, call.ttl("k"), None, OK),
    Row(NOTHING, call.pttl("k"), 0, FAILED),
    Row(TEXT, call.pttl("k"), About(OLD * 1000, per_second=1000), OK),
    Row(FOREVER, call.pttl("k"), None, OK),
    Row(TEXT, call.get(""), InvalidKey, REFUSED),
    Row(TEXT, call.get_many(["k", ""]), InvalidKey, REFUSED),
    Row(TEXT, call.get_many(["k", b"k"]), InvalidKey, REFUSED),
]

WRITES = [
    *(Row(TEXT, call.set("k", value), True, OK, k(value, DEFAULT)) for value in (1, 1.0, True, None, [1], LARGE)),
    Row(NOTHING, call.set("k", "new", GIVEN, nx=True), True, OK, k("new", GIVEN)),
    Row(TEXT, call.set("k", "new", nx=True), False, FAILED),
    Row(NOTHING, call.set("k", "new", xx=True), False, FAILED),
    Row(TEXT, call.set("k", "new", xx=True), True, OK, k("new", DEFAULT)),
    Row(TEXT, call.set("k", "new", nx=True, xx=True), InvalidArgument, REFUSED),
    Row(TEXT, call.add("k", "new"), False, FAILED),
    Row(NOTHING, call.replace("k", "new"), False, FAILED),
    Row(k(None), call.add("k", "new"), False, FAILED),
    Row(k(0), call.replace("k", None), True, OK, k(None, DEFAULT)),
    Row(TEXT, call.set("k", ""), True, OK, k("", DEFAULT)),
    Row(TEXT, call.set_many({}), [], OK),
    Row(TEXT, call.set_bulk({}), 0, OK),
    Row(TEXT, call.set_bulk({"k": 0, "j": None}), 2, OK, k(0, DEFAULT, j=Record(None, DEFAULT))),
    Row(TEXT, call.set_many({"k": 1, "j": "x"}), [], OK, k(1, DEFAULT, j=Record("x", DEFAULT))),
    Row(NOTHING, call.delete("k"), False, FAILED),
    Row(k(False, j=OTHER), call.delete("k"), True, OK, {"j": OTHER}),
    Row(NOTHING, call.delete_many(["k"]), None, OK),
    Row(TEXT, call.delete_many([]), None, OK),
    Row(THREE, call.delete_many(["a1", "a2"]), None, OK, ONLY_B),
    Row(TEXT, call.remove_bulk([]), 0, OK),
    Row(THREE, call.remove_bulk(["a1", "a2", "a2", "no"]), 2, OK, ONLY_B),
    Row(NOTHING, call.pop("k", "default"), "default", FAILED),
    Row(k(False), call.pop("k", "default"), False, OK, NOTHING),
    Row(k(None), call.pop("k", "default"), None, OK, NOTHING),
    Row(NOTHING, call.rename("k", "j"), False, FAILED),
    Row(k("old", j=OTHER), call.rename("k", "j"), True, OK, {"j": Record("old", OLD)}),
    Row(TEXT, call.rename("k", "k"), True, OK),
    Row(NOTHING, call.incr_version("k"), MissingKey, FAILED),
    Row(TEXT, call.incr_version("k"), 1, OK, {"1:k": Record("old", OLD)}),
    Row(TEXT, call.incr_version("k", 2), 2, OK, {"2:k": Record("old", OLD)}),
    Row(TEXT, call.decr_version("k"), -1, OK, {"-1:k": Record("old", OLD)}),
    Row(TEXT, call.decr_version("k", 2), -2, OK, {"-2:k": Record("old", OLD)}),
    Row(TEXT, call.append("k", "er", GIVEN), 5, OK, k("older")),
    Row(k(b"a"), call.append("k", b"b"), 2, OK, k(b"ab")),
    Row(TEXT, call.append("k", ""), 3, OK),
    Row(k(""), call.append("k", "new", GIVEN), 3, OK, k("new")),
    Row(TEXT, call.append("k", b"er"), WrongType, FAILED),
    Row(TEXT, call.append("k", 1), WrongType, REFUSED),
    Row(NOTHING, call.cas("k", "old", "new"), False, FAILED),
    Row(NOTHING, call.cas("k", None, "new"), True, OK, k("new", DEFAULT)),
    Row(NOTHING, call.cas("k", "ignored", "new", revision=0), True, OK, k("new", DEFAULT)),
    Row(TEXT, call.cas("k", "old", "new", revision=0), False, FAILED),
    Row(TEXT, call.cas("k", "old", "new", revision=2**40), False, FAILED),
    Row(TEXT, call.cas("k", None, "new"), False, FAILED),
    Row(k(1), call.cas("k", True, "new"), False, FAILED),
    Row(TEXT, call.cas("k", "old", None), True, OK, NOTHING),
    *(Row(k(old), call.cas("k", old, 0), True, OK, k(0, DEFAULT)) for old in (0, "", b"", False)),
    *(Row(NOTHING, call.cas("k", old, "new"), False, FAILED) for old in (0, "")),
    Row(TEXT, call.test_and_set("k", "other", "new"), None, FAILED),
    Row(TEXT, call.test_and_set("k", "old", False), False, OK, k(False, DEFAULT)),
    Row(TEXT, call.test_and_set("k", "old", None), None, OK, NOTHING),
    Row(TEXT, call.get_or_set("k", "new", GIVEN), "old", OK),
    Row(k(None), call.get_or_set("k", "new", lock=True), None, OK),
    Row(NOTHING, call.get_or_set("k", list), [], OK, k([], DEFAULT)),
    Row(NOTHING, call.get_or_set("k", "new", GIVEN, stale_timeout=OLD), "new", OK, k("new", GIVEN + OLD)),
    Row(NOTHING, call.get_or_set("k", "new", lock=False, stale_timeout=1), InvalidArgument, REFUSED),
    *(Row(k(0), call.get_or_set("k", "new", **way), 0, OK) for way in ({}, {"lock": True}, {"tags": []})),
    *(Row(NOTHING, call.get_or_set("k", value), value, OK, k(value, DEFAULT)) for value in (0, "", None)),
    Row(NOTHING, call.get_or_set("k", "new", lock=False), "new", OK, k("new", DEFAULT)),
    Row(NOTHING, call.get_or_set("k", "new", stale_timeout=0), "new", OK, k("new", DEFAULT)),
    Row(NOTHING, call.get_or_set("k", "new", lock=0), InvalidArgument, REFUSED),
    Row(NOTHING, call.get_or_set("k", "new", lock=False, stale_timeout=0), InvalidArgument, REFUSED),
    Row(NOTHING, call.get_or_set("k", "new", stale_timeout=-1), InvalidArgument, REFUSED),
    Row(THREE, call.clear(), 3, OK, NOTHING),
]

COUNTERS = [
    Row(NUMBER, call.incr("k"), 6, OK, k(6)),
    Row(NUMBER, call.incr("k", -5, default=100, timeout=GIVEN), 0, OK, k(0)),
    Row(k(5, None), call.incr("k", 2), 7, OK, k(7, None)),
    Row(NUMBER, call.decr("k"), 4, OK, k(4)),
    Row(NUMBER, call.incr_float("k"), 6.0, OK, k(6.0)),
    *(Row(NOTHING, Call(name, ("k",), {}), MissingKey, FAILED) for name in ("incr", "decr", "incr_float")),
    *(Row(TEXT, Call(name, ("k",), {}), NotANumber, FAILED) for name in ("incr", "decr", "incr_float")),
    Row(k(0), call.incr("k", default=100), 1, OK, k(1)),
    Row(NUMBER, call.incr("k", 0), 5, OK),
    Row(NOTHING, call.incr("k", default=0), 1, OK, k(1, DEFAULT)),
    Row(NOTHING, call.decr("k", default=0), -1, OK, k(-1, DEFAULT)),
    Row(NOTHING, call.incr_float("k", 0, default=0), 0.0, OK, k(0.0, DEFAULT)),
    Row(k(2**63 - 2), call.incr("k"), 2**63 - 1, OK, k(2**63 - 1)),
    Row(k(1 - 2**63), call.decr("k"), -(2**63), OK, k(-(2**63))),
    Row(k(2**63 - 1), call.incr("k"), NumberOverflow, FAILED),
    Row(k(-(2**63)), call.incr("k", -1), NumberOverflow, FAILED),
    *(Row(NOTHING, Call(name, ("k",), {"default": ""}), InvalidArgument, REFUSED) for name in ("incr", "incr_float")),
    Row(NUMBER, call.incr("k", 1.5), InvalidArgument, REFUSED),
    Row(NUMBER, call.incr("k", 2**63), InvalidArgument, REFUSED),
    Row(NUMBER, call.incr("k", default="0"), InvalidArgument, REFUSED),
    Row(NUMBER, call.incr("k", timeout="5"), InvalidArgument, REFUSED),
    Row(NUMBER, call.incr_float("k", default="0"), InvalidArgument, REFUSED),
]


def _with_timeouts(before: State, made: Call, result: Any, value: Any) -> Iterator[Row]:
    """Yield the rows of a call that gives the key ``k`` a value and its ``timeout``."""

    def given(timeout: Any) -> Call:
        return made._replace(kwargs={**made.kwargs, "timeout": timeout})

    if made.method != "expire":  # which has no default
        yield Row(before, made, result, OK, k(value, DEFAULT))
    yield Row(before, given(GIVEN), result, OK, k(value, GIVEN))
    yield Row(before, given(None), result, OK, k(value, None))
    yield Row(before, given(0), result, OK, NOTHING)
    yield Row(before, given(float("nan")), InvalidArgument, REFUSED)


TIMEOUTS = [
    *_with_timeouts(TEXT, call.set("k", "new"), True, "new"),
    *_with_timeouts(NOTHING, call.add("k", "new"), True, "new"),
    *_with_timeouts(TEXT, call.replace("k", "new"), True, "new"),
    *_with_timeouts(TEXT, call.set_many({"k": "new"}), [], "new"),
    *_with_timeouts(TEXT, call.set_bulk({"k": "new"}), 1, "new"),
    *_with_timeouts(TEXT, call.touch("k"), True, "old"),
    *_with_timeouts(TEXT, call.expire("k"), True, "old"),
    *_with_timeouts(TEXT, call.cas("k", "old", "new"), True, "new"),
    *_with_timeouts(TEXT, call.test_and_set("k", "old", "new"), "new", "new"),
    *_with_timeouts(NOTHING, call.append("k", "new"), 3, "new"),
    *_with_timeouts(NOTHING, call.incr("k", 2, default=10), 12, 12),
    *_with_timeouts(NOTHING, call.decr("k", 2, default=10), 8, 8),
    *_with_timeouts(NOTHING, call.incr_float("k", 0.5, default=1), 1.5, 1.5),
    *_with_timeouts(NOTHING, call.get_or_set("k", "new"), "new", "new"),
    *_with_timeouts(NOTHING, call.get_or_set("k", "new", lock=True), "new", "new"),
    Row(TEXT, call.set("k", "new", GIVEN - 0.5), True, OK, k("new", GIVEN - 0.5)),
    Row(TEXT, call.set("k", "new", timedelta(seconds=GIVEN)), True, OK, k("new", GIVEN)),
    *(Row(TEXT, call.set("k", "new", past), True, OK, NOTHING) for past in (-1, -0.5, timedelta(days=-1))),
    *(Row(TEXT, call.set("k", "new", bad), InvalidArgument, REFUSED) for bad in ("5", True, 2**60, 1e300)),
    Row(NOTHING, call.touch("k"), False, FAILED),
    Row(NOTHING, call.expire("k", GIVEN), False, FAILED),
    Row(NOTHING, call.persist("k"), False, FAILED),
    Row(TEXT, call.persist("k"), True, OK, FOREVER),
    Row(TEXT, call.pexpire("k", GIVEN * 1000), True, OK, k("old", GIVEN)),
    Row(TEXT, call.pexpire("k", timedelta(seconds=GIVEN)), True, OK, k("old", GIVEN)),
    Row(TEXT, call.pexpire("k", None), True, OK, FOREVER),
    *(Row(TEXT, call.pexpire("k", bad), InvalidArgument, REFUSED) for bad in ("5", 10**30)),
    *(Row(TEXT, call.expire_at("k", Later(unit)), True, OK, k("old", GIVEN)) for unit in ("s", "float", "datetime")),
    *(Row(TEXT, call.pexpire_at("k", Later(unit)), True, OK, k("old", GIVEN)) for unit in ("ms", "datetime")),
    Row(TEXT, call.expire_at("k", 1), True, OK, NOTHING),
    *(Row(TEXT, call.expire_at("k", bad), InvalidArgument, REFUSED) for bad in (Later("ms"), "5", float("nan"))),
    Row(FOREVER, call.set_expiry("k", GIVEN), True, OK, k("old", GIVEN)),
    Row(TEXT, call.set_expiry("k", GIVEN), True, OK),
    Row(TEXT, call.set_expiry("k", None), InvalidArgument, REFUSED),
    Row(TEXT, call.remove_expiry("k"), 0, OK),
    Row(TEXT, call.clear_expiries(), 0, OK),
]

LISTED = THREE | {"A": Record(0, None), "8:a3": Record(4, None)}
"""With a key before all others, and one of another version."""
ALL = {"A": 0, "a1": 1, "a2": 2, "b1": 3}


def _listed(keys: list[str], **arguments: Any) -> Iterator[Row]:
    """Yield the rows of all methods that take the arguments of ``list_keys``."""
    results = {"list_keys": keys, "list_key_values": {key: ALL[key] for key in keys}, "count": len(keys)}
    for method, result in results.items():
        yield Row(LISTED, Call(method, (), arguments), result, OK)
        yield Row(LISTED, Call(f"dirty_{method}", (), arguments), result, OK)


def _without(*keys: str) -> State:
    return {key: record for key, record in LISTED.items() if key not in keys}


LISTINGS = [
    *_listed(list(ALL)),
    *_listed(["a2"], prefix="a", start_key="a1", skip=True),
    *_listed(["a2", "a1"], start_key="a2", count=2, forward=False),
    *_listed(["b1"], start_key="b", count=2),
    *_listed(["a1", "A"], start_key="a1", forward=False),
    *_listed(["A"], count=1),
    *_listed([], prefix="c"),
    *(Row(LISTED, Call(name, (), {"count": -1}), InvalidArgument, REFUSED) for name in ("list_keys", "count")),
    Row(LISTED, call.get_range(), ALL, OK),
    Row(LISTED, call.get_range("a2", "b1"), {"a2": 2}, OK),
    Row(LISTED, call.get_range(max_keys=2), {"A": 0, "a1": 1}, OK),
    Row(LISTED, call.get_range(max_keys=1), {"A": 0}, OK),
    *(Row(LISTED, call.get_range(max_keys=unlimited), ALL, OK) for unlimited in (0, -1)),
    Row(LISTED, call.get_range("", ""), {}, OK),
    Row(LISTED, call.match_prefix("a", -1), ["a1", "a2"], OK),
    Row(LISTED, call.match_regex("1$"), ["a1", "b1"], OK),
    Row(LISTED, call.match_regex("1$", 1), ["a1"], OK),
    Row(LISTED, call.match_similar("a1"), ["a1", "a2", "b1"], OK),
    Row(LISTED, call.match_similar("a1", 0), ["a1"], OK),
    Row(LISTED, call.match_similar("b1", 2, 3), ["b1", "a1", "A"], OK),
    Row(LISTED, call.match_prefix("a"), ["a1", "a2"], OK),
    Row(LISTED, call.match_prefix("a", 1), ["a1"], OK),
    Row(LISTED, call.match_prefix("a", 0), [], OK),
    Row(LISTED, call.keys(), list(ALL), OK),
    Row(LISTED, call.keys("*1"), ["a1", "b1"], OK),
    Row(LISTED, call.iter_keys(), list(ALL), OK),
    Row(LISTED, call.iter_from("a2"), [("a2", 2), ("b1", 3)], OK),
    Row(LISTED, call.prune("a"), 2, OK, _without("a1", "a2")),
    Row(LISTED, call.prune("b", atomic=True), 1, OK, _without("b1")),
    Row(LISTED, call.prune("c"), 0, OK),
    Row(LISTED, call.prune(""), 4, OK, _without(*ALL)),
    *(Row(LISTED, call.prune("a", atomic=bad), InvalidArgument, REFUSED) for bad in ("yes", 0)),
    Row(LISTED, call.delete_pattern("a*"), 2, OK, _without("a1", "a2")),
    Row(LISTED, call.delete_pattern("?1"), 2, OK, _without("a1", "b1")),
]

HASH = k(Hash(a=1, b=False))
SETS = k(Set("ab"), j=Record(Set("bc"), None))
SCORES = k(Scores(a=1, b=2))
LIST = k(List([False, "x"]))
SAFE_X = mark_safe("x")
"""A list holds a subclass as a pickle, which cannot be searched for."""

COLLECTIONS = [
    Row({"j": OTHER}, call.hset("k", "a", 1), 1, OK, k(Hash(a=1), None, j=OTHER)),
    Row(HASH, call.hset("k", mapping={"a": 2, "c": 3}), 1, OK, k(Hash(a=2, b=False, c=3))),
    Row(HASH, call.hset("k", mapping={}), 0, OK),
    Row(HASH, call.hset("k", "", 0), 1, OK, k(Hash({"a": 1, "b": False, "": 0}))),
    Row(HASH, call.hset("k", 0, None), 1, OK, k(Hash({"a": 1, "b": False, "0": None}))),
    Row(HASH, call.hset("k", "a", ""), 0, OK, k(Hash(a="", b=False))),
    Row(HASH, call.hset("k"), InvalidArgument, REFUSED),
    Row(TEXT, call.hset("k", "a", 1), WrongType, FAILED),
    *(Row(k(Hash(a=value)), call.hget("k", "a", "default"), value, OK) for value in ("", None)),
    Row(k(Hash(ab="")), call.hmget("k", "ab"), [""], OK),
    Row(HASH, call.hmget("k", []), [], OK),
    Row(k(Hash(a=None)), call.hvals("k"), [None], OK),
    Row(HASH, call.hdel("k", "c"), 0, OK),
    Row(HASH, call.hincrby("k", "c"), 1, OK, k(Hash(a=1, b=False, c=1))),
    Row(HASH, call.hincrby("k", "a", True), InvalidArgument, REFUSED),
    Row(HASH, call.hsetnx("k", "c", 3), True, OK, k(Hash(a=1, b=False, c=3))),
    Row(HASH, call.hsetnx("k", "a", 3), False, FAILED),
    Row(HASH, call.hget("k", "b", "default"), False, OK),
    Row(HASH, call.hget("k", "c", "default"), "default", FAILED),
    Row(HASH, call.hmget("k", ["b", "c"]), [False, None], OK),
    Row(HASH, call.hgetall("k"), {"a": 1, "b": False}, OK),
    Row(HASH, call.hkeys("k"), ["a", "b"], OK),
    Row(HASH, call.hvals("k"), [1, False], OK),
    Row(HASH, call.hlen("k"), 2, OK),
    Row(HASH, call.hexists("k", "a"), True, OK),
    Row(HASH, call.hexists("k", "c"), False, OK),
    Row(HASH, call.hdel("k", "a", "c"), 1, OK, k(Hash(b=False))),
    Row(HASH, call.hincrby("k", "a", 2), 3, OK, k(Hash(a=3, b=False))),
    Row(SETS, call.sadd("k", "a", "c"), 1, OK, SETS | k(Set("abc"))),
    Row(SETS, call.sadd("k"), 0, OK),
    Row(SETS, call.srem("k", "a"), 1, OK, SETS | k(Set("b"))),
    Row(SETS, call.sadd("k", "a"), 0, OK),
    Row(SETS, call.srem("k", "c"), 0, OK),
    Row(SETS, call.srem("k"), 0, OK),
    Row(SETS, call.smismember("k"), [], OK),
    Row(SETS, call.spop("k", 0), set(), OK),
    Row(SETS, call.srandmember("k", 0), [], OK),
    Row(k(Set([""])), call.spop("k"), "", OK, NOTHING),
    Row(k(Set([""])), call.srandmember("k"), "", OK),
    Row(k(Set(["\ud800", "a"])), call.sscan("k", "[^a]*"), {"\ud800"}, OK),
    *(Row(SETS, Call(name, ("i", "h"), {}), 0, OK) for name in ("sdiffstore", "sinterstore", "sunionstore")),
    *(Row(SETS, Call(name, ("i",), {}), 0, OK) for name in ("hlen", "scard", "zcard", "llen")),
    Row(SETS, call.scard("k"), 2, OK),
    Row(SETS, call.smembers("k"), {"a", "b"}, OK),
    Row(SETS, call.sismember("k", "a"), True, OK),
    Row(SETS, call.sismember("k", "c"), False, OK),
    Row(SETS, call.smismember("k", "c", "a"), [False, True], OK),
    Row(SETS, call.smove("k", "j", "a"), True, OK, k(Set("b"), j=Record(Set("abc"), None))),
    Row(SETS, call.smove("k", "j", "c"), False, FAILED),
    Row(SETS, call.smove("i", "j", "a"), False, FAILED),
    Row(k(Set("a")), call.spop("k"), "a", OK, NOTHING),
    Row(k(Set("a")), call.srandmember("k"), "a", OK),
    Row(SETS, call.sdiff("k", "j"), {"a"}, OK),
    Row(SETS, call.sinter("k", "j"), {"b"}, OK),
    Row(SETS, call.sunion("k", "j"), {"a", "b", "c"}, OK),
    Row(SETS, call.sdiffstore("i", "k", "j"), 1, OK, SETS | {"i": Record(Set("a"), None)}),
    Row(SETS, call.sinterstore("i", "k", "j"), 1, OK, SETS | {"i": Record(Set("b"), None)}),
    Row(SETS, call.sunionstore("i", "k", "j"), 3, OK, SETS | {"i": Record(Set("abc"), None)}),
    Row(SETS, call.sscan("k", "a*"), {"a"}, OK),
    Row(SETS, call.sscan_iter("k", "b*"), ["b"], OK),
    Row(SCORES, call.zadd("k", {"a": 3, "c": 4}), 1, OK, k(Scores(a=3, b=2, c=4))),
    Row(SCORES, call.zincrby("k", 0.5, "a"), 1.5, OK, k(Scores(a=1.5, b=2))),
    Row(SCORES, call.zrem("k", "a"), 1, OK, k(Scores(b=2))),
    Row(SCORES, call.zremrangebyscore("k", 2, 3), 1, OK, k(Scores(a=1))),
    Row(SCORES, call.zremrangebyrank("k", 0, 0), 1, OK, k(Scores(b=2))),
    Row(SCORES, call.zadd("k", {}), 0, OK),
    Row(SCORES, call.zadd("k", {"a": 3, "c": 0}, nx=True), 1, OK, k(Scores(a=1, b=2, c=0))),
    Row(SCORES, call.zadd("k", {"a": 3, "c": 0}, xx=True), 0, OK, k(Scores(a=3, b=2))),
    Row(SCORES, call.zadd("k", {"a": 3, "b": 0}, gt=True, ch=True), 1, OK, k(Scores(a=3, b=2))),
    Row(SCORES, call.zadd("k", {"a": 3, "b": 0}, lt=True), 0, OK, k(Scores(a=1, b=0))),
    Row(SCORES, call.zadd("k", {"a": -1}, incr=True), 0.0, OK, k(Scores(a=0, b=2))),
    Row(SCORES, call.zadd("k", {"a": 1}, nx=True, incr=True), None, FAILED),
    Row(SCORES, call.zrem("k"), 0, OK),
    Row(SCORES, call.zrem("k", "c"), 0, OK),
    *(Row(SCORES, Call(name, ("k", 5, 6), {}), 0, OK) for name in ("zcount", "zremrangebyscore", "zremrangebyrank")),
    Row(SCORES, call.zcard("k"), 2, OK),
    Row(SCORES, call.zcount("k", 2, 3), 1, OK),
    Row(SCORES, call.zscore("k", "b"), 2.0, OK),
    Row(SCORES, call.zrank("k", "a"), 0, OK),
    Row(SCORES, call.zrank("k", "c"), None, FAILED),
    Row(SCORES, call.zrank("k", "c", withscore=True), None, FAILED),
    Row(TEXT, call.zrank("k", "a", withscore=True), WrongType, FAILED),
    Row(SCORES, call.zrevrank("k", "a", withscore=True), [1, 1.0], OK),
    Row(SCORES, call.zrange("k", 0, -1), ["a", "b"], OK),
    Row(SCORES, call.zrevrange("k", 0, -1), ["b", "a"], OK),
    Row(SCORES, call.zrangebyscore("k", 2, 3), ["b"], OK),
    Row(SCORES, call.zrevrangebyscore("k", 3, 0), ["b", "a"], OK),
    Row(SCORES, call.zrank("k", "a", withscore=True), [0, 1.0], OK),
    Row(SCORES, call.zrange("k", 0, 0, True, True, str), [("b", "2.0")], OK),
    Row(SCORES, call.zrevrange("k", 1, 1, True, str), [("a", "1.0")], OK),
    Row(SCORES, call.zrangebyscore("k", 0, 3, 0, 1, True, str), [("a", "1.0")], OK),
    Row(SCORES, call.zrevrangebyscore("k", 3, 0, 0, 1, True, str), [("b", "2.0")], OK),
    Row(SCORES, call.zrangebyscore("k", 0, 3, start=1), ["b"], OK),
    Row(SCORES, call.zrangebyscore("k", 0, 3, num=1), ["a"], OK),
    Row(SCORES, call.zrangebyscore("k", 0, 3, num=0), [], OK),
    Row(SCORES, call.zpopmin("k", 0), [], OK),
    Row(SCORES, call.zpopmin("k"), ("a", 1.0), OK, k(Scores(b=2))),
    Row(SCORES, call.zpopmax("k"), ("b", 2.0), OK, k(Scores(a=1))),
    Row(SCORES, call.zpopmin("j"), None, FAILED),
    Row(SCORES, call.zpopmax("j", 2), [], OK),
    Row(LIST, call.lpush("k", 1), 3, OK, k(List([1, False, "x"]))),
    Row(LIST, call.rpush("k", 1), 3, OK, k(List([False, "x", 1]))),
    Row(LIST, call.lpop("k"), False, OK, k(List(["x"]))),
    Row(LIST, call.lpop("j"), None, FAILED),
    Row(LIST, call.rpop("k", 2), ["x", False], OK, NOTHING),
    Row(LIST, call.lpop("k", 0), [], OK),
    Row(LIST, call.lpop("j", 2), None, FAILED),
    Row(k(List([""])), call.rpop("k"), "", OK, NOTHING),
    Row(LIST, call.rpush("k"), 2, OK),
    Row(LIST, call.lpush("j"), 0, OK),
    Row(LIST, call.lrem("k", 0, "y"), 0, OK),
    Row(LIST, call.lpos("k", False), 0, OK),
    Row(LIST, call.linsert("j", "before", "x", "w"), 0, OK),
    Row(LIST, call.linsert("k", "after", "y", "w"), -1, OK),
    Row(LIST, call.lmove("k", "k", "RIGHT", "LEFT"), "x", OK, k(List(["x", False]))),
    *(
        Row(LIST, made, CannotSerialize, REFUSED)
        for made in (call.lrem("k", 0, SAFE_X), call.lpos("k", SAFE_X), call.linsert("k", "before", SAFE_X, "w"))
    ),
    Row(LIST, call.llen("k"), 2, OK),
    Row(LIST, call.lindex("k", 0), False, OK),
    Row(LIST, call.lrange("k", 0, -1), [False, "x"], OK),
    Row(LIST, call.lset("k", 1, "y"), True, OK, k(List([False, "y"]))),
    Row(LIST, call.ltrim("k", 1, 1), True, OK, k(List(["x"]))),
    Row(LIST, call.lrem("k", 0, "x"), 1, OK, k(List([False]))),
    Row(LIST, call.lpos("k", "x"), 1, OK),
    Row(LIST, call.linsert("k", "before", "x", "w"), 3, OK, k(List([False, "w", "x"]))),
    Row(LIST, call.lmove("k", "j"), False, OK, k(List(["x"]), j=Record(List([False]), None))),
]

CACHE = [*READS, *WRITES, *COUNTERS, *TIMEOUTS, *LISTINGS, *COLLECTIONS]


class LockRow(NamedTuple):
    """A call on a lock with the timeout ``DEFAULT``. A holder is "nobody", "this" or "another", who has it for ``OLD``.

    In the state "lost", this lock has expired and another has been acquired since.
    """

    before: str
    call: Call
    result: Any
    status: Status | None
    holder: str
    timeout: float


LOCKS = [
    LockRow("nobody", call.acquire(), True, OK, "this", DEFAULT),
    LockRow("another", call.acquire(0), False, FAILED, "another", OLD),
    LockRow("another", call.acquire(0.002), False, FAILED, "another", OLD),
    LockRow("another", call.acquire(False), False, FAILED, "another", OLD),
    LockRow("another", call.acquire(blocking=False), False, FAILED, "another", OLD),
    LockRow("another", call.acquire(blocking_timeout=0), False, FAILED, "another", OLD),
    LockRow("this", call.acquire(0), False, FAILED, "this", OLD),
    LockRow("this", call.release(), None, OK, "nobody", 0),
    LockRow("lost", call.release(), LockLost, FAILED, "another", OLD),
    LockRow("another", call.release(), LockLost, REFUSED, "another", OLD),
    LockRow("this", call.extend(), None, OK, "this", DEFAULT),
    LockRow("this", call.extend(GIVEN), None, OK, "this", GIVEN),
    LockRow("this", call.extend(timedelta(seconds=GIVEN)), None, OK, "this", GIVEN),
    *(
        LockRow("this", call.extend(bad), InvalidArgument, REFUSED, "this", OLD)
        for bad in (0, "5", True, float("nan"), float("inf"))
    ),
    LockRow("lost", call.extend(GIVEN), LockLost, FAILED, "another", OLD),
    LockRow("this", call.owned(), True, OK, "this", OLD),
    LockRow("lost", call.owned(), False, OK, "another", OLD),
    LockRow("another", call.locked(), True, OK, "another", OLD),
    LockRow("nobody", call.locked(), False, FAILED, "nobody", 0),
]


class KyotoRow(NamedTuple):
    """A write of a Kyoto client to the key ``k``, with ``expire_time`` as its argument."""

    before: State
    write: Callable[[Any, Any], object]
    value: str
    zero_is_never: bool = False


KYOTO = {
    "set": KyotoRow(TEXT, lambda db, expiry: db.set("k", "new", expire_time=expiry), "new", True),
    "set_bytes": KyotoRow(TEXT, lambda db, expiry: db.set_bytes("k", b"new", expire_time=expiry), "new", True),
    "mapping": KyotoRow(TEXT, lambda db, expiry: db.__setitem__("k", ("new", expiry)), "new", True),
    "set_bulk": KyotoRow(TEXT, lambda db, expiry: db.set_bulk({"k": "new"}, expire_time=expiry), "new", True),
    "set_bulk_raw": KyotoRow(TEXT, lambda db, expiry: db.set_bulk_raw([(DATABASE, "k", "new", expiry)]), "new", True),
    "touch": KyotoRow(TEXT, lambda db, expiry: db.touch("k", expiry), "old", True),
    "add": KyotoRow(NOTHING, lambda db, expiry: db.add("k", "new", expire_time=expiry), "new"),
    "replace": KyotoRow(TEXT, lambda db, expiry: db.replace("k", "new", expire_time=expiry), "new"),
    "append": KyotoRow(TEXT, lambda db, expiry: db.append("k", "er", expire_time=expiry), "older"),
    "append to a number": KyotoRow(NUMBER, lambda db, expiry: db.append("k", "x", expire_time=expiry), "5x"),
    "append to nothing": KyotoRow(NOTHING, lambda db, expiry: db.append("k", "new", expire_time=expiry), "new"),
    "cas": KyotoRow(TEXT, lambda db, expiry: db.cas("k", "old", "new", expire_time=expiry), "new"),
    "cas of nothing": KyotoRow(NOTHING, lambda db, expiry: db.cas("k", None, "new", expire_time=expiry), "new"),
    "incr": KyotoRow(NUMBER, lambda db, expiry: db.incr("k", expire_time=expiry), "6"),
    "incr of nothing": KyotoRow(NOTHING, lambda db, expiry: db.incr("k", expire_time=expiry), "1"),
    "incr_double": KyotoRow(NUMBER, lambda db, expiry: db.incr_double("k", 0.5, expire_time=expiry), "5.5"),
}
KYOTO_EXPIRIES = [(GIVEN, About(GIVEN)), (Later("negative"), About(GIVEN)), (None, -1), (-1, None)]
"""Each ``expire_time``, with what ``ttl`` returns afterwards."""
