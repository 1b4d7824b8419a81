"""Helpers for the tests of sites that use this package, and for our own.

:func:`running_node` runs a real node process for as long as a block runs::

    from django_keyspace.testing import running_node

    with running_node() as node, override_settings(CACHES={"default": {
        "BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": node.location,
    }}):
        ...

:func:`running_cluster` does the same with several nodes that form a cluster.

Tests get temporary stores without any set-up: see ``hooks.py``. :func:`isolated_caches` also puts them into the settings.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

__all__ = ["NodeDidNotStart", "RunningCluster", "RunningNode", "isolated_caches", "running_cluster", "running_node"]

_MODULES: Final = {
    **dict.fromkeys(("NodeDidNotStart", "RunningNode", "running_node"), "django_keyspace.node.process"),
    **dict.fromkeys(("RunningCluster", "running_cluster"), "django_keyspace.testing.cluster"),
    "isolated_caches": "django_keyspace.testing.isolation",
}

if TYPE_CHECKING:
    from django_keyspace.node.process import NodeDidNotStart, RunningNode, running_node
    from django_keyspace.testing.cluster import RunningCluster, running_cluster
    from django_keyspace.testing.isolation import isolated_caches
else:

    def __getattr__(name: str) -> object:
        # Imported lazily: every site imports this package for its hooks.
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_MODULES[name]), name)
