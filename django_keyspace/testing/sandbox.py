"""Temporary stores that stand in for the site's stores while tests run.

``make_config`` asks the innermost sandbox about every alias. Stores are recognized by their location, not by their alias, so
the site's store is also replaced when ``override_settings`` names it, and a location of the test's own is left alone.

The pytest plugin loads this module in every project. So it imports Django and the backend only when an alias is used.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import shutil
import sys
import tempfile
import threading
import zlib
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from django_keyspace.redirects import redirected, sandboxes

if TYPE_CHECKING:
    from django_keyspace.backend.cache import KeyspaceCache
    from django_keyspace.conf import Config


class Sandbox:
    """A context manager that replaces each of the site's folders, nodes and clusters with a temporary folder.

    Arguments:
        folder: the parent of the stores. By default a temporary folder, which is created on first use and removed afterwards.

    Attributes:
        databases: the temporary databases that aliases have named so far, by location and number.
    """

    def __init__(self, folder: Path | str | None = None) -> None:
        self.root = Path(folder or Path(tempfile.gettempdir(), f"keyspace-tests-{os.urandom(8).hex()}")).resolve()
        self.databases: dict[tuple[str, int], Config] = {}
        self._made: set[str] = set()
        self._cleaner_pid = None if folder else os.getpid()
        self._site: dict[Hashable, str] | None = None
        self._lock = threading.RLock()

    def __enter__(self) -> Self:
        sandboxes.append(self)
        if self._site is None:
            self.read_settings()
        else:
            _reattach_caches()
        return self

    def __exit__(self, *exception: object) -> None:
        sandboxes.remove(self)
        try:
            _reattach_caches()
        finally:
            self.remove_stores()

    def remove_stores(self) -> None:
        """Close the temporary stores, and delete their folder unless the caller chose it."""
        if self.databases:
            from django_keyspace.store import forget_store, registry

            for path, store in list(registry._stores.items()):
                if self.owns(path):
                    forget_store(store)
        if self._cleaner_pid == os.getpid():
            shutil.rmtree(self.root, ignore_errors=True)

    def owns(self, location: str) -> bool:
        """Return True if a location is one of this sandbox's stores."""
        return location in self._made

    def read_settings(self) -> dict[Hashable, str]:
        """Return an alias for each address of the site's stores. The settings are read once, as soon as Django has them."""
        with self._lock:
            if self._site is None and (site := site_settings()) is not None:
                keyspace = getattr(site, "KEYSPACE", {})
                is_off = isinstance(keyspace, Mapping) and keyspace.get("ISOLATE_TESTS") is False
                self._site = {}  # finding a subclass's location creates its cache, which reenters this method
                try:
                    self._site = {} if is_off else aliases_by_address(site.CACHES)
                except BaseException:
                    self._site = None  # the next test must fail as well, rather than reach the site's stores
                    raise
                if self._site:
                    _reattach_caches()
            return self._site or {}

    def redirect(self, config: Config) -> Config:
        """Return a configuration with a temporary store in place of the site's. Other locations are kept."""
        _close_stores_after_overrides()
        site = self.read_settings()
        alias = next((site[address] for address in addresses(config.location) if address in site), None)
        if alias is not None and _database_in(config.location) in site:
            config = replace(self._stand_in(alias, config), tls=None, replica=None, original=config)
        if self.owns(config.location):
            self.databases[config.location, config.database] = config
        return config

    def _stand_in(self, alias: str, config: Config) -> Config:
        from django_keyspace.operations import DATABASES_DEFAULT, MODELS_BASE

        store = replace(config.store, durability="none")
        if config.is_remote and config.database >= DATABASES_DEFAULT:
            store = replace(store, databases=MODELS_BASE)
        # A process can open a folder with only one set of options, and a test may override them.
        name = zlib.crc32(repr((alias, replace(store, lock_wait_ms=0))).encode())
        self._made.add(location := str(self.root / f"{name:08x}"))
        return replace(config, location=location, is_remote=False, store=store, secret=None)


@functools.cache
def _close_stores_after_overrides() -> None:
    """Let a test delete a folder that it has named in ``override_settings``. Windows does not delete open files."""
    from django_keyspace._platform import REPLACES_OPEN_FILES

    if not REPLACES_OPEN_FILES:
        from django.core.signals import setting_changed

        setting_changed.connect(_close_other_stores)


