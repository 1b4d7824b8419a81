"""Tests that freeze the clock at another date share and roll back expiring objects like any others."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches
from django.db import models
from freezegun import freeze_time

from django_keyspace import kv
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv import registry
from django_keyspace.store import open_store
from django_keyspace.testing import isolated_caches, rollback

PAST = "2024-05-01"
FUTURE = "2090-05-01"


@pytest.fixture
def token() -> Iterator[Any]:
    class Token(kv.Model):
        name = models.TextField(unique=True)

        class Meta:
            app_label = "other_dates"
            timeout = 3600

    yield Token
    registry.forget(Token)


@pytest.fixture
def small_store(settings: Any, tmp_path: Path) -> Iterator[Any]:
    """A temporary durable store with room for about thirty values of :func:`fill`."""
    entry = {
        "BACKEND": "django_keyspace.backend.DurableCache",
        "LOCATION": tmp_path / "records",
        "OPTIONS": {"max_bytes": 2 * 2**20, "compressor": None},
    }
    settings.CACHES = settings.CACHES | {"records": entry}
    with isolated_caches():
        yield caches["records"]


def fill(records: Any, prefix: str, count: int) -> list[str]:
    keys = [f"{prefix}{number}" for number in range(count)]
    for key in keys:
        records.set(key, bytes(60_000), timeout=60)
    return keys


def run_upkeep(alias: Any) -> None:
    open_store(alias._alias_state.config.location)._maintenance.tick()


def names(model: Any) -> list[str]:
    return list(model.objects.order_by("name").values_list("name", flat=True))


def test_an_object_that_has_expired_by_the_real_clock_is_rolled_back(token: Any) -> None:
    for name in ("first", "second", "first"):
        with rollback.rolled_back(), freeze_time(PAST):
            token.objects.create(name=name)
            assert names(token) == [name]


def test_shared_objects_are_restored_with_their_past_deadlines(token: Any) -> None:
    with freeze_time(PAST):
        token.objects.bulk_create(token(name=name) for name in ("changed", "deleted", "untouched"))
    for _ in range(2):
        with rollback.rolled_back(), freeze_time(PAST):
            assert names(token) == ["changed", "deleted", "untouched"]
            token.objects.filter(name="changed").update(name="new")
            token.objects.filter(name="deleted").delete()
    assert names(token) == []
    with freeze_time(PAST) as clock:
        clock.tick(3599)
        assert token.objects.count() == 3
        clock.tick(2)
        assert token.objects.count() == 0


def test_a_rollback_at_a_future_date_keeps_the_objects_of_today(token: Any) -> None:
    token.objects.create(name="shared")
    with freeze_time(FUTURE), rollback.rolled_back():
        token.objects.create(name="shared")
    assert list(token.objects.values_list("pk", "name")) == [(1, "shared")]


def test_the_upkeep_leaves_expired_objects_in_a_temporary_store(token: Any) -> None:
    with freeze_time(PAST):
        token.objects.create(name="shared")
    run_upkeep(cache)
    with freeze_time(PAST):
        assert names(token) == ["shared"]


def test_a_write_that_needs_room_frees_expired_durable_records(small_store: Any) -> None:
    with freeze_time(PAST):
        fill(small_store, "old", 12)
    keys = fill(small_store, "new", 26)
    assert len(small_store.get_many(keys)) == 26
    assert small_store._alias_state.counters.no_space == 0


def test_a_full_store_frees_only_what_has_expired_by_the_tests_clock(small_store: Any) -> None:
    with freeze_time(PAST) as clock:
        keys = fill(small_store, "first", 20)
        with pytest.raises(NoSpace):
            fill(small_store, "second", 20)
        assert len(small_store.get_many(keys)) == 20
        clock.tick(61)
        keys = fill(small_store, "third", 20)
        assert len(small_store.get_many(keys)) == 20


@pytest.mark.parametrize(("written", "left"), [(12, 12), (20, 0)])
def test_the_upkeep_sweeps_a_temporary_store_once_it_is_half_full(small_store: Any, written: int, left: int) -> None:
    with freeze_time(PAST):
        keys = fill(small_store, "old", written)
    run_upkeep(small_store)
    with freeze_time(PAST):
        assert len(small_store.get_many(keys)) == left
