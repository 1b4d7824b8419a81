"""What type checkers are told about the cache's methods is what the methods accept."""

import ast
import inspect

from django.core.cache.backends.base import BaseCache

from django_keyspace.backend import KeyspaceCache, twin_signatures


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