def _close_other_stores(*, setting: str, enter: bool = False, **kwargs: object) -> None:
    from django_keyspace.store import registry

    if setting == "CACHES" and not enter and sandboxes:
        for path, store in list(registry._stores.items()):
            if not any(sandbox.owns(path) for sandbox in sandboxes):
                store.shutdown()  # its next use opens it again


def site_settings() -> Any:
    """Return Django's settings without those of ``override_settings``, or None if they are not configured yet."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return None
    found = conf.settings._wrapped
    while isinstance(found, conf.UserSettingsHolder) and isinstance(
        found.default_settings, conf.Settings | conf.UserSettingsHolder
    ):
        found = found.default_settings
    return found


def addresses(location: str) -> tuple[Hashable, ...]:
    """Return what identifies a store, however its location is spelled: the real path, or the address of each node."""
    from django_keyspace.protocol.addresses import is_remote, parse_location

    return tuple(parse_location(location).endpoints) if is_remote(location) else (os.path.realpath(location),)


def _database_in(location: str) -> int:
    from django_keyspace.locations import parse_store_location

    return parse_store_location(location).database or 0


def aliases_by_address(entries: Mapping[str, Mapping[str, Any]]) -> dict[Hashable, str]:
    """Return the first alias of each store in ``CACHES``, under every address of that store.

    The numbers of the databases in use are keys, too: a URL with another number is a location of the test's own.
    """
    found: dict[Hashable, str] = {}
    for alias, entry in entries.items():
        for location, database in _locations(entry):
            known = addresses(location)
            first = next((found[address] for address in known if address in found), alias)
            found = dict.fromkeys((*known, database, _database_in(location)), first) | found
    return found


def _locations(entry: Mapping[str, Any]) -> Iterator[tuple[str, Hashable]]:
    """Yield the location and the database in an entry of this package, and those that a subclass's ``__init__`` chooses."""
    if str(entry.get("BACKEND")).startswith("django.core."):
        return
    from django.core.exceptions import ImproperlyConfigured
    from django.utils.module_loading import import_string

    from django_keyspace.aliases import is_keyspace_entry
    from django_keyspace.backend.settings import native_options
    from django_keyspace.exceptions import ConfigurationError
    from django_keyspace.locations import parse_store_location

    if not is_keyspace_entry(entry):
        return
    invalid = (ConfigurationError, ImproperlyConfigured, ImportError)  # the checks and the alias's first use report it
    with contextlib.suppress(*invalid):
        yield parse_store_location(entry.get("LOCATION")).location, native_options(entry).get("database", 0)
    backend = import_string(entry["BACKEND"])
    if not backend.__init__.__module__.startswith("django_keyspace."):
        params = {name: value for name, value in entry.items() if name not in ("BACKEND", "LOCATION")}
        with contextlib.suppress(*invalid):
            config = backend(entry.get("LOCATION", ""), params)._alias_state.config.as_written
            yield config.location, config.database


def _reattach_caches() -> None:
    """Move existing cache objects, such as a module's ``records = caches["records"]``, to the stores that apply now."""
    if "django_keyspace.backend.cache" not in sys.modules or site_settings() is None:
        return
    from django_keyspace.aliases import entry_config, keyspace_aliases
    from django_keyspace.backend.alias import forget_runtimes, runtime_for

    forget_runtimes()
    options = {config.location: config.store for config in map(entry_config, keyspace_aliases()) if config}
    for cache in _cache_objects():
        old = cache._alias_state
        config = redirected(old.config.as_written)
        # A cache of a past test may have other options than those with which the site opens the folder.
        if config != old.config and options.get(config.location, config.store) == config.store:
            cache._attach(runtime_for(config))
            cache._alias_state.scripts.update(old.scripts)


def _cache_objects() -> list[KeyspaceCache]:
    """Ask the garbage collector: a registry would slow down production, where Django creates a cache for each task."""
    from django_keyspace.backend.cache import KeyspaceCache

    kinds = {KeyspaceCache}
    while more := {subclass for kind in kinds for subclass in kind.__subclasses__()} - kinds:
        kinds |= more
    return [found for found in gc.get_referrers(*kinds) if type(found) in kinds and "_alias_state" in vars(found)]
