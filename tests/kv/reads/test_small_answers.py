"""Counts, pages and periods load few objects and stay exact while another client writes."""

import datetime
import itertools
import random
import warnings
from collections import Counter
from typing import Any
from zoneinfo import ZoneInfo

import msgpack
import pytest
from django.core.cache import cache
from django.db import models as f
from django.db.models import Count, Q
from django.utils import timezone

from django_keyspace import kv
from django_keyspace.store.reads.queries import READS
from tests.kv.conftest import Define
from tests.kv.other_client import between_calls
from tests.kv.scan_limits import READERS, shrink_pages, use_reader
from tests.kv.seeds import SEEDS

START, HOUR = datetime.datetime(2023, 6, 1, tzinfo=datetime.UTC), datetime.timedelta(hours=1)
QUERIES = [
    "T.filter(status='open').count()",
    "T.filter(at__lt=START + 19_000 * HOUR).count()",
    "T.exclude(status='open').count()",
    "T.exclude(owner__in=[1, 5]).exclude(owner__gt=30).count()",
    "T.exclude(pk=7).count()",
    "T.exclude(at__year=2024).count()",
    "T.filter(Q(owner=1) | Q(owner__gt=9)).count()",
    "T.filter(at__year=2024).count()",
    "T.filter(at__year__gte=2024).count()",
    "T.filter(at__year=2024, at__month=2).count()",
    "list(T.values('owner').annotate(Count('pk')))",
    "list(T.values('status').annotate(Count('status')))",
    "list(T.values('at__year').annotate(n=Count('*')))",
    "list(T.filter(status='open').order_by('-at')[:20])",
    "list(T.order_by('-at')[3100:3120])",
    "list(T.order_by('at', '-pk')[3100:3120])",
    "list(T.order_by('status', '-pk')[1100:1120])",
    "list(T.datetimes('at', 'month'))",
    "list(T.filter(status='open').dates('at', 'year'))",
    "list(T.values('owner').distinct())",
    "T.filter(status='closed', at__year=2024).count()",
    "T.filter(Q(status='closed') | Q(owner=7)).count()",
    "list(T.filter(owner=7).order_by('-at')[:20])",
    "list(T.filter(status='closed').order_by('at', '-pk')[3100:3120])",
    "list(T.order_by('status', '-at')[3100:3120])",
    "list(T.filter(at__year=2024).order_by('-pk')[:20])",
    "list(T.filter(at__year=2024).order_by('-pk')[1100:1120])",
    "list(T.filter(status='closed').values('owner').annotate(Count('pk')))",
    "list(T.values('at__date').annotate(Count('pk')))",
]


def tickets(define: Define, number: int) -> Any:
    model = define(
        owner=f.IntegerField(db_index=True, default=0),
        status=f.TextField(db_index=True, default="open"),
        at=f.DateTimeField(db_index=True, null=True),
        text=f.TextField(default="x" * 1000),
    )
    model.objects.bulk_create(
        model(owner=n % 40, status="closed" if n % 7 else "open", at=START + 4 * n * HOUR) for n in range(number)
    )
    return model


@pytest.mark.slow
def test_round_trips_and_bytes_received(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    # Once the model's schema is no longer trusted, a query makes one more call to read it again.
    # The first write starts that timer, so lengthen it before creating the tickets.
    monkeypatch.setattr("django_keyspace.kv.schema.index_status.TRUSTED_S", 3600)
    model = tickets(define, 5000)
    names = globals() | {"T": model.objects, "Q": Q}
    quiet = {query: eval(query, names) for query in QUERIES}
    for adds in (False, True):
        with monkeypatch.context() as patch:
            answers = between_calls(patch, model, lambda: model(at=START).save() if adds else cache.set("a", 1))  # noqa: B023
            for query in QUERIES:
                answers.clear()
                assert eval(query, names) == quiet[query] or adds, query
                assert len(msgpack.packb(answers)) < 200_000, (query, adds)
                assert len(answers) <= 4, (query, adds)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::6])
