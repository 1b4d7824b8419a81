"""Subclasses of the cache with methods of their own, as packages for several tenants have them: every method calls them."""

import asyncio
import itertools
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import pytest
from django.core.cache.backends.base import DEFAULT_TIMEOUT

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.arguments.timeouts import expire_of_backend_timeout
from django_keyspace.exceptions import NotSupported
from tests.contract.engines import Place
from tests.support.aliases import DATABASE, KEY_SETTINGS

tenant = ContextVar("tenant", default="red")


class TenantsMixin:
    def make_key(self, key: Any, version: Any = None) -> str:
        made: str = super().make_key(f"{tenant.get()}|{key}", version)  # type: ignore[misc]
        return made


class CappedMixin:
    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> Any:
        short = 30 if timeout is DEFAULT_TIMEOUT or timeout is None else min(timeout, 30)
        return super().get_backend_timeout(short)  # type: ignore[misc]


class Tenants(TenantsMixin, KeyspaceCache):
    pass


class Capped(CappedMixin, KeyspaceCache):
    pass


class Relative(KeyspaceCache):
    """As written for Django's backends of Redis and memcached, which want the seconds that are left."""

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> Any:
        return 30


def make(kind: type[KeyspaceCache], place: Place, **options: Any) -> Any:
    return kind(place.location(), {**KEY_SETTINGS, "OPTIONS": {**place.options_of(DATABASE), **options}})


@pytest.fixture
def cache(place: Place) -> Iterator[Any]:
    token = tenant.set("red")
    yield make(Tenants, place)
    tenant.reset(token)


def _in_batch(cache: Any, key: str) -> None:
    with cache.batch() as batch:
        batch.set(key, 1)


WRITES: dict[str, Any] = {
    "set": lambda cache, key: cache.set(key, 1),
    "aset": lambda cache, key: asyncio.run(cache.aset(key, 1)),
    "aset text": lambda cache, key: asyncio.run(cache.aset(key, "text")),
    "set nx": lambda cache, key: cache.set(key, 1, nx=True),
    "add": lambda cache, key: cache.add(key, 1),
    "set_many": lambda cache, key: cache.set_many({key: 1}),
    "set_many of two": lambda cache, key: cache.set_many({key: 1, f"{key}x": 1}),
    "get_or_set": lambda cache, key: cache.get_or_set(key, 1),
    "get_or_set with a lock": lambda cache, key: cache.get_or_set(key, 1, lock=True),
    "incr": lambda cache, key: cache.incr(key, default=0),
    "append": lambda cache, key: cache.append(key, "x"),
    "cas": lambda cache, key: cache.cas(key, None, 1),
    "batch": _in_batch,
}


READS: dict[str, Any] = {
    "get": lambda cache, key: cache.get(key) is not None,
    "aget": lambda cache, key: asyncio.run(cache.aget(key)) is not None,
    "get_many": lambda cache, key: bool(cache.get_many([key])),
    "in": lambda cache, key: key in cache,
    "keys": lambda cache, key: key in cache.keys(),  # noqa: SIM118 (a method of the cache, not of a dict)
    "list_keys": lambda cache, key: key in cache.list_keys(key),
    "match_prefix": lambda cache, key: key in cache.match_prefix(""),
    "count": lambda cache, key: cache.count(key) > 0,
    "ttl": lambda cache, key: cache.ttl(key) != 0,
    "touch": lambda cache, key: cache.touch(key),
    "atomic": lambda cache, key: cache.get_with_revision(key)[1] > 0,
}


def test_tenants_do_not_see_each_other_by_any_method(cache: Any) -> None:
    for number, write in enumerate(WRITES.values()):
        write(cache, f"page{number}")
    for who, sees in (("blue", False), ("red", True)):
        tenant.set(who)
        for (number, write), read in itertools.product(enumerate(WRITES), READS):
            assert READS[read](cache, f"page{number}") is sees, f"{who}: {write}, then {read}"
    tenant.set("blue")
    assert cache.delete_many([f"page{number}" for number in range(5)]) is None
    assert cache.prune("page") == 0 and cache.delete_pattern("p*e?") == 0 and not cache.delete("page1")
    with cache.lock("job") as lease:
        tenant.set("red")
        assert cache.lock("job", wait=0).acquire() and lease.token
    assert cache.prune("page") == len(WRITES) + 1


def test_scripts_see_the_tenants_keys(cache: Any) -> None:
    cache.load_script("function put(key) db:set(key, 'of ' .. key) return db:get(key) end")
    assert cache.script("put", ["x"]) == "of x" == cache.get("x")
    assert cache.script("put", ["y"], version=2) == "of y" == cache.get("y", version=2)
    tenant.set("blue")
    assert cache.get("x") is None


