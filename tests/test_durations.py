"""A duration may be a real number of any type."""

import contextlib
import numbers
import time
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from django_keyspace import keyspace
from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kyoto import KyotoTycoon

Number = Callable[[int], Any]


@numbers.Integral.register
class ForeignInteger:
    """Like ``numpy.int64``, it is no subclass of int."""

    def __init__(self, value: int) -> None:
        self._value = value

    def __index__(self) -> int:
        return self._value


class LimitingCache(KeyspaceCache):
    def get_backend_timeout(self, timeout: Any = None) -> Any:
        return Decimal(super().get_backend_timeout(timeout) or 0)


@pytest.fixture(params=[Decimal, Fraction, ForeignInteger])
def number(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache, LimitingCache])
def test_the_timeouts_of_a_cache(store_folder: Path, backend: type[KeyspaceCache], number: Number) -> None:
    cache = backend(str(store_folder), {})
    in_an_hour = int(time.time()) + 3600
    writes: list[Callable[[], object]] = [
        lambda: cache.set("key", 1, number(3600)),
        lambda: cache.set_many({"key": 1}, number(3600)),
        lambda: cache.touch("key", number(3600)),
        lambda: cache.expire("key", number(3600)),
        lambda: cache.pexpire("key", number(3_600_000)),
        lambda: cache.expire_at("key", number(in_an_hour)),
        lambda: cache.pexpire_at("key", number(in_an_hour * 1000)),
    ]
    for write in writes:
        cache.set("key", 1, 60)
        write()
        assert cache.ttl("key") == pytest.approx(3600, abs=100)


def test_the_settings_of_an_alias(store_folder: Path, number: Number) -> None:
    cache = KeyspaceCache(str(store_folder), {"TIMEOUT": number(3600), "OPTIONS": {"timeout_ms": number(4000)}})
    cache.set("key", 1)
    assert cache.ttl("key") == pytest.approx(3600, abs=100)
    assert cache._alias_state.config.timeout_ms == 4000


def test_locks_and_computed_values(store_folder: Path, number: Number) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    with cache.lock("report", timeout=number(60), wait=number(1)) as lock:
        lock.extend(number(3600))
    assert cache.get_or_set("key", lambda: 1, number(3000), lock=number(60), stale_timeout=number(600)) == 1
    assert cache.ttl("key") == pytest.approx(3600, abs=100)
    assert cache.dirty_get("key", max_staleness_ms=number(1000)) == 1


def test_the_clients_of_keyspace_and_kyoto(store_folder: Path, number: Number) -> None:
    tycoon = KyotoTycoon(str(store_folder), timeout=number(5))
    tycoon.set("key", "1", expire_time=number(3600))
    tycoon.add("added", "1", expire_time=number(3600))
    for _, _, _, expires_at in tycoon.get_bulk_details(["key", "added"]):
        assert expires_at == pytest.approx(time.time() + 3600, abs=100)

    client = keyspace.Client(str(store_folder))
    client.set_global_timeout(number(4000))
    assert client.get_global_timeout() == 4000
    assert client.set_expiry("key", number(0)) == 0
    assert tycoon.get("key") is None


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
@pytest.mark.parametrize("huge", [1e308, -1e308, 10**400, -(10**400)], ids=["float", "-float", "int", "-int"])
def test_a_huge_duration_works_or_is_refused(store_folder: Path, backend: type[KeyspaceCache], huge: float) -> None:
    cache = backend(str(store_folder), {})
    lock = cache.lock("held", timeout=60)
    lock.acquire()

    def call_memoized(timeout: float, stale_timeout: float | None) -> None:
        cache.memoize(timeout, prefix=str(timeout)[:9], stale_timeout=stale_timeout)(lambda: 1)()

    calls: list[Callable[[], object]] = [
        lambda: cache.set("key", 1, huge),
        lambda: cache.set_many({"key": 1}, huge),
        lambda: cache.touch("key", huge),
        lambda: cache.expire("key", huge),
        lambda: cache.pexpire("key", huge),
        lambda: cache.expire_at("key", huge),
        lambda: cache.pexpire_at("key", huge),
        lambda: cache.lock("first", timeout=huge).acquire(),
        lambda: lock.extend(huge),
        lambda: cache.get_or_set("computed", lambda: 1, huge),
        lambda: cache.get_or_set("stale", lambda: 1, 60, stale_timeout=huge),
        lambda: cache.get_or_set("locked", lambda: 1, 60, lock=huge),
        lambda: call_memoized(huge, None),
        lambda: call_memoized(60, huge),
    ]
    if backend is KeyspaceCache:
        calls.append(lambda: cache.lock("second", wait=huge).acquire())
    for call in calls:
        cache.set("key", 1, 60)
        with contextlib.suppress(InvalidArgument):
            call()
    with pytest.raises(InvalidArgument, match="too large"):
        cache.set("key", 1, abs(huge))


def test_a_fraction_of_a_second_counts(store_folder: Path) -> None:
    assert KeyspaceCache(str(store_folder), {})._expire(Decimal("1.5")) == 1500


@pytest.mark.parametrize("timeout", [Decimal("NaN"), Decimal("sNaN"), Decimal("Inf"), Fraction(10**400), 1j, True])
def test_other_numbers_are_refused(store_folder: Path, timeout: Any) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    with pytest.raises(InvalidArgument, match="must be a number of seconds"):
        cache.set("key", 1, timeout)
