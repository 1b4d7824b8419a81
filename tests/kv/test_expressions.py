"""Combinations of expressions whose results SQLite and PostgreSQL agree on, and the few that need no database to check."""

from __future__ import annotations

import datetime
import itertools
import random
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest
from django.core.paginator import Paginator
from django.db import connection, models
from django.db.models import Count, F, Max, Sum, Value
from django.db.models.fields.json import KT
from django.db.models.functions import Cast, Coalesce, Now, Trunc, TruncDay
from django.db.models.lookups import Exact

from django_keyspace import kv
from tests.kv import chains
from tests.kv.chain_models import Lenient, Table, TagField, outcome

pytestmark = pytest.mark.usefixtures("embedded_alias")
BY_TEXT = "M.objects.values('s')"

STATEMENTS = {
    "operands": [
        "M.objects.values('pk').annotate(x=Sum('price')).filter(x__gte=49.95)",
        "M.objects.annotate(x=Coalesce('fee', 'price')).filter(x__in=[49.95, 19.99])",
        "M.objects.annotate(x=ExpressionWrapper(F('price') + 0, DecimalField(max_digits=9, decimal_places=2))).filter(x=19.99)",
        f"{BY_TEXT}.annotate(x=Max('cents')).filter(x__lte=Decimal('1.00'))",
        f"{BY_TEXT}.annotate(x=Sum('cents', filter=Q(n=7), default=Decimal('2.50')))",
        "M.objects.filter(cents__gte=0.5)",
        "M.objects.annotate(x=RTrim('tag')).filter(x='ab')",
        "M.objects.filter(data__due__in=[date(2024, 1, 1), date(2024, 3, 1), date(2024, 3, 31)])",
    ],
    "groups": [
        "M.objects.values('s', 'on').annotate(x=Count('pk')).values('s').annotate(y=Count('pk'))",
        "M.objects.annotate(x=Count('pk')).values('s').annotate(y=Sum('n'))",
        "M.objects.values(g=F('n') / 5).annotate(x=Min('n'), y=Least('x', F('g') * 5 + 1)).values_list('y')",
        f"{BY_TEXT}.annotate(x=Count('pk')).filter(Q(x__gt=3) | Q(on=True))",
        f"{BY_TEXT}.annotate(x=Count('pk')).exclude(Q(x__gt=3) | Q(n=7))",
        f"{BY_TEXT}.annotate(x=Count('pk')).filter(~(Q(x__gt=9) | Q(n=7)))",
        "M.objects.values(g=TruncYear('at')).annotate(x=Count('pk')).filter(Q(x__gt=1) | Q(g__isnull=True))",
        f"[{BY_TEXT}.annotate(x=Count('pk')).aggregate(Sum('n'), Max('x'))]",
        f"[{BY_TEXT}.distinct().aggregate(Sum('n'))]",
        "M.objects.filter(n=99).values(g=Value(1)).annotate(x=Count('pk'), y=Sum('n'))",
        "M.objects.none().values(g=Value(1)).annotate(x=Count('pk'))",
        "M.objects.filter(s__in=M.objects.values('s').alias(x=Count('pk')).filter(x__gt=3).order_by('day'))",
    ],
    "periods": [
        "M.objects.values_list(Cast(TruncMonth('at'), DateField()), Cast(TruncHour('at'), TextField()))",
        f"{BY_TEXT}.annotate(x=Cast(Max(TruncDay('at')), DateField()))",
        "[M.objects.exclude(at=None).update(day=Cast(TruncMonth('at'), DateField())), M.objects.order_by('pk')]",
    ],
    "others": [
        "M.objects.filter(data__amount=Value(None, JSONField()))",
        "M.objects.exclude(data__amount=Value(None, JSONField()))",
        "[M.objects.aggregate(x=Sum(Cast(KT('data__amount'), IntegerField())))]",
        "M.objects.values_list(F('end') - F('start'), Mod('n', 3))",
    ],
}


@pytest.fixture
def objects(transactional_db: None) -> Iterator[None]:
    with connection.schema_editor() as editor:
        editor.create_model(Table)
    chance = random.Random(1)
    for pk in range(1, 25):
        creation = chains.creation(chance, pk)
        assert outcome(Lenient, creation) == outcome(Table, creation)
    yield
    with connection.schema_editor() as editor:
        editor.delete_model(Table)