def test_timeouts_have_the_subclasss_limit(place: Place) -> None:
    for kind in (Capped, Relative):
        cache = make(kind, place)
        for number, (name, write) in enumerate(WRITES.items()):
            write(cache, f"page{number}")
            assert 25 < cache.ttl(f"page{number}") <= 30, name
        for name, arguments in (("persist", ()), ("expire_at", (4102444800,)), ("pexpire", (10**6,))):
            assert getattr(cache, name)("page0", *arguments) and 25 < cache.ttl("page0") <= 30, name
        cache.set("hour", 1, 3600)
        assert 25 < cache.ttl("hour") <= 30
        cache.clear()


def test_a_key_that_is_hashed_can_be_used_and_not_listed(place: Place) -> None:
    class Hashed(KeyspaceCache):
        def make_key(self, key: Any, version: Any = None) -> str:
            return f"{len(key)}{key[::-1]}"

    cache = make(Hashed, place)
    cache.set("abc", 1)
    assert cache.get_many(["abc", "x"]) == {"abc": 1}
    for call in (
        cache.keys,
        cache.list_keys,
        cache.count,
        lambda: cache.prune("a"),
        lambda: cache.script("hlen", ["a"]),
    ):
        with pytest.raises(NotSupported, match=r"Hashed\.make_key"):
            call()


def test_keys_that_are_changed_can_be_listed_with_their_reverse(place: Place) -> None:
    class Shouting(KeyspaceCache):
        def make_key(self, key: Any, version: Any = None) -> str:
            return super().make_key(key.upper(), version)

    cache = make(Shouting, place, reverse_key_function=lambda made: made.rpartition(":")[2].lower())
    cache.set("ab", 1)
    cache.set_many({"ac": 1, "b": 1}, version=2)
    assert (cache.list_keys("a"), cache.list_keys("a", version=2)) == (["ab"], ["ac"])


def test_a_subclasss_deadline_keeps_its_milliseconds(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 2_000_000_000
    monkeypatch.setattr("time.time_ns", lambda: now_s * 10**9)
    assert expire_of_backend_timeout(lambda timeout: now_s + timeout, 0.25) == 250


def test_keys_are_validated_by_the_subclass(place: Place) -> None:
    class Strict(KeyspaceCache):
        def validate_key(self, key: str) -> None:
            if "secret" in key:
                raise ValueError(key)

    cache = make(Strict, place)
    cache.set("open", 1)
    for call in (
        lambda: cache.get("secret"),
        lambda: cache.set_many({"secret": 1, "b": 1}),
        lambda: cache.add("secret", 1),
    ):
        with pytest.raises(ValueError, match="secret"):
            call()
    assert cache.keys() == ["open"]


def test_methods_call_those_that_a_subclass_overrides(place: Place) -> None:
    calls: list[str] = []

    class Counted(KeyspaceCache):
        def get(self, *args: Any, **kwargs: Any) -> Any:
            calls.append("get")
            return super().get(*args, **kwargs)

        def set(self, *args: Any, **kwargs: Any) -> Any:
            calls.append("set")
            return super().set(*args, **kwargs)

        def incr(self, *args: Any, **kwargs: Any) -> Any:
            calls.append("incr")
            return super().incr(*args, **kwargs)

    cache = make(Counted, place)

    async def both() -> Any:
        await cache.aset("n", 5)
        return await cache.aget("n")

    assert asyncio.run(both()) == 5 and cache.decr("n") == 4 == asyncio.run(cache.aincr("n", 0))
    assert calls == ["set", "get", "incr", "incr"]


def test_get_or_set_reads_back_through_an_override_with_its_version(place: Place) -> None:
    class Shouting(KeyspaceCache):
        def get(self, key: Any, default: Any = None, version: Any = None) -> Any:
            value = super().get(key, default, version)
            return value.upper() if isinstance(value, str) else value

    cache = make(Shouting, place)
    cache.set_many({"sync": "other", "async": "other"})
    assert cache.get_or_set("sync", "tea", version=0) == "TEA"
    assert asyncio.run(cache.aget_or_set("async", "tea", version=0)) == "TEA"


def test_an_override_of_incr_gets_the_arguments_of_decr(place: Place) -> None:
    class Doubling(KeyspaceCache):
        def incr(self, key: Any, delta: int = 1, version: Any = None, **more: Any) -> int:
            return super().incr(key, 2 * delta, version, **more)

    cache = make(Doubling, place)
    assert cache.decr("n", 3, version=0, default=10) == 4
    assert asyncio.run(cache.adecr("n", version=0)) == 2
    assert (cache.get("n"), cache.get("n", version=0)) == (None, 2)