@pytest.mark.parametrize("reader", ["store", "pages"])
def test_an_answer_was_true_at_some_moment(
    define: Define, monkeypatch: pytest.MonkeyPatch, seed: int, reader: str
) -> None:
    monkeypatch.setattr("django_keyspace.kv.reads.paged_reader.PAGE_ROWS_MAX", 40)
    chance, model = random.Random(seed), define(x=f.IntegerField(db_index=True))
    use_reader(monkeypatch, model, reader)
    values = [-300, -1, 0, 5, 255, 256, 70_000]
    states = [{pk: chance.choice(values) for pk in range(600)}]
    model.objects.bulk_create(model(pk=pk, x=x) for pk, x in states[0].items())

    def move() -> None:
        pk, x = chance.randrange(600), chance.choice(values)
        model(pk=pk).update(x=x)
        states.append(states[-1] | {pk: x})

    def check(found: object, truth: Any) -> None:
        assert found in map(truth, states)
        del states[:-1]

    def ask(bound: int, low: int, sign: int) -> None:
        objects = model.objects
        check(objects.filter(x__lt=bound).count(), lambda state: sum(x < bound for x in state.values()))
        check(objects.exclude(x=bound).count(), lambda state: sum(x != bound for x in state.values()))
        check(dict(objects.values_list("x").annotate(Count("pk"))), lambda state: Counter(state.values()))
        page = objects.order_by("x" if sign > 0 else "-x", "pk").values_list("pk", flat=True)[low : low + 3]
        check(list(page), lambda state: sorted(state, key=lambda pk: sign * state[pk])[low : low + 3])

    between_calls(monkeypatch, model, move)
    for _ in range(25):
        ask(chance.choice(values), chance.randrange(101, 610), chance.choice([1, -1]))


