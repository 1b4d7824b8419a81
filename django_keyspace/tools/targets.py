"""Resolves ``--alias`` and ``--location`` to the folder, node or cluster on which a command works."""

import contextlib
import os
import re
from argparse import ArgumentParser
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from django.core.cache.backends.base import default_key_func
from django.core.management.base import CommandError

from django_keyspace._platform import free_disk_bytes
from django_keyspace._platform.features import HAS_UNIX_SOCKETS
from django_keyspace._utils.permissions import require_permission
from django_keyspace._utils.volumes import folder_content
from django_keyspace.backend.aliases import entry_config, keyspace_aliases, keyspace_cache
from django_keyspace.client.embedded import EmbeddedEngine, Engine
from django_keyspace.client.remote import TIMEOUT_MS_MOST, RemoteEngine, remote_engine
from django_keyspace.exceptions import ConfigurationError, KeyspaceError, NoConnection, StorageError
from django_keyspace.node.state.data_folder import STORE_FOLDER, running_address
from django_keyspace.operations import DATABASES_DEFAULT
from django_keyspace.operations.durability import SyncRule
from django_keyspace.protocol.addresses import SOCKET_FILE, is_remote, parse_location
from django_keyspace.protocol.locations import is_path, parse_store_location
from django_keyspace.store import Store, StoreOptions, forget_store, open_store
from django_keyspace.store.environment.environment import Environment, state_of_data
from django_keyspace.store.files.folder import STATE_FILE, Folder
from django_keyspace.store.files.node_folder import is_node_folder, reserving_node_folder, second_store_refused
from django_keyspace.store.stats import fill_history
from django_keyspace.store.stats.headroom import headroom
from django_keyspace.tools.cluster.node_client import (
    NodeGroup,
    add_security_arguments,
    config_from,
    node_group_from,
)

TIMEOUT_MS: Final = 10_000
"""How long an operation of a command may take, retries included."""
_RECORD_MS: Final = 1
"""Enough to read a record from the disk and delete it."""
_NO_LIMIT_BYTES: Final = 2**62
"""A command does not know the site's ``max_bytes``, and must not evict what the site would keep."""


class UnusedStore(CommandError):
    """An alias names a folder that the site has not used yet."""

    def __init__(self, path: str, alias: str) -> None:
        first_use = f"from django.core.cache import caches; caches[{alias!r}].status()"
        super().__init__(
            f"There is no store in {path} yet. The site creates it when it first uses this cache; migrate and "
            "keyspace_reindex do not. If the site has used it before, check LOCATION and the volume. On a new host, "
            f'run manage.py shell -c "{first_use}" to create it now.'
        )
        self.path = path


@dataclass(frozen=True, slots=True)
class Target:
    """The store, node or cluster on which a command works.

    Attributes:
        name: the name that the user gave.
        engine: runs the operations.
        database: number of the database that the location or the alias names.
        nodes: the nodes; None for a folder.
        store: the folder's store; None for nodes.
        max_bytes: the limit of a folder's store, if a site's settings give it.
        alias: the alias that named it, if any.
        names_database: False for a folder or a URL without a number, which stand for the whole store.
    """

    name: str
    engine: Engine
    database: int = 0
    nodes: NodeGroup | None = None
    store: Store | None = None
    max_bytes: int | None = None
    alias: str | None = None
    names_database: bool = False

    def status(self) -> dict[str, Any]:
        """Return the store's statistics."""
        status: dict[str, Any] = self.engine.execute("status")
        return status

    def delete_in_bulk(self, expected_records: int, operation: str, *arguments: Any) -> int:
        """Run an operation that deletes about this many records, and return how many it deleted.

        A node replies only at the end, so it gets a separate engine whose timeout grows with the number of records.
        """
        engine = self.engine
        if self.nodes is not None:
            timeout_ms = min(TIMEOUT_MS + expected_records * _RECORD_MS, TIMEOUT_MS_MOST)
            engine = _syncing_engine(self.nodes, timeout_ms)
        try:
            return int(engine.execute(operation, *arguments))
        finally:
            if engine is not self.engine:
                engine.close()

    def folder_status(self) -> dict[str, Any]:
        """Return the statistics of a folder's store, with the site's limit, its headroom and the free disk space."""
        status = self.status()
        status |= {"max_bytes": self.max_bytes, "disk_free_bytes": free_disk_bytes(status["path"])}
        if self.store is not None:
            status |= headroom(self.store)
            status["max_bytes"] = max_bytes = self.max_bytes or self._configured_max_bytes()
            status["limit_bytes"] = min(status["limit_bytes"], max_bytes or _NO_LIMIT_BYTES)
        return status

    def _configured_max_bytes(self) -> int | None:
        """Return the limit of a folder that was named by its path: an alias's, or else the last one in its history."""
        limits = [config.store.max_bytes for alias in self.aliases() if (config := entry_config(alias))]
        limits += [line["max_bytes"] for line in reversed(fill_history.read(self.name))]
        return next((limit for limit in limits if limit != _NO_LIMIT_BYTES), None)

    def record_counts(self) -> list[int]:
        """Return the number of records in each database, including those of models."""
        status = self.status()
        return list(map(sum, zip(status["records_by_database"], status["model_records_by_database"], strict=True)))

    def aliases(self) -> dict[str, int]:
        """Return the site's aliases that use this store, each with its database."""
        databases = {self.alias: self.database} if self.alias else {}
        for alias in keyspace_aliases():
            if (config := entry_config(alias)) and self._is_at(config.location):
                databases.setdefault(alias, config.database)
        return databases

    def _is_at(self, location: str) -> bool:
        if is_remote(location):
            if self.nodes is None:
                return False
            endpoints = parse_location(location).endpoints
            return any(endpoint in self.nodes.endpoints for endpoint in endpoints)
        return self.store is not None and self.store.path == os.path.realpath(location)

    def is_same_as(self, other: Target) -> bool:
        """Return True if both are the same folder, or have a node in common."""
        return self._is_at(other.name)


