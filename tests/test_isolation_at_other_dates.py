"""Tests that freeze the clock at another date share and roll back expiring objects like any others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.core.cache import cache
from django.db import models
from freezegun import freeze_time

from django_keyspace import kv
from django_keyspace.kv import registry
from django_keyspace.store import open_store
from django_keyspace.testing import rollback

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
    open_store(cache._alias_state.config.location)._maintenance.tick()
    with freeze_time(PAST):
        assert names(token) == ["shared"]
