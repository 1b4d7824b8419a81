"""Gives each alias of a site its own database on a node, and finds aliases whose keys would meet in one."""

import os
import shlex
from collections.abc import Container, Mapping
from itertools import count
from typing import Any

from django.conf import settings

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.backend.aliases import entry_config, keyspace_aliases
from django_keyspace.backend.config.entries import native_options
from django_keyspace.backend.config.options import Config
from django_keyspace.operations.durability import SyncRule
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.protocol.security import is_loopback


def site_configs() -> dict[str, Config]:
    """Return the valid aliases of this package, as the settings have them."""
    configs = {alias: entry_config(alias) for alias in keyspace_aliases()}
    return {alias: config.as_written for alias, config in configs.items() if config is not None}


def needs_syncing_node(alias: str, config: Config) -> bool:
    """Return whether an alias needs all its writes synced, and its nodes may not provide that."""
    if not config.is_remote or config.sync_rule is not SyncRule.COMMIT:
        return False
    if any(sandbox.owns(config.location) for sandbox in sandboxes):
        return False  # a test's temporary node says nothing about the site's
    if len(parse_location(config.location).endpoints) > 1 and not config.evictable:
        return False  # a cluster syncs every write of a non-evictable record
    active_config = entry_config(alias)
    return active_config is not None and active_config.original is None  # tests must not contact the site's node


def overwrite_each_other(first: str, second: str, configs: Mapping[str, Config]) -> bool:
    """Return whether two aliases would overwrite each other's records by mistake.

    That requires the same database and the same keys. Sites also set that up on purpose, to read the same records in
    two ways. So it counts as a mistake only if the aliases differ in ``evictable``, or read from a node in the same
    way.
    """
    first_config = configs[first]
    second_config = configs[second]
    if not _share_database(first_config, second_config) or _key_settings(first) != _key_settings(second):
        return False
    if first_config.evictable != second_config.evictable:
        return True
    # A folder is named twice on purpose, but an address is copied from alias to alias.
    return first_config.is_remote and _read_settings(first, first_config) == _read_settings(second, second_config)


def location_lines(location: str, configs: Mapping[str, Config]) -> list[str]:
    """Return statements for ``settings.py`` that move the aliases to a node or a cluster.

    Arguments:
        location: the ``LOCATION`` of its database 0.
        configs: the aliases, from :func:`site_configs`.
    """
    lines = []
    for alias, database in _assign_databases(configs).items():
        entry = f'CACHES["{alias}"]'
        lines.append(f'{entry} |= {{"LOCATION": "{location.removesuffix("/0")}/{database}"}}')
        alias_settings: Mapping[str, Any] = settings.CACHES[alias]
        # An explicit option "database" must agree with the new LOCATION.
        for name, value in (alias_settings.get("OPTIONS") or {}).items():
            if str(name).lower() == "database" and value != database:
                lines.append(f'{entry}["OPTIONS"]["{name}"] = {database}')
    return lines


def copy_lines(configs: Mapping[str, Config], node_folder: str = "", on_node: Container[int] = ()) -> list[str]:
    """Return the commands that copy the aliases' records, once the settings have the :func:`location_lines`.

    Arguments:
        configs: the aliases, from :func:`site_configs`.
        node_folder: the folder of a node that the site has used since it left its own folders.
        on_node: the databases that have records there. They are copied from that folder.
    """
    commands = {}
    uncopied_folders = set()
    for alias, database in _assign_databases(configs).items():
        config = configs[alias]
        has_folder = not config.is_remote and os.path.isdir(config.location)
        # The site has moved on from its own folder to the node, so the node's records take precedence.
        if database in on_node:
            folder = node_folder
            source_database = database
            if has_folder:
                uncopied_folders.add(config.location)
        elif has_folder:
            folder = config.location
            source_database = config.database
        else:
            continue
        arguments = f"{shlex.join([folder, alias])} --database {source_database} --to-database {database}"
        # One command for each database, even if several aliases share it.
        commands[database] = f"  python manage.py keyspace_copy {arguments}"
    if not commands:
        return []
    heading = "Existing records stay in their folders. If you need them, stop the site, change its settings, and run:"
    lines = [heading, *commands.values()]
    if uncopied_folders:
        lines.append(
            f"This leaves out {' and '.join(sorted(uncopied_folders))}. If the node lacks records that are there, "
            f"rename {os.path.basename(node_folder)} and restart this command."
        )
    return lines


def has_left_single_node(location: str, configs: Mapping[str, Config]) -> bool:
    """Return whether an alias already uses the cluster at ``location``, another cluster, or another host."""
    cluster_endpoints = parse_location(location).endpoints
    alias_endpoints = [parse_location(config.location).endpoints for config in configs.values() if config.is_remote]
    for nodes in alias_endpoints:
        if nodes == cluster_endpoints or len(nodes) > 1:
            return True
        (node,) = nodes
        is_on_this_host = node.path or is_loopback(node.host)
        if not is_on_this_host:
            return True
    return False


def _assign_databases(configs: Mapping[str, Config]) -> dict[str, int]:
    """Return the database that each alias should use once all aliases are on one node.

    Aliases that share a database on purpose stay together. Any other alias keeps its number unless an earlier alias
    has it, and then gets an unused one. Aliases that are on a node already choose first, the non-evictable ones before
    the others.
    """
    databases: dict[str, int] = {}
    numbers_in_use = {config.database for config in configs.values()}
    # The sort key ranks remote non-evictable aliases (0, False), remote evictable ones (0, True), and then folders.
    for alias in sorted(configs, key=lambda name: (0, configs[name].evictable) if configs[name].is_remote else (1, 0)):
        config = configs[alias]
        sharing_aliases = [other for other in databases if _share_database(config, configs[other])]
        # Sharing counts as intended unless the aliases would overwrite each other's records by mistake.
        if sharing_aliases and not any(overwrite_each_other(alias, other, configs) for other in sharing_aliases):
            databases[alias] = databases[sharing_aliases[0]]
        elif config.database not in databases.values():
            databases[alias] = config.database
        else:
            databases[alias] = next(number for number in count() if number not in numbers_in_use)
            numbers_in_use.add(databases[alias])
    return {alias: databases[alias] for alias in configs}


def _share_database(first: Config, second: Config) -> bool:
    return first.database == second.database and not _store_locations(first).isdisjoint(_store_locations(second))


def _store_locations(config: Config) -> set[object]:
    """Return the folder or the addresses of an alias, in a form that is equal for other spellings of them."""
    if not config.is_remote:
        return {os.path.realpath(config.location)}
    endpoints = parse_location(config.location).endpoints
    return {
        endpoint._replace(host="localhost") if endpoint.host and is_loopback(endpoint.host) else endpoint
        for endpoint in endpoints
    }


def _key_settings(alias: str) -> tuple[Any, ...]:
    entry = settings.CACHES[alias]
    return entry.get("KEY_PREFIX", ""), entry.get("VERSION", 1), entry.get("KEY_FUNCTION")


def _read_settings(alias: str, config: Config) -> tuple[Any, ...]:
    # An explicit "safe" marks a second way to read, even while the other alias has that level by default.
    return config.replica, native_options(settings.CACHES[alias]).get("consistency")
