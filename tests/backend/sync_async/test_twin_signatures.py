"""What type checkers are told about the cache's methods is what the methods accept."""

import ast
import inspect

import pytest
from django.core.cache.backends.base import BaseCache

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache
from django_keyspace.backend.sync_async import twin_signatures


def methods_in(cls):
    nodes = ast.walk(ast.parse(inspect.getsource(cls)))
    return {node.name: node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


def signature(node):
    defaults = len(node.args.defaults), [default is None for default in node.args.kw_defaults]
    result = ast.unparse(node.returns.slice if node.name.startswith("_") else node.returns)
    return list(map(ast.unparse, node.args.args)), list(map(ast.unparse, node.args.kwonlyargs)), defaults, result


def test_each_assigned_override_is_declared_with_the_signature_of_its_steps():
    written, declared = methods_in(KeyspaceCache), methods_in(twin_signatures.TwinSignatures)
    assert set(declared) == (vars(KeyspaceCache).keys() & methods_in(BaseCache).keys()) - written.keys()
    for name, node in declared.items():
        method = getattr(KeyspaceCache, name)
        assert signature(node) == signature(written[inspect.unwrap(method).__name__]), name
        assert isinstance(node, ast.AsyncFunctionDef) == inspect.iscoroutinefunction(method), name


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
@pytest.mark.parametrize("name", ["set_bulk", "expire", "touch", "hget"])
async def test_a_wrong_argument_names_the_public_method(backend, name, tmp_path):
    cache = backend(str(tmp_path), {})
    with pytest.raises(TypeError, match=rf"^{name}\(\) "):
        getattr(cache, name)(mistyped=1)
    with pytest.raises(TypeError, match=rf"^{name}\(\) "):
        await getattr(cache, f"a{name}")(mistyped=1)
    assert backend.atouch.__qualname__ == f"{backend.__name__}.atouch"