def add_target_arguments(parser: ArgumentParser) -> None:
    """Add ``--alias``, ``--location`` and the security flags."""
    add_argument = parser.add_argument
    add_argument(
        "--alias",
        "--using",
        dest="using",
        metavar="ALIAS",
        help='Alias in CACHES to use (default: "default").',
    )
    add_argument(
        "--location",
        metavar="LOCATION",
        help="Store to use instead of an alias, written as in LOCATION: a folder, or keyspace://HOST:PORT,HOST:PORT/DATABASE.",
    )
    add_security_arguments(parser)


def target_from(options: Mapping[str, Any], *, may_be_new: bool = False, makes_folder: bool = False) -> Target:
    """Return the folder or the nodes that a command's options name, with the flags of :func:`add_target_arguments`.

    Arguments:
        options: the command's options. Without ``--location`` and ``--alias``, the target is the default alias.
        may_be_new: whether the folder of an alias may be created, as the site would create it.
        makes_folder: whether a ``--location`` that is a missing or empty folder becomes a store.

    Raises:
        CommandError: the target does not exist, or a flag is invalid.
    """
    try:
        location = options.get("location")
        if not location:
            return replace(
                _target_of_alias(options, may_be_new), alias=options.get("using") or "default", names_database=True
            )
        if options.get("using"):
            raise ConfigurationError("Give --location or an alias, not both.")
        path = folder_of(location)
        if path is None:
            return _target_of_nodes(options)
        if makes_folder and _is_missing_or_empty(path):
            # A store creates its files on first use.
            open_store(path, _command_store_options(DATABASES_DEFAULT)).read("status")
        return _target_of_folder(path, options)
    except KeyspaceError as error:
        raise CommandError(str(error)) from error


def _is_missing_or_empty(path: str) -> bool:
    require_permission(path)
    if not os.path.lexists(path):
        return True
    return os.path.isdir(path) and not folder_content(path)


def folder_of(location: Any) -> str | None:
    """Return the folder that ``--location`` names, or None for nodes. A bare word is a host, unless it is a directory."""
    parsed = parse_store_location(location)
    is_folder = not parsed.is_remote and (is_path(location) or os.path.isdir(parsed.location))
    return parsed.location if is_folder else None


def _target_of_alias(options: Mapping[str, Any], may_be_new: bool) -> Target:
    """Return the target of the alias in a command's options. Unless ``may_be_new``, its folder must hold a store."""
    config = config_from(options)
    if config.is_remote:
        return replace(_target_of_nodes(options), database=config.database)
    if Folder(config.location).is_reserved_for_node():
        raise second_store_refused(config.location)
    if not may_be_new and not _is_store(config.location):
        raise UnusedStore(config.location, options.get("using") or "default")
    store = open_store(config.location, config.store)
    return Target(
        config.location, EmbeddedEngine(store), config.database, store=store, max_bytes=config.store.max_bytes
    )


def _target_of_nodes(options: Mapping[str, Any]) -> Target:
    nodes = node_group_from(dict(options))
    engine = _syncing_engine(nodes, TIMEOUT_MS)
    database = parse_location(nodes.location).database
    # Database 0 is also the default, so only the URL's text tells whether it was named.
    names_database = bool(database or re.search(r"[/=]0/?$", nodes.location))
    return Target(nodes.location, engine, database, nodes=nodes, names_database=names_database)


