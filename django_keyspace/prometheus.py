"""Exports the metrics of a site's stores through the site's own Prometheus endpoint.

With ``prometheus-client`` or ``django-prometheus``::

    from prometheus_client import REGISTRY
    from django_keyspace.prometheus import StoreCollector

    REGISTRY.register(StoreCollector())

The metrics are named as on a node's ``/metrics``, with the label ``alias``. A site's processes share a store, so they all
report the same values. A node's own endpoint has more metrics.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.core.management.base import CommandError

from django_keyspace._platform import free_disk_bytes, steady_s
from django_keyspace.backend.aliases import keyspace_aliases
from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.management.targets import target_from
from django_keyspace.node.server.monitoring.metrics import GAUGES, MORE_GAUGES, Family, store_families
from django_keyspace.store.concurrency.long_readers import ReaderWatch
from django_keyspace.store.stats import incidents
from django_keyspace.store.stats.headroom import headroom


class StoreCollector:
    """Collects the metrics of stores on each scrape.

    Arguments:
        aliases: aliases in ``CACHES``; None for all that use this package.
    Raises:
        ConfigurationError: prometheus-client is not installed.
    """

    def __init__(self, aliases: Sequence[str] | None = None) -> None:
        try:
            from prometheus_client import core
        except ImportError as error:
            raise ConfigurationError(
                "StoreCollector needs prometheus-client. Install it: pip install 'django-keyspace[prometheus]'"
            ) from error
        self._core: Any = core
        self._aliases = aliases
        self._readers: dict[str, ReaderWatch] = {}

    def describe(self) -> list[Any]:
        """Return nothing: the store may not exist yet when the collector is registered."""
        return []

    def collect(self) -> Iterator[Any]:
        """Yield the metric families, each with the samples of all aliases."""
        up = self._core.GaugeMetricFamily("keyspace_store_up", "1 if the store can be read.", labels=["alias"])
        found: dict[str, Any] = {}
        for alias in self._aliases if self._aliases is not None else keyspace_aliases():
            try:
                families = list(self._families(alias))
            except (KeyspaceError, CommandError, OSError):
                up.add_metric([alias], 0)
                continue
            up.add_metric([alias], 1)
            for name, kind, help_text, samples in families:
                family = found.get(name)
                if family is None:
                    make = self._core.CounterMetricFamily if kind == "counter" else self._core.GaugeMetricFamily
                    labels = ["alias", "database"] if name.startswith("database_") else ["alias"]
                    family = found[name] = make(f"keyspace_{name}", help_text, labels=labels)
                for labelled, value in samples:
                    family.add_metric([alias, *labelled.values()], value)
        yield up
        yield from found.values()

    def _families(self, alias: str) -> Iterator[Family]:
        target = target_from({"using": alias}, may_be_new=True)
        figures, store = target.status(), target.store
        if store is None:
            yield from store_families(figures)
            return
        yield from store_families(figures | headroom(store), incidents.watch(store.path))
        # The store's own watch runs only in a process that writes.
        readers = self._readers.setdefault(store.path, ReaderWatch(store.path))
        store.check_readers()
        readers.check(*store.reader_table(), steady_s())
        gauges = {"disk_free_bytes": free_disk_bytes(store.path), "oldest_reader_seconds": readers.oldest_s}
        for name, value in gauges.items():
            yield Family(name, "gauge", (GAUGES | MORE_GAUGES)[name], [({}, value)])
