"""Every ordered result is in the ORM's order, while another client moves objects between any two reads.

Objects that move may be in a result or not, so SQLite is given the objects that a query has returned, and sorts those.
"""

import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connection, models
from django.db.models import Q

from django_keyspace import kv
from django_keyspace.kv import registry
from tests.kv.other_client import between_calls
from tests.kv.scan_limits import READERS, shrink_pages, use_reader

OBJECTS = 30
CONDITIONS = [
    Q(),
    Q(is_public=True),
    Q(is_public=True, forum=1),
    Q(forum=1),
    Q(forum__in=[0, 1], is_public=True),
    Q(replied__gte=0, is_public=False),
    Q(forum=0) | Q(votes__gt=1),
]
ORDERS = [("-replied",), ("replied",), ("votes", "-replied"), ("-votes", "pk"), ("forum", "replied"), ("-pk",)]
SLICES = [slice(None), slice(3), slice(8), slice(4, 9)]


def define(name: str, base: Any) -> Any:
    fields = {
        "forum": models.IntegerField(db_index=True),
        "replied": models.IntegerField(db_index=True),
        "votes": models.IntegerField(db_index=True),
        "is_public": models.BooleanField(),
    }
    meta = type("Meta", (), {"app_label": "orders"})
    return type(base)(name, (base,), {"__module__": __name__, "Meta": meta, **fields})


Shown = define("Shown", models.Model)
Topic = define("Topic", kv.Model)
registry.forget(Topic)


@pytest.fixture
def table(transactional_db: None) -> Iterator[None]:
    with connection.schema_editor() as editor:
        editor.create_model(Shown)
    yield
    with connection.schema_editor() as editor:
        editor.delete_model(Shown)


def sorted_by_the_orm(rows: list[dict[str, Any]], order: tuple[str, ...]) -> list[int]:
    """Return the keys of some rows in an order. Rows that tie keep their places."""
    places = [models.When(pk=row["id"], then=place) for place, row in enumerate(rows)]
    Shown.objects.all().delete()
    Shown.objects.bulk_create(Shown(**row) for row in rows)  # this refuses an object that was found twice
    return list(Shown.objects.order_by(*order, models.Case(*places, default=0).asc()).values_list("pk", flat=True))


@pytest.mark.slow
@pytest.mark.usefixtures("table", "embedded_alias")
@pytest.mark.parametrize("reader", READERS)
def test_results_are_in_order(monkeypatch: pytest.MonkeyPatch, reader: str) -> None:
    shrink_pages(monkeypatch)
    use_reader(monkeypatch, Topic, reader)
    chance = random.Random(0)
    clock = itertools.count(OBJECTS)
    Topic.objects.bulk_create(
        Topic(pk=pk, forum=pk % 3, replied=pk, votes=pk % 4, is_public=pk % 2 == 0) for pk in range(OBJECTS)
    )

    def reply() -> None:
        Topic(pk=chance.randrange(OBJECTS)).update(replied=next(clock), votes=chance.randrange(4))

    between_calls(monkeypatch, Topic, reply)
    for condition, order, part in itertools.product(CONDITIONS, ORDERS, SLICES):
        rows = list(Topic.objects.filter(condition).order_by(*order).values()[part])
        assert [row["id"] for row in rows] == sorted_by_the_orm(rows, order), (condition, order, part)


@pytest.mark.usefixtures("embedded_alias")
def test_an_object_that_moves_between_two_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few topics are public, so the slice takes several rounds. After each call, one of them moves to the top."""
    Topic.objects.bulk_create(Topic(pk=pk, forum=0, replied=pk, votes=0, is_public=pk % 5 == 0) for pk in range(100))
    clock = itertools.count(100)
    replied_to = itertools.cycle([90, 95, 85])
    between_calls(monkeypatch, Topic, lambda: Topic(pk=next(replied_to)).update(replied=next(clock)))
    for _ in range(3):
        shown = [topic.replied for topic in Topic.objects.filter(is_public=True).order_by("-replied")[:8]]
        assert len(shown) == 8
        assert shown == sorted(shown, reverse=True)


@pytest.mark.usefixtures("embedded_alias")
def test_an_object_that_moves_behind_the_listed_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first topic moves to the end after the scan has listed it, so it must not fill the slice."""
    monkeypatch.setattr("django_keyspace.store.reads.scans.RECORD_BYTES_MAX", 0)
    Topic.objects.bulk_create(Topic(pk=pk, forum=0, replied=pk, votes=0, is_public=True) for pk in range(9))
    Topic.objects.count()  # this reads the schema, so that the next call is the scan
    moves = iter([99])
    between_calls(monkeypatch, Topic, lambda: [Topic(pk=0).update(replied=replied) for replied in moves])
    assert [topic.pk for topic in Topic.objects.order_by("replied")[:3]] == [1, 2, 3]
