"""Metrics for a site that has a page for Prometheus itself."""

import os
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.test import override_settings

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import DeadlineExceeded, NoSpace
from django_keyspace.prometheus import StoreCollector
from django_keyspace.store import forget_store, open_store
from tests.management.conftest import alias_at

prometheus_client = pytest.importorskip("prometheus_client")


def test_metrics_of_all_stores(tmp_path: Path) -> None:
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


def scrape() -> dict[str, float]:
    return {sample.name: sample.value for family in StoreCollector().collect() for sample in family.samples}


def test_incidents_outlast_the_process_that_met_them(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path, evictable=True, max_bytes=2**20)}

    def counts() -> tuple[float, float]:
        found = scrape()
        return found["keyspace_store_no_space_total"], found["keyspace_store_damaged_total"]

    assert counts() == (0, 0)
    with pytest.raises(NoSpace):
        caches["default"].set("large", os.urandom(2**21))
    forget_store(open_store(tmp_path))  # and its counters
    (tmp_path / "data.mdb").write_bytes(b"damage" * 9000)
    assert counts() == (1, 1)
    (tmp_path / "keyspace.incidents").write_bytes(bytes.fromhex("0100000000000000 0500000000000000 0200000000000000"))
    assert counts() == (5, 2)


def test_a_folder_that_cannot_be_opened(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path)}
    (tmp_path / "keyspace.json").write_text("damage")
    assert scrape() == {"keyspace_store_up": 0}


def test_hanging_nodes_fit_into_one_scrape(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts_ms = []

    def hang(engine: RemoteEngine, name: str) -> None:
        timeouts_ms.append(engine.timeout_ms)
        raise DeadlineExceeded("No answer.")

    monkeypatch.setattr("django_keyspace.client.remote._engines", {})
    monkeypatch.setattr(RemoteEngine, "execute", hang)
    settings.CACHES = {str(number): alias_at(f"keyspace://127.0.0.1:{number % 6 + 1}/{number}") for number in range(12)}
    assert scrape() == {"keyspace_store_up": 0}
    assert len(timeouts_ms) == 6 and sum(timeouts_ms) < 10_000
