"""Metrics for a site that has a page for Prometheus itself."""

from __future__ import annotations

from pathlib import Path

import pytest
from django.core.cache import caches
from django.test import override_settings

prometheus_client = pytest.importorskip("prometheus_client")


def test_metrics_of_all_stores(tmp_path: Path) -> None:
    from django_keyspace.prometheus import StoreCollector

    entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(tmp_path / "shop")}
    gone = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": "keyspace://127.0.0.1:1/0"}
    other = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
    registry = prometheus_client.CollectorRegistry()
    with override_settings(CACHES={"default": entry, "gone": gone, "other": other}):
        registry.register(StoreCollector())
        caches["default"].set_many({"a": 1, "b": 2})
        caches["default"].get("a")
        caches["default"].get("none")

        def value(name: str, **labels: str) -> float | None:
            found: float | None = registry.get_sample_value(f"keyspace_{name}", {"alias": "default", **labels})
            return found

        assert value("store_records") == 2 and value("database_records", database="0") == 2
        assert value("store_kept_bytes") == 0 and value("store_limit_bytes")
        assert (value("store_hits_total"), value("store_misses_total")) == (1, 1)
        assert registry.get_sample_value("keyspace_store_up", {"alias": "gone"}) == 0 and value("store_up") == 1
        text = prometheus_client.generate_latest(registry).decode()
    assert 'alias="other"' not in text and "# TYPE keyspace_store_hits_total counter" in text
