"""A cached slice expires with the objects that it has skipped, since it moves when one of them is gone."""

from collections.abc import Callable
from typing import Any

import pytest
from django.core.cache import cache
from django.db import models as f

from django_keyspace import kv
from django_keyspace.backend.tagging import key_value_models
from django_keyspace.kv.reads import cursor
from tests.kv.changed_classes import define

pytestmark = pytest.mark.usefixtures("alias")


@pytest.fixture
def holds(only_models: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Thirty tracked objects. The second expires after 100 seconds, the last after 20, and the others after 500."""
    only_models("changed")
    model = define({"timeout": 500}, seat=f.IntegerField(db_index=True))
    for seat in range(30):
        model(seat=seat).save(timeout={1: 100, 29: 20}.get(seat, 500))
    monkeypatch.setattr(key_value_models, "tracked_tags", {model._meta.label_lower})
    return model.objects


def in_block(objects: Any) -> list[Any]:
    with kv.atomic():
        return list(objects)


SLICES: dict[str, Callable[[Any], Any]] = {
    "by key": lambda holds: holds.order_by("pk")[5:7],
    "by an index": lambda holds: holds.order_by("seat")[5:7],
    "without an order": lambda holds: holds.filter(seat__lt=7)[5:],
    "by sorted keys": lambda holds: holds.filter(seat__lt=7).order_by("pk")[5:7],
    "streamed": lambda holds: holds.filter(pk__lte=7).order_by("pk")[5:].iterator(),
    "in a block": lambda holds: in_block(holds.filter(pk__lte=7).order_by("pk")[5:7]),
}


def cached_seats(read: Callable[[], Any]) -> list[int]:
    cache.delete("seats")
    return cache.get_or_set("seats", lambda: [hold.seat for hold in read()], 600, tags=["seats"])


@pytest.mark.parametrize("name", SLICES)
def test_a_slice_expires_with_the_objects_before_it(holds: Any, name: str) -> None:
    assert cached_seats(lambda: SLICES[name](holds)) == [5, 6]
    assert 50 < cache.ttl("seats") <= 101


def test_a_far_slice_expires_with_the_first_of_all_objects(holds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cursor, "_LOADED_OFFSET_MAX", 4)
    assert cached_seats(lambda: holds.order_by("seat")[5:7]) == [5, 6]
    assert cache.ttl("seats") <= 21
