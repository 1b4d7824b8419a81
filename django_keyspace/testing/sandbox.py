"""Temporary stores that stand in for the site's stores while tests run.

``make_config`` asks the innermost sandbox about every alias. Stores are recognized by their location, not by their alias, so
the site's store is also replaced when ``override_settings`` names it, and a location of the test's own is left alone.

The pytest plugin loads this module in every project. So it imports the rest of the package only when a cache is created, and
never imports a ``BACKEND``.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import shutil
import sys
import tempfile
import threading
import zlib
from collections.abc import Hashable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from django_keyspace._utils.redirects import live_caches, redirected, sandboxes

if TYPE_CHECKING:
    from django_keyspace.backend.config.options import Config

logger = logging.getLogger("django_keyspace.backend")

Entries = Mapping[str, Mapping[str, Any]]
"""Entries of ``CACHES``, by alias."""


class Sandbox:
    """A context manager that replaces each of the site's folders, nodes and clusters with a temporary folder.

    Arguments:
        folder: the parent of the stores. By default a temporary folder, which is created on first use and removed afterwards.

    Attributes:
        databases: the temporary databases that aliases have named so far, by location and number.
        last_reads: what ``rollback.py`` has last read from each of them.
        needs_rollback: whether the objects that a test leaves behind would reach the next test.
    """

    needs_rollback = True

    def __init__(self, folder: Path | str | None = None) -> None:
        root = folder or Path(tempfile.gettempdir(), f"keyspace-tests-{os.urandom(8).hex()}")
        self.root = Path(root).resolve()
        self.databases: dict[tuple[str, int], Config] = {}
        self.last_reads: dict[tuple[str, int], tuple[object, dict[bytes, bytes]]] = {}
        self._made: set[str] = set()
        self._cleaner_pid = None if folder else os.getpid()
        self._entries: Entries | None = None
        self._site: dict[Hashable, str] = {}  # an alias for each of the site's known addresses and database numbers
        self._probed_alias: str | None = None
        self._lock = threading.RLock()

    def __enter__(self) -> Self:
        sandboxes.append(self)
        if self._entries is None:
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

    def read_settings(self) -> Entries:
        """Return the site's aliases that may have a store. The settings are read once, as soon as Django has them."""
        with self._lock:
            if self._entries is None and (site := site_settings()) is not None:
                keyspace = getattr(site, "KEYSPACE", {})
                is_off = isinstance(keyspace, Mapping) and keyspace.get("ISOLATE_TESTS") is False
                self._entries = {} if is_off else possible_stores(site.CACHES)
                try:
                    if self._entries:
                        _reattach_caches()
                except BaseException:
                    self._entries = None  # the next test must fail as well, rather than reach the site's stores
                    raise
            return self._entries or {}

    def redirect(self, config: Config) -> Config:
        """Return a configuration with a temporary store in place of the site's. Other locations are kept."""
        _close_stores_after_overrides()
        with self._lock:
            entries = self.read_settings()
            if self._alias_at(config.location) is None and not self.owns(config.location):
                if self._probed_alias is not None:
                    _add_store(self._site, self._probed_alias, config.location, config.database)
                else:
                    self._site = aliases_by_address(entries) | self._site
                    for name, entry in entries.items():
                        if self._alias_at(config.location) is None:
                            self._probe(name, entry)
            alias = self._alias_at(config.location)
        if alias is not None:
            config = replace(self._stand_in(alias, config), tls=None, replica=None, original=config)
        if self.owns(config.location):
            self.databases[config.location, config.database] = config
        return config

    def _alias_at(self, location: str) -> str | None:
        if _database_in(location) not in self._site:
            return None
        return next((self._site[address] for address in addresses(location) if address in self._site), None)

    def _probe(self, alias: str, entry: Mapping[str, Any]) -> None:
        """Create the cache of an entry whose backend may choose its own location, which then reaches :meth:`redirect`.

        A backend that is not imported yet has no cache. It is probed when its first cache is created.
        A subclass sees the site's settings, since a location that it reads from an override is the test's own.
        """
        from django.conf import settings
        from django.core.exceptions import ImproperlyConfigured

        from django_keyspace.exceptions import ConfigurationError

        backend = _imported_backend(entry)
        if backend is None or getattr(backend.__init__, "__module__", "").startswith("django_keyspace."):
            return
        params = {name: value for name, value in entry.items() if name not in ("BACKEND", "LOCATION")}
        current = vars(settings)["_wrapped"]
        site = _without_overrides(current) if is_ours(entry) else current
        self._probed_alias = alias
        try:
            if site is not current:
                settings._wrapped = site
            backend(entry.get("LOCATION", ""), params)
        except Exception as error:
            if is_ours(entry) and not isinstance(error, ConfigurationError | ImproperlyConfigured | ImportError):
                error.add_note(
                    f"Tests cannot be isolated without the location of the cache {alias!r}. Fix its settings."
                )
                raise
            logger.debug("The cache %r cannot be created, so tests cannot reach its store: %r", alias, error)
        finally:
            self._probed_alias = None
            if site is not current:
                settings._wrapped = current

    def _stand_in(self, alias: str, config: Config) -> Config:
        from django_keyspace.operations import DATABASES_DEFAULT, MODELS_BASE

        store = replace(config.store, durability="none")
        if config.is_remote and config.database >= DATABASES_DEFAULT:
            store = replace(store, databases=MODELS_BASE)
        # A process can open a folder with only one set of options, and a test may override them.
        name = zlib.crc32(repr((alias, replace(store, lock_wait_ms=0))).encode())
        location = str(self.root / f"{name:08x}")
        self._made.add(location)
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
    return _without_overrides(conf.settings._wrapped)