def test_a_period_keeps_an_object_that_moves(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    model, chance = tickets(define, 300), random.Random(0)
    mover = model.objects.create(at=START.replace(2030))
    between_calls(monkeypatch, model, lambda: mover.update(at=START.replace(chance.choice([2001, 2030]))))
    for _ in range(20):
        assert [each.year for each in model.objects.dates("at", "year")] in ([2001, 2023], [2023, 2030])


@pytest.mark.parametrize("order", ["pk", "-pk"])
def test_a_range_in_the_order_of_the_key_loads_only_its_page(
    define: Define, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    model, chance, keys = tickets(define, 1000), random.Random(0), range(301, 701)
    wanted = sorted(keys, reverse=order == "-pk")[:10]
    period = START + 1200 * HOUR, START + 2799 * HOUR

    def move_within_the_period() -> None:
        model(pk=chance.choice(wanted)).update(at=START + chance.randrange(1200, 2800) * HOUR)

    answers = between_calls(monkeypatch, model, move_within_the_period)
    for _ in range(10):
        answers.clear()
        assert [each.pk for each in model.objects.filter(at__range=period).order_by(order)[:10]] == wanted
        assert len(msgpack.packb(answers)) < 250_000


def test_a_page_that_fills_up_causes_no_scan(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    model = tickets(define, 400)
    arrivals = iter([[model(at=START - turn * HOUR, status="closed", text="") for _ in range(60)] for turn in range(2)])
    answers = between_calls(monkeypatch, model, lambda: model.objects.bulk_create(next(arrivals, [])))
    assert len(model.objects.exclude(status="closed").order_by("at")[:5]) == 5
    assert len(msgpack.packb(answers)) < 200_000


@pytest.mark.parametrize("zone", ["America/Havana", "America/Santiago", "Pacific/Kiritimati"])
def test_days_begin_in_the_current_time_zone(define: Define, zone: str) -> None:
    model = define(at=f.DateTimeField(db_index=True))
    days = [datetime.datetime(2024, *day, tzinfo=datetime.UTC) for day in ((1, 1), (3, 10), (4, 7), (9, 8), (11, 3))]
    moments = [day + hours * HOUR for day in days for hours in range(-30, 30)]
    model.objects.bulk_create(model(at=each) for each in moments)
    local = Counter(each.astimezone(ZoneInfo(zone)).date() for each in moments)
    queries = {day: model.objects.filter(at__date=day) for day in local}
    with timezone.override(zone):
        assert {day: query.count() for day, query in queries.items()} == local
        assert not any("filter" in query.explain() for query in queries.values())
        assert dict(model.objects.values_list("at__date").annotate(Count("pk"))) == local
        assert [each.date() for each in model.objects.datetimes("at", "day")] == sorted(local)


def test_warnings_advise_only_a_missing_index(define: Define, settings: Any) -> None:
    settings.CACHES = {
        "default": settings.CACHES["default"] | {"OPTIONS": {"model_prefix": "", "scan_warning_keys": 20}}
    }
    objects = tickets(define, 50).objects
    for query, advice in [
        (objects.filter(text=""), "Add text to Meta.indexes"),
        (objects.exclude(status="open"), "cannot serve"),
        (objects.filter(at__month=3), "cannot serve"),
        (objects.values("status", "owner").annotate(Count("pk")), "group by status, owner. Its indexes cannot"),
        (define(text=f.TextField(db_index=True)).objects.filter(text=""), "build the index on text"),
    ]:
        with warnings.catch_warnings(record=True, action="always", category=kv.ScanWarning) as caught:
            list(query)
        assert [advice in str(each.message) for each in caught] == [True]


def test_many_periods_take_few_calls(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    model = tickets(define, 1800)
    answers = between_calls(monkeypatch, model, lambda: cache.set("a", 1))
    assert len(model.objects.dates("at", "day")) >= 300 and len(answers) < 30


def test_a_queue_of_open_tickets(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    """The newest tickets are the open ones, and a worker keeps closing the oldest of them."""
    model, queue = tickets(define, 1200), iter(range(901, 1200))
    model.objects.filter(pk__lte=900).update(status="closed")
    model.objects.filter(pk__gt=900).update(status="open")
    answers = between_calls(monkeypatch, model, lambda: model(pk=next(queue)).update(status="closed"))
    assert sorted(model.objects.values_list("status", flat=True).distinct()) == ["closed", "open"]
    assert len(model.objects.filter(status="closed").order_by("-at")[:20]) == 20
    assert len(msgpack.packb(answers)) < 400_000


def test_counts_of_two_ranges_in_every_position(define: Define) -> None:
    model = define(x=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(x=n % 6) for n in range(72))
    for (a, b), (c, d) in itertools.product(itertools.combinations(range(1, 5), 2), repeat=2):
        either, number = Q(x__range=(a, b)) | Q(x__range=(c, d)), 12 * len({*range(a, b + 1), *range(c, d + 1)})
        assert (model.objects.filter(either).count(), model.objects.exclude(either).count()) == (number, 72 - number)


def test_a_unique_index_lacks_the_objects_with_none(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_pages(monkeypatch)
    model = define(x=f.IntegerField(unique=True, null=True), y=f.IntegerField(db_index=True, default=0))
    model.objects.bulk_create(model(x=n if n % 2 else None) for n in range(40))
    assert model.objects.exclude(x=1).count() == 39
    assert [each.x for each in model.objects.order_by("y", "x")[19:21]] == [None, 1]


@pytest.mark.parametrize("reader", ["store", "pages"])
def test_many_unique_values_are_looked_up_together(
    define: Define, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    model = define(x=f.IntegerField(unique=True), y=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(x=n, y=n) for n in range(100))
    use_reader(monkeypatch, model, reader)
    monkeypatch.delitem(READS, "list")
    found = model.objects.filter(x__in=range(50, 150))
    assert (found.count(), found.order_by("-x")[1].x, len(found)) == (50, 98, 50)


@pytest.mark.parametrize("tie", ["-pk", "z"])
def test_ties_in_the_first_field_of_an_index(define: Define, monkeypatch: pytest.MonkeyPatch, tie: str) -> None:
    monkeypatch.setattr("django_keyspace.operations.scanner._SORTED_RUN_MAX", 5)
    monkeypatch.setattr("django_keyspace.operations.scan_walker._TINY_RIVAL_ROWS", 8)
    model = define(meta={"indexes": [("x", "y"), "z"]}, x=f.IntegerField(), y=f.IntegerField(), z=f.IntegerField())
    model.objects.bulk_create(model(pk=n, x=n % 2, y=n % 7, z=-n) for n in range(100))
    answers = between_calls(monkeypatch, model, lambda: None)
    assert [each.pk for each in model.objects.order_by("x", tie)[48:52]] == [2, 0, 99, 97]
    assert len(msgpack.packb(answers[-1])) < 500


@pytest.mark.parametrize("is_union", [False, True])
def test_an_object_that_moves_before_it_is_loaded(
    define: Define, monkeypatch: pytest.MonkeyPatch, is_union: bool
) -> None:
    monkeypatch.setattr("django_keyspace.store.reads.scans.RECORD_BYTES_MAX", 0)
    model = define(x=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(pk=n, x=n) for n in range(3))
    model.objects.exists()
    moves = [lambda: model(pk=0).update(x=9)]
    between_calls(monkeypatch, model, lambda: moves and moves.pop()())
    found = model.objects.filter(Q(x=0) | Q(x__gt=5)) if is_union else model.objects.order_by("x")[:1]
    assert [each.x for each in found.iterator()] == [9 if is_union else 1]


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("is_written", [False, True])
def test_no_call_but_a_scan_looks_up_a_long_list(
    define: Define, monkeypatch: pytest.MonkeyPatch, reader: str, is_written: bool
) -> None:
    """A node runs ``get_many`` on its event loop, where other clients wait for it."""
    model = define(x=f.IntegerField(unique=True))
    model.objects.bulk_create(model(x=n) for n in range(0, 3000, 100))
    use_reader(monkeypatch, model, reader)
    answers = between_calls(monkeypatch, model, lambda: cache.set("a", 1) if is_written else None)
    assert model.objects.filter(x__in=range(3000)).count() == 30
    assert max(len(msgpack.packb(answer)) for answer in answers) < 2000


def test_the_longest_list_is_one_scan(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    model = define(x=f.IntegerField(unique=True))
    model.objects.bulk_create(model(x=n) for n in range(0, 30_000, 1000))
    answers = between_calls(monkeypatch, model, lambda: cache.set("a", 1))
    assert model.objects.filter(x__in=range(21_000)).count() == 21
    assert len(answers) <= 3
