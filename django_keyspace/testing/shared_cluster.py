"""Moves a site's aliases to a cluster that tests use one after another. This is the ``keyspace_cluster`` fixture."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from django.conf import settings

from django_keyspace.backend.config.options import Config, read_config
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations import DATABASES_DEFAULT
from django_keyspace.testing import rollback
from django_keyspace.testing.cluster import RunningCluster, running_cluster
from django_keyspace.testing.isolation import clear_caches, site_addresses
from django_keyspace.testing.sandbox import Sandbox, aliases_by_address, possible_stores, site_settings


class SharedCluster:
    """Three nodes that start with their first test, and run until a test stops or adds one.

    The next test then gets a new cluster. Restarting the old one is not enough, because clients remember an outage:
    they bypass its addresses, and later delete the keys of failed writes.
    """

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self._cluster: RunningCluster | None = None
        self._processes: list[object] = []

    @contextlib.contextmanager
    def serving_site(self) -> Iterator[RunningCluster]:
        """Move the aliases to the cluster during a block, with the present objects and without cache records."""
        cluster = self._intact_cluster()
        objects = rollback.dump_objects()
        with _ClusterSandbox(cluster) as sandbox:
            databases = {alias: (config.location, config.database) for alias, config in rollback.temporary_aliases()}
            clear_caches()
            rollback.load_objects({alias: objects.get(alias, {}) for alias in databases})
            with rollback.savepoint([sandbox]) as saved:
                loaded = saved.copy()
                yield cluster
        # Migrations and fixtures of a wider scope may have run during this test. Later tests need their objects.
        # Only the changes return, because the nodes have dropped the objects that are expired by their clock.
        kept_objects: dict[str, rollback.Records] = {}
        for alias, database in databases.items():
            if saved.get(database) is not loaded.get(database):
                before = loaded.get(database, {})
                kept_objects[alias] = rollback.with_changes(objects.get(alias, {}), before, saved[database])
        with rollback.kept():
            rollback.load_objects(kept_objects)

    def close(self) -> None:
        """Stop the nodes, and delete their data."""
        self._cluster = None
        self._stack.close()

    def _intact_cluster(self) -> RunningCluster:
        if self._cluster is None or not self._is_intact(self._cluster):
            self.close()
            databases = max(DATABASES_DEFAULT, len(settings.CACHES))
            self._cluster = self._stack.enter_context(running_cluster(databases=databases))
            self._processes = _processes(self._cluster)
        return self._cluster

    def _is_intact(self, cluster: RunningCluster) -> bool:
        """Return False if a test has stopped, restarted, added or frozen a node."""
        return _processes(cluster) == self._processes and _all_answer(cluster)


def _processes(cluster: RunningCluster) -> list[object]:
    return [node._process for node in cluster.nodes.values() if node.is_running()]


def _all_answer(cluster: RunningCluster) -> bool:
    try:
        for name in cluster.nodes:
            cluster.ask(name, "members")
    except (KeyspaceError, OSError):
        return False
    return True


class _ClusterSandbox(Sandbox):
    """Gives each of the site's databases its own on the cluster, whatever ``ISOLATE_TESTS`` says."""

    # Each test begins by replacing the cluster's objects. A rollback would also fail if the test has stopped two nodes.
    needs_rollback = False

    def __init__(self, cluster: RunningCluster) -> None:
        super().__init__()
        self._cluster = read_config(cluster.location.removesuffix("/0"), cluster.options)
        self._made.add(self._cluster.location)
        self._numbers: dict[tuple[str, int], int] = {}
        current = {alias: settings.CACHES[alias] for alias, _ in rollback.temporary_aliases()}
        self._entries = possible_stores(site_settings().CACHES) | current
        self._site = site_addresses() | aliases_by_address(current)

    def _stand_in(self, alias: str, config: Config) -> Config:
        number = self._numbers.setdefault((alias, config.database), len(self._numbers))
        cluster = self._cluster
        return replace(config, location=cluster.location, is_remote=True, database=number, secret=cluster.secret)
