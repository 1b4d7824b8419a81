"""Gives each test process its own stores and nodes, whatever the settings say.

Parallel tests must not see each other's records, or the site's. So each alias of this package gets another ``LOCATION``: a
temporary folder in place of a folder, and a temporary node in place of a node. Aliases that shared a store still share one.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.cache import caches
from django.test import override_settings

from django_keyspace.aliases import is_keyspace_entry
from django_keyspace.backend.settings import native_options
from django_keyspace.conf import make_config
from django_keyspace.node_process import running_node
from django_keyspace.operations import MODELS_BASE
from django_keyspace.protocol.addresses import parse_location


@contextlib.contextmanager
def isolated_caches(folder: Path | str | None = None) -> Iterator[dict[str, dict[str, Any]]]:
    """Point every alias of this package at a temporary store during a ``with`` block.

    Arguments:
        folder: the parent of the stores; by default a temporary folder, which is removed afterwards.
    Returns:
        A context manager that yields the overridden ``CACHES``.
    Raises:
        ConfigurationError: an alias has wrong settings.
        NodeDidNotStart: a node is needed and does not start.
    """
    from django_keyspace.backend.alias import forget_runtimes
    from django_keyspace.store import forget_store, registry

    with contextlib.ExitStack() as stack:
        if folder is None:
            folder = stack.enter_context(
                tempfile.TemporaryDirectory(prefix="keyspace-tests-", ignore_cleanup_errors=True)
            )
        root = Path(folder).resolve()
        places = _Places(root, stack)
        aliases = {
            alias: places.moved(entry) if is_keyspace_entry(entry) else entry
            for alias, entry in settings.CACHES.items()
        }
        stack.enter_context(override_settings(CACHES=aliases))
        try:
            yield aliases
        finally:
            forget_runtimes()
            for path, store in list(registry._stores.items()):
                if Path(path).is_relative_to(root):
                    forget_store(store)


def clear_caches() -> None:
    """Empty every alias of this package, including its non-evictable records and its models."""
    for alias, entry in settings.CACHES.items():
        if is_keyspace_entry(entry):
            cache: Any = caches[alias]
            for database in (cache._database, MODELS_BASE + cache._database):
                cache._execute(("clear", database, True))


class _Places:
    """Maps configured locations to temporary ones."""

    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self._root = root
        self._stack = stack
        self._moved: dict[Hashable, str] = {}

    def moved(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of an entry of ``CACHES`` with a temporary location."""
        config = make_config(entry.get("LOCATION"), native_options(entry))
        if not config.is_remote:
            return entry | {"LOCATION": self._place(config.location, self._new_folder)}
        # The temporary node has no secret and no TLS.
        options = {name: value for name, value in native_options(entry).items() if name not in ("secret", "tls")}
        options["database"] = config.database
        endpoints = parse_location(config.location).endpoints
        return entry | {"LOCATION": self._place(endpoints, self._new_node), "OPTIONS": options}

    def _place(self, old: Hashable, make: Callable[[], str]) -> str:
        if old not in self._moved:
            self._moved[old] = make()
        return self._moved[old]

    def _new_folder(self) -> str:
        return str(self._root / f"store{len(self._moved)}")

    def _new_node(self) -> str:
        data = self._root / f"node{len(self._moved)}"
        node = self._stack.enter_context(running_node(data=data, durability="none"))
        return node.location.rpartition("/")[0]
