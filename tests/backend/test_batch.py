"""Batches and atomic blocks hide neither an error, nor a write outside the block, nor a false result."""

import asyncio
import threading
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.core.cache import caches
from django.template import Context, Engine

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import InvalidArgument, MissingKey, NotANumber, NotSupported
from tests.support.aliases import alias_params

WRITES: dict[str, Callable[[Any], Any]] = {
    "set": lambda cache: cache.set("stock", 1),
    "incr": lambda cache: cache.incr("stock"),
    "decr": lambda cache: cache.decr(key="stock"),
    "pop": lambda cache: cache.pop("stock"),
    "expire": lambda cache: cache.expire("stock", 0),
    "set_many": lambda cache: cache.set_many({"stock": 1}),
    "delete_pattern": lambda cache: cache.delete_pattern("s*k"),
    "prune": lambda cache: cache.prune("sto"),
    "clear": lambda cache: cache.clear(),
    "rpush": lambda cache: cache.rpush("new", 1),
    "batch": lambda cache: delete_in(cache.batch()),
    "atomic": lambda cache: delete_in(cache.atomic()),
}


def delete_in(block: Any) -> None:
    with block:
        block.delete("stock")


def test_a_batch_raises_its_first_error_after_all_replies(cache: KeyspaceCache) -> None:
    cache.set("text", "tea")
    with pytest.raises(NotANumber), cache.batch() as batch:
        batch.incr("text")
        missing = batch.incr("missing")
        last = batch.incr("visits", default=0)
    assert last.result == 1
    with pytest.raises(MissingKey):
        bool(missing)


async def test_a_batch_can_leave_errors_to_its_replies(cache: KeyspaceCache) -> None:
    async with cache.batch(raise_on_error=False) as batch:
        missing = batch.incr("missing")
    with pytest.raises(MissingKey):
        bool(missing)


def test_an_atomic_block_leaves_an_error_that_only_the_client_finds_to_its_reply(cache: KeyspaceCache) -> None:
    with cache.atomic() as block:
        block.set("applied", 1)
        reply = block.incr_version("missing")
    assert cache.get("applied") == 1
    with pytest.raises(MissingKey):
        bool(reply)


@pytest.mark.parametrize("kind", ["batch", "atomic"])
def test_a_reply_is_as_true_as_its_result(cache: KeyspaceCache, kind: str) -> None:
    with getattr(cache, kind)() as block:
        replies = [block.add("coupon", 0), block.add("coupon", 1), block.get("coupon")]
        with pytest.raises(InvalidArgument, match="after its with block"):
            bool(replies[0])
    assert list(map(bool, replies)) == [True, False, False]


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
@pytest.mark.parametrize("name", WRITES)
def test_a_direct_write_inside_an_atomic_block_is_refused(store_folder: Path, backend: Any, name: str) -> None:
    cache = backend(str(store_folder), alias_params())
    cache.set("stock", 5)
    with pytest.raises(NotSupported, match=rf"\b{name}\(\).* atomic block"), cache.atomic() as block:
        block.set("order", 1)
        WRITES[name](cache)
    assert cache.list_key_values() == {"stock": 5}
    WRITES[name](cache)


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
async def test_add_fills_a_cache_inside_an_atomic_block(store_folder: Path, backend: Any) -> None:
    cache = backend(str(store_folder), alias_params())
    with cache.atomic() as block:
        block.set("order", 1)
        assert [cache.add("flag", number) for number in (1, 2)] == [True, False]
        assert await cache.aadd("switch", 3)
        assert cache.list_key_values() == {"flag": 1, "switch": 3}
    assert cache.get("order") == 1


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
def test_add_to_a_durable_alias_is_refused_inside_an_atomic_block(store_folder: Path, backend: Any) -> None:
    records = backend(str(store_folder), alias_params(evictable=False))
    with pytest.raises(NotSupported, match=r"add\(\).* an alias of its own"), records.atomic():
        records.add("seat", 1)
    assert records.list_keys() == []


async def test_only_the_task_of_the_block_is_refused(cache: KeyspaceCache) -> None:
    async with cache.atomic():
        with pytest.raises(NotSupported):
            await cache.aset("own", "text")
        with pytest.raises(NotSupported):
            await sync_to_async(cache.set)("own", 1)
        await asyncio.create_task(cache.aset("other", 1))
    assert cache.list_keys() == ["other"]


@pytest.mark.parametrize("engine", ["django_keyspace.sessions", "django.contrib.sessions.backends.cache"])
def test_fills_locks_and_sessions_work_inside_an_atomic_block(store_folder: Path, settings: Any, engine: str) -> None:
    entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(store_folder)}
    settings.CACHES = {"default": entry, "other": {**entry, "KEY_PREFIX": "other"}}
    cache: Any = caches["default"]
    template = Engine(libraries={"cache": "django.templatetags.cache"}).from_string(
        "{% load cache %}{% cache 60 part %}{{ text }}{% endcache %}"
    )
    double = cache.memoize(prefix="double")(lambda number: 2 * number)
    with cache.atomic(), cache.lock("report"):
        assert [cache.get_or_set("fill", number, tags="prices") for number in (1, 2)] == [1, 1]
        assert cache.invalidate_tags("prices")
        assert (double(2), double.invalidate(2)) == (4, True)
        assert [template.render(Context({"text": text})) for text in "ab"] == ["a", "a"]
        session = import_module(engine).SessionStore()
        session["user"] = 7
        session.cycle_key()
        session.save()
        session.flush()
        assert caches["other"].set("stock", 1)
        thread = threading.Thread(target=cache.set, args=("theirs", 1))
        thread.start()
        thread.join()
        with cache.batch() as batch:
            theirs = batch.get("theirs")
    assert theirs.result == 1
