"""Expressions with decimals give the result of exact fractions, rounded once."""

import itertools
import math
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest
from django.db import models
from django.db.models import Avg, F, Sum
from django.db.models import functions as db

from django_keyspace import kv
from tests.kv.conftest import Define

ROWS = list(itertools.product(map(Decimal, ["0.01", "-0.01", "0.05", "10.15", "333.35", "1.50"]), [3, 6, 14], [3, 7]))
PRORATED = F("price") / F("days") * F("used")


def money() -> Any:
    return models.DecimalField(max_digits=20, decimal_places=2, null=True)


def cents(exact: Fraction) -> Decimal:
    rounded = math.floor(abs(exact) * 100 + Fraction(1, 2))
    return Decimal(rounded if exact > 0 else -rounded) / 100


@pytest.fixture
def items(define: Define) -> Any:
    model = define(price=money(), days=models.IntegerField(), used=models.IntegerField(), result=money())
    model.objects.bulk_create(model(price=price, days=days, used=used) for price, days, used in ROWS)
    return model.objects.order_by("pk")


@pytest.mark.parametrize(
    ("expression", "compute"),
    [
        (PRORATED, lambda price, days, used: price / days * used),
        (db.Round(PRORATED, 2), lambda price, days, used: price / days * used),
        (db.Cast(PRORATED, money()), lambda price, days, used: price / days * used),
        (kv.F("price") / kv.F("days") * kv.F("used"), lambda price, days, used: price / days * used),
        (db.Abs(db.Coalesce(F("price") / 3, "price")) * Decimal("1.5"), lambda price, *_: abs(price) / 2),
        (F("price") / 3 + F("price") / 6, lambda price, *_: price / 2),
        (F("price") / (F("price") / 3) * F("price") / 6, lambda price, *_: price / 2),
        (db.Floor(F("price") / 7 * 700), lambda price, *_: price * 100),
        (F("price") * Decimal("1.5"), lambda price, *_: price * 3 / 2),
        (kv.F("price") * Decimal("1.5"), lambda price, *_: price * 3 / 2),
        (F("price") * db.Power(Decimal("1.1"), "used"), lambda price, _, used: price * Fraction("1.1") ** used),
        (F("price") ** 5, lambda price, *_: price**5),
        (F("price") * db.Power(Decimal(3), -1) * Decimal("1.5"), lambda price, *_: price / 2),
    ],
)
def test_a_stored_result(items: Any, expression: Any, compute: Callable[..., Fraction]) -> None:
    items.update(result=expression)
    expected = [cents(compute(Fraction(price), days, used)) for price, days, used in ROWS]
    assert list(items.values_list("result", flat=True)) == expected


def test_annotations_conditions_and_aggregates(items: Any) -> None:
    daily = items.annotate(daily=F("price") / F("days"))
    assert {type(item.daily) for item in daily} == {Decimal}
    assert daily.filter(price=F("daily") * F("days")).count() == len(ROWS)
    total = sum(Fraction(price) / days for price, days, _ in ROWS)
    results = daily.aggregate(total=Sum("daily") * 21, mean=Avg("daily") * 21 * len(ROWS), shown=Avg("price"))
    assert results["total"] == results["mean"] == total * 21 and type(results["shown"]) is Decimal


def test_a_plain_value_still_rounds_half_to_even(items: Any) -> None:
    items.update(result=Decimal("0.125"))
    assert items.first().result == Decimal("0.12")