def _without_overrides(found: Any) -> Any:
    from django import conf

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
    from django_keyspace.protocol.locations import parse_store_location

    return parse_store_location(location).database or 0


def possible_stores(entries: Entries) -> dict[str, Mapping[str, Any]]:
    """Return copies of the entries whose backend is not one of Django's. Any of them may use this package."""
    return {
        alias: dict(entry)
        for alias, entry in entries.items()
        if not str(entry.get("BACKEND")).startswith("django.core.")
    }


def is_ours(entry: Mapping[str, Any]) -> bool:
    """Return True if an entry names a backend of this package, or a subclass that is imported already."""
    bases = getattr(_imported_backend(entry), "__mro__", ())
    paths = [str(entry.get("BACKEND")), *(base.__module__ for base in bases)]
    return any(path.startswith("django_keyspace.") for path in paths)


def _imported_backend(entry: Mapping[str, Any]) -> Any:
    module, _, name = str(entry.get("BACKEND")).rpartition(".")
    return getattr(sys.modules.get(module), name, None)


def aliases_by_address(entries: Entries) -> dict[Hashable, str]:
    """Return the first alias of each ``LOCATION`` that could be a store, under every address of that store.

    The numbers of the databases in use are keys, too: a URL with another number is a location of the test's own.
    """
    from django_keyspace.exceptions import ConfigurationError
    from django_keyspace.protocol.locations import parse_store_location

    found: dict[Hashable, str] = {}
    for alias, entry in entries.items():
        options = entry.get("OPTIONS")
        number = str(options.get("database", options.get("DATABASE"))) if isinstance(options, Mapping) else ""
        with contextlib.suppress(ConfigurationError):  # no cache of this package can have such a location
            location = parse_store_location(entry.get("LOCATION")).location
            _add_store(found, alias, location, int(number) if number.isdecimal() else 0)
    return found


def _add_store(found: dict[Hashable, str], alias: str, location: str, database: int) -> None:
    known = addresses(location)
    first = next((found[address] for address in known if address in found), alias)
    for key in (*known, database, _database_in(location)):
        found.setdefault(key, first)


def _reattach_caches() -> None:
    """Move existing cache objects, such as a module's ``records = caches["records"]``, to the stores that apply now."""
    if "django_keyspace.backend.alias_state" not in sys.modules or site_settings() is None:
        return
    from django_keyspace.backend.alias_state import alias_state_for, forget_alias_states

    forget_alias_states()
    # Unlike values(), valuerefs() is safe while other threads create caches.
    referents = [reference() for reference in live_caches.valuerefs()]
    existing = [cache for cache in referents if cache is not None]
    if not existing:
        return
    from django.conf import settings

    from django_keyspace.backend.aliases import entry_config

    configs = [entry_config(alias) for alias, entry in settings.CACHES.items() if is_ours(entry)]
    options = {config.location: config.store for config in configs if config and config.original is None}
    for cache in existing:
        old = cache._alias_state
        config = redirected(old.config.as_written)
        # A cache of a past test may have other options than those with which the site opens the folder.
        has_site_options = options.get(config.location, config.store) == config.store
        if config != old.config and (config.original or has_site_options):
            cache._attach(alias_state_for(config))
            cache._alias_state.scripts.update(old.scripts)
