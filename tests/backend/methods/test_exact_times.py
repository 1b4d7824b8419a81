"""Timeouts to the millisecond, on a clock that stands still. The contract has to allow for the time that a test takes."""

import time
from pathlib import Path
from typing import Any

import pytest
from django.core.cache.backends.base import DEFAULT_TIMEOUT

from django_keyspace.backend import KeyspaceCache
from django_keyspace.keyspace import Client
from django_keyspace.kyoto import KyotoTycoon
from tests.store.clocks import Clocks
from tests.support.aliases import DATABASE, alias_params
from tests.support.waiting import WAIT_S

YEAR_S = 365 * 86_400


@pytest.fixture(autouse=True)
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    return Clocks(monkeypatch)


def test_the_time_that_a_value_has_left(store_folder: Path, clocks: Clocks) -> None:
    cache = KeyspaceCache(str(store_folder), alias_params())
    cache.set("k", 1, 5)
    assert (cache.ttl("k"), cache.pttl("k")) == (5, 5000)
    clocks.advance(4999)
    assert (cache.ttl("k"), cache.pttl("k")) == (0.001, 1)
    assert cache.pexpire("k", 1500) and cache.pttl("k") == 1500
    clocks.advance(1500)
    assert (cache.ttl("k"), cache.pttl("k"), cache.get("k")) == (0, 0, None)


@pytest.mark.parametrize(("stale_s", "left_ms"), [(None, 5000), (0, 5000), (0.5, 5500)])
def test_the_time_that_single_flight_adds(store_folder: Path, stale_s: float | None, left_ms: int) -> None:
    cache = KeyspaceCache(str(store_folder), alias_params())
    cache.get_or_set("k", 1, 5, lock=True, stale_timeout=stale_s)
    assert cache.pttl("k") == left_ms


def test_a_subclass_sees_a_deadline_in_seconds(store_folder: Path) -> None:
    seen = []

    class Noting(KeyspaceCache):
        def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> Any:
            seen.append(timeout)
            return super().get_backend_timeout(timeout)

    Noting(str(store_folder), alias_params()).expire_at("k", time.time() + YEAR_S)
    assert seen == [pytest.approx(YEAR_S, abs=WAIT_S)]


@pytest.mark.parametrize("seconds", [1, 5])
def test_the_expiry_of_a_kyoto_client(store_folder: Path, seconds: int) -> None:
    db = KyotoTycoon(store_folder, default_db=DATABASE)
    db.set("set", "v", expire_time=seconds)
    db.add("add", "v", expire_time=seconds + 0.9)
    assert (db.ttl("set"), db.ttl("add")) == (seconds, seconds)


@pytest.mark.parametrize(("seconds", "lasts_ms"), [(5, 5000), (0.25, 250)])
def test_the_expiry_of_a_keyspace_client(store_folder: Path, clocks: Clocks, seconds: float, lasts_ms: int) -> None:
    client = Client(store_folder, database=DATABASE)
    client.set("k", "v")
    client.set_expiry("k", seconds)
    clocks.advance(lasts_ms - 1)
    assert client.get("k") == "v"
    clocks.advance(1)
    assert client.get("k") is None
    client.set("k", "v")
    client.set_expiry("k", -1)
    assert client.get("k") is None