@pytest.mark.parametrize("topic", STATEMENTS)
def test_results_are_the_orms(objects: None, settings: Any, topic: str) -> None:
    for zone, statement in itertools.product(["Europe/Berlin", "America/Los_Angeles"], STATEMENTS[topic]):
        settings.TIME_ZONE = zone
        assert outcome(Lenient, f"bag({statement})") == outcome(Table, f"bag({statement})"), statement


def test_a_paginator_loses_no_group(objects: None) -> None:
    def groups(model: Any) -> Any:
        return model.objects.values("s").annotate(x=Count("pk")).order_by("day", "s")

    pages = Paginator(groups(Lenient), 3)
    assert [row for page in pages for row in page] == list(groups(Table))


def test_now_has_one_value_in_a_statement(objects: None, monkeypatch: pytest.MonkeyPatch) -> None:
    start = datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)
    days = itertools.count()
    monkeypatch.setattr("django.utils.timezone.now", lambda: start + datetime.timedelta(days=next(days)))
    rows = Lenient.objects.all()

    assert rows.annotate(x=Now()).filter(x=Now()).values_list(Now() - F("x")).distinct().get() == (
        datetime.timedelta(0),
    )
    assert rows.annotate(x=Now()).filter(x__in=rows.values_list(Now())).count() == 24
    assert rows.aggregate(x=Max(Now()) - Max(Now())) == {"x": datetime.timedelta(0)}
    assert rows.update(at=Now(), day=Cast(Now(), models.DateField())) == 24
    obj = rows.get(pk=1)
    for pk in (1, 25):  # the second save creates an object
        obj.pk = pk
        obj.at = Now()
        obj.day = Cast(Now(), models.DateField())
        obj.save()
    assert rows.filter(day=Cast("at", models.DateField())).count() == 25


def test_a_period_meets_a_date_at_local_midnight(objects: None, settings: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    Lenient.objects.update(at="2024-03-01T23:30Z", day="2024-03-02")
    assert Lenient.objects.filter(day=TruncDay("at")).count() == 24
    assert Lenient.objects.values_list(TruncDay("at") - F("day")).get(pk=1) == (datetime.timedelta(0),)


def test_a_decoder_does_not_change_what_is_stored(objects: None) -> None:
    Lenient.objects.update(data={"due": datetime.date(2024, 3, 5)})
    assert Lenient.objects.get(pk=1).data == {"due": "2024-03-05"}


def test_json_null_as_on_postgresql(objects: None) -> None:
    null = Value(None, models.JSONField())
    Lenient.objects.update(data={"theme": None, "list": [None]})
    first = Lenient.objects.filter(pk=1)
    assert first.values_list(KT("data__theme"), Coalesce("data__missing", null)).get() == (None, None)
    assert first.filter(data__list__contains=null).exists()
    assert not first.filter(data__theme__startswith="n").exists()


def test_casts_apply_precision_and_length_as_on_postgresql(objects: None) -> None:
    Lenient.objects.update(price="0.25", s="abc")
    casts = (
        Cast("price", models.DecimalField(max_digits=3, decimal_places=1)),
        Cast("s", models.CharField(max_length=2)),
    )
    assert Lenient.objects.values_list(*casts).get(pk=1) == (Decimal("0.3"), "ab")


def test_a_lookup_expression_converts_its_value_once(objects: None) -> None:
    found = Lenient.objects.filter(Exact(Cast("tag", TagField()), "ab")).count()
    assert found == Table.objects.filter(tag="ab").count() > 0


@pytest.mark.parametrize(
    ("expressions", "message"),
    [
        ({"x": Trunc("day", "month", models.TimeField())}, "cannot be truncated to time"),
        ({"x": Trunc("at", "year", models.IntegerField())}, "cannot be truncated to int"),
        ({"x": Max("n"), "y": Sum("x")}, "an aggregate of an aggregate"),
    ],
)
def test_refusals(expressions: dict[str, Any], message: str) -> None:
    with pytest.raises(kv.QueryError, match=message):
        Lenient.objects.annotate(**expressions)
