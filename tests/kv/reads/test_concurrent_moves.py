"""An object that matches before and after each concurrent write is found exactly once.

The writes are made between the reads of a query, so each seed repeats one interleaving.
"""

import random

import pytest
from django.db import models as f
from django.db.models import F, Q

from django_keyspace import kv
from django_keyspace.kv import registry
from tests.kv.other_client import between_calls
from tests.kv.scan_limits import READERS, shrink_pages, use_reader

pytestmark = pytest.mark.usefixtures("alias")
STAYING = list(range(1, 13))


class Mover(kv.Model):
    city = f.TextField()
    score = f.IntegerField(db_index=True)
    seat = f.IntegerField(unique=True)
    flag = f.BooleanField(default=False)
    hits = f.IntegerField(default=0)

    class Meta:
        app_label = "moves"
        indexes = [("city", "score")]


registry.forget(Mover)

CONDITIONS = {
    "prefix": (Q(city="a"), "a"),
    "range": (Q(score__gte=0, score__lt=50), "ab"),
    "ranges": (Q(city__in=["a", "b"]), "ab"),
    "rest": (Q(city="a", hits__gte=0), "a"),
    "unique range": (Q(seat__lt=1000), "ab"),
    "unique values": (Q(seat__in=range(200)), "ab"),
    "union": (Q(city="a") | Q(city="b", score__lt=50), "ab"),
    "union with rests": (Q(pk__lte=12, flag=True) | Q(score__lt=50, flag=False), "ab"),
}
"""Each with the cities among which the objects may move without leaving it."""


@pytest.fixture(autouse=True, params=READERS)
def reader(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, alias: None) -> str:
    shrink_pages(monkeypatch)
    monkeypatch.setattr("django_keyspace.kv.reads.cursor.SMALL", 100)  # so that a union beats a scan
    use_reader(monkeypatch, Mover, request.param)
    return request.param


def start_moving(monkeypatch: pytest.MonkeyPatch, cities: str, seed: int) -> None:
    chance = random.Random(seed)
    Mover.objects.bulk_create(
        [Mover(pk=pk, city=chance.choice(cities), score=chance.randrange(5), seat=pk) for pk in STAYING]
        + [Mover(pk=pk, city="z", score=99, seat=1000 + pk) for pk in range(20, 30)]
    )

    def move() -> None:
        pk = chance.choice(STAYING)
        Mover.objects.filter(pk=pk).update(
            city=chance.choice(cities), score=chance.randrange(5), seat=pk + 20 * chance.randrange(9), flag=~F("flag")
        )

    between_calls(monkeypatch, Mover, move)


@pytest.mark.parametrize("name", CONDITIONS)
@pytest.mark.slow
def test_reads(monkeypatch: pytest.MonkeyPatch, name: str, reader: str) -> None:
    condition, cities = CONDITIONS[name]
    start_moving(monkeypatch, cities, seed=READERS.index(reader))
    found = Mover.objects.filter(condition)
    assert "scan" not in found.explain()
    for _ in range(4):
        assert sorted(found.values_list("pk", flat=True)) == STAYING
        assert sorted(each.pk for each in found.order_by("score").iterator()) == STAYING
        assert found.count() == len(STAYING)
        for ordered in (found.order_by("-score"), found.order_by("-score", "seat")[:20]):
            scores = [each.score for each in ordered]
            assert scores == sorted(scores, reverse=True) and sorted(each.pk for each in ordered) == STAYING


@pytest.mark.parametrize("name", CONDITIONS)
@pytest.mark.slow
def test_writes(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    condition, cities = CONDITIONS[name]
    start_moving(monkeypatch, cities, seed=2)
    for _ in range(3):
        assert Mover.objects.filter(condition).update(hits=F("hits") + 1) == len(STAYING)
    assert list(Mover.objects.filter(hits=3).values_list("pk", flat=True)) == STAYING
    assert Mover.objects.filter(condition).delete()[0] == len(STAYING)


def test_a_slice_that_ends_among_equal_values(monkeypatch: pytest.MonkeyPatch) -> None:
    Mover.objects.bulk_create(Mover(pk=pk, city="a", score=1, seat=-pk) for pk in range(1, 41))
    chance = random.Random(0)
    between_calls(monkeypatch, Mover, lambda: Mover.objects.filter(pk=40).update(score=chance.randrange(2)))
    for _ in range(20):
        assert [each.pk for each in Mover.objects.order_by("score", "seat")[:3]] == [40, 39, 38]


def test_an_object_that_stops_matching_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    # These are too many to come with the scan, so the records are read after their entries.
    Mover.objects.bulk_create(Mover(city="a", score=0, seat=seat) for seat in range(3))
    Mover.objects.exists()
    between_calls(monkeypatch, Mover, lambda: Mover.objects.update(city="b"))
    assert not list(Mover.objects.filter(city="a").iterator())


@pytest.mark.parametrize("order", [("score", "pk"), ("score", "-pk"), ("-score", "pk"), ("-score", "-pk")])
@pytest.mark.slow
def test_an_offset(monkeypatch: pytest.MonkeyPatch, order: tuple[str, str]) -> None:
    Mover.objects.bulk_create(Mover(pk=pk, score=pk // 3, seat=pk) for pk in range(40))
    chance, keys = random.Random(0), Mover.objects.order_by(*order).values_list("pk", flat=True)
    before = list(keys.all())
    scores = [pk // 3 for pk in before[:12]]
    between_calls(monkeypatch, Mover, lambda: Mover(pk=before[0]).update(score=chance.choice(scores)))
    for low in range(17, 27):
        assert list(keys[low : low + 5]) == before[low : low + 5]


@pytest.mark.parametrize("moving", [0, 1, 30])
def test_distinct_values(monkeypatch: pytest.MonkeyPatch, moving: int) -> None:
    Mover.objects.bulk_create(Mover(pk=pk, score=pk // 10, seat=pk) for pk in range(31))
    chance = random.Random(0)
    scores = [-1, 3] if moving == 30 else [0, 1, 2]
    between_calls(monkeypatch, Mover, lambda: Mover(pk=moving).update(score=chance.choice(scores)))
    for _ in range(20):
        found = Mover.objects.values_list("score", flat=True).distinct().order_by("score")
        assert list(found) in ([0, 1, 2, 3], [-1, 0, 1, 2])