def _syncing_engine(nodes: NodeGroup, timeout_ms: int) -> RemoteEngine:
    """Return an engine whose writes survive a power cut, since a command may be restoring the only copy of its data."""
    return remote_engine(nodes.location, timeout_ms=timeout_ms, security=nodes.security, sync_rule=SyncRule.COMMIT)


def _target_of_folder(path: str, options: Mapping[str, Any]) -> Target:
    if data_folder := reserving_node_folder(path):
        return _target_of_nodes({**options, "location": _location_of_node_in(data_folder)})
    if not _is_store(path) and is_node_folder(path):
        return _target_of_data_folder(path, options)
    require_store(path)
    store = open_folder(path)
    return Target(path, EmbeddedEngine(store), store=store)


def _target_of_data_folder(path: str, options: Mapping[str, Any]) -> Target:
    """Return the node that runs in a data folder, or else the store of a stopped single node.

    Raises:
        ConfigurationError: the folder belongs to a cluster member that is not running.
    """
    try:
        target = _target_of_nodes({**options, "location": _location_of_node_in(path)})
        # This fails unless a node answers.
        target.engine.execute("members")
    except NoConnection as error:
        # No node answers. Only a single node's store can be opened directly.
        store_path = os.path.join(path, STORE_FOLDER)
        if _is_store(store_path):
            return _target_of_folder(store_path, options)
        socket_path = os.path.join(path, SOCKET_FILE)
        if os.path.exists(socket_path) and not os.access(socket_path, os.W_OK):
            raise  # the member may be running, and the error names the permission
        raise ConfigurationError(
            f"{path} belongs to a cluster member that is not running. Start it, or name another member with "
            "--location keyspace://HOST:PORT. If the cluster is lost, see keyspace_recover."
        ) from error
    return target


def _location_of_node_in(path: str) -> str:
    socket_path = os.path.join(path, SOCKET_FILE)
    # A node has no socket if that path is too long for one.
    if HAS_UNIX_SOCKETS and (os.path.exists(socket_path) or running_address(path) is None):
        return f"keyspace+unix://{socket_path}"
    if address := running_address(path):
        return f"keyspace://{address}"
    raise NoConnection(f"No node runs in {path}.")


def _is_store(path: str) -> bool:
    """Return whether a folder holds a store, even one that has lost a file. Raises if this user cannot tell."""
    folder = Folder(path)
    try:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            os.stat(folder.file(STATE_FILE))
            return True
        return folder.lacks_state() and state_of_data(folder) is not None
    except OSError as error:
        raise StorageError(
            f"The folder {path} cannot be read: {error.strerror}. Run the command as the user who owns it."
        ) from error


def require_store(path: str) -> None:
    """Raise unless a folder holds a store, because opening it would create one."""
    if _is_store(path):
        return
    for alias in keyspace_aliases():
        config = entry_config(alias)
        if config is not None and os.path.realpath(config.location) == os.path.realpath(path):
            raise UnusedStore(path, alias)
    raise ConfigurationError(f"There is no store in {path}. Check the path, or name an alias with --alias.")


def open_folder(path: str, databases_min: int = 1) -> Store:
    """Open a folder without the site's options, with as many databases as it has, and at least ``databases_min``.

    The folder is opened twice: first with one database, only to count them.
    """
    try:
        probe = open_store(path, _command_store_options(1))
    except ConfigurationError:
        return open_store(path)  # this process has it open
    try:
        databases = probe.read_transaction("count databases", _count_databases)
    finally:
        forget_store(probe)
    return open_store(path, _command_store_options(max(databases, databases_min)))


def _command_store_options(databases: int) -> StoreOptions:
    return StoreOptions(databases=databases, max_bytes=_NO_LIMIT_BYTES, durability="commit")


def _count_databases(transaction: Any, environment: Environment) -> int:
    number = 0
    # LMDB 1.0 stores a name with its trailing zero byte, and 0.9 without.
    while any(transaction.get(b"database%d%s" % (number, end)) is not None for end in (b"\0", b"")):
        number += 1
    return max(number, 1)


def site_prefix(alias: str) -> bytes:
    """Return the prefix of the alias's keys in all versions. Other prefixes may belong to sites with other secrets."""
    cache = keyspace_cache(alias)
    return f"{cache.key_prefix}:".encode() if cache.key_func is default_key_func and not cache._makes_keys else b""
