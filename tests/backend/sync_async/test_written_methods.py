"""The methods of Django's cache API are ordinary methods, and agree with the steps that they run."""

import ast
import inspect

import pytest
from django.core.cache.backends.base import BaseCache

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache
from django_keyspace.exceptions import NotSupported

WRITES = {
    "add": ("new", 1),
    "set_many": ({"new": 1},),
    "touch": ("stock", 60),
    "delete": ("stock",),
    "delete_many": (["stock"],),
    "incr": ("stock",),
    "decr": ("stock",),
    "incr_version": ("stock",),
    "decr_version": ("stock",),
    "clear": (),
}
CALLS = {"get_many": (["stock"],), "has_key": ("stock",), **WRITES}


def methods_in(cls):
    (definition,) = ast.parse(inspect.getsource(cls)).body
    return {node.name for node in definition.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


def test_a_search_finds_each_override_of_djangos_methods():
    overrides = vars(KeyspaceCache).keys() & methods_in(BaseCache)
    assert overrides >= CALLS.keys()
    assert overrides - methods_in(KeyspaceCache) == set()


@pytest.mark.parametrize("name", CALLS)
def test_a_method_takes_the_arguments_of_its_steps(name):
    methods = [getattr(KeyspaceCache, prefix + name) for prefix in ("", "a", "_")]
    sync, asynchronous, steps = (inspect.signature(method).parameters for method in methods)
    assert sync == asynchronous == steps


@pytest.mark.parametrize("name", WRITES)
async def test_a_write_is_refused_beside_an_atomic_block(name, tmp_path):
    # On an evictable alias, add() only fills the cache, and is allowed.
    cache = KeyspaceCache(str(tmp_path), {"OPTIONS": {"evictable": name != "add"}})
    await cache.aset("stock", 5)
    async with cache.atomic():
        with pytest.raises(NotSupported, match=rf"\b{name}\(\)"):
            getattr(cache, name)(*WRITES[name])
        with pytest.raises(NotSupported, match=rf"\b{name}\(\)"):
            await getattr(cache, f"a{name}")(*WRITES[name])
    assert await cache.aget_many(["stock", "new"]) == {"stock": 5}


async def test_a_subclass_may_have_a_helper_with_the_name_of_the_steps(tmp_path):
    class CacheWithHelper(KeyspaceCache):
        def _delete(self, key):
            return self.delete(key)

    cache = CacheWithHelper(str(tmp_path), {})
    await cache.aset_many({"city": "Rome", "river": "Tiber"})
    assert cache._delete("city") is True
    assert await cache.adelete("river") is True


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
@pytest.mark.parametrize("name", ["set_bulk", "expire", "touch", "hget"])
async def test_a_wrong_argument_names_the_public_method(backend, name, tmp_path):
    cache = backend(str(tmp_path), {})
    with pytest.raises(TypeError, match=rf"^(KeyspaceCache\.)?{name}\(\) "):
        getattr(cache, name)(mistyped=1)
    with pytest.raises(TypeError, match=rf"^(KeyspaceCache\.a)?{name}\(\) "):
        await getattr(cache, f"a{name}")(mistyped=1)
    assert backend.atouch.__qualname__ == f"{backend.__name__}.atouch"


def test_a_wrong_argument_in_a_block_names_the_public_method(tmp_path):
    with KeyspaceCache(str(tmp_path), {}).batch() as block, pytest.raises(TypeError, match=r"^touch\(\) "):
        block.touch(mistyped=1)
