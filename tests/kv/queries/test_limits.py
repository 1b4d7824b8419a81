"""Expressions that are too deep or too large are refused by name, and write nothing."""

import contextlib
import functools
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pytest
from django.db.models import Case, F, IntegerField, Q, Sum, Value, When
from django.db.models import functions as db

from django_keyspace import kv
from tests.kv.samples import Note, Person

pytestmark = pytest.mark.usefixtures("embedded_alias")


def nested(start: Any, wrap: Callable[[Any], Any], depth: int) -> Any:
    return functools.reduce(lambda inner, _: wrap(inner), range(depth), start)


def chain(notes: Any, depth: int, step: Callable[[Any], Any]) -> Any:
    notes = notes.alias(a0=F("rank"))
    for level in range(depth):
        notes = notes.alias(**{f"a{level + 1}": step(F(f"a{level}"))})
    return notes.filter(**{f"a{depth}__gt": 0})


NESTINGS: dict[str, Callable[[int], Any]] = {
    "Q": lambda depth: Note.objects.get(nested(Q(rank=3), lambda q: Q(~q & Q(text="ab")) | Q(rank=3), depth)),
    "sum": lambda depth: Note.objects.update(rank=nested(F("rank"), lambda e: e + 0, depth)),
    "kv.F": lambda depth: Note.objects.update(rank=nested(kv.F("rank"), lambda e: e + 0, depth)),
    "order": lambda depth: list(Note.objects.order_by(nested(F("rank"), db.Abs, depth))),
    "aggregate": lambda depth: Note.objects.aggregate(total=Sum(nested(F("rank"), db.Abs, depth))),
    "Case": lambda depth: list(Note.objects.annotate(a=nested(F("rank"), lambda e: Case(When(rank=3, then=e)), depth))),
    "annotations": lambda depth: chain(Note.objects, depth, lambda e: e + 1).count(),
    "JSON keys": lambda depth: Person.objects.filter(**{"tags" + "__a" * depth: 1}).count(),
    "query sets": lambda depth: nested(
        Note.objects.all(), lambda notes: (notes & Note.objects.filter(text="ab")) | Note.objects.filter(rank=9), depth
    ).count(),
    "subqueries": lambda depth: nested(
        Note.objects.all(), lambda inner: Note.objects.filter(pk__in=inner), depth
    ).count(),
}


@pytest.fixture(autouse=True)
def notes(embedded_alias: None) -> None:
    Note.objects.bulk_create(Note(text="ab", rank=rank) for rank in (3, 4, 5, 6))


@pytest.mark.slow
@pytest.mark.parametrize("name", NESTINGS)
def test_deep_nesting(name: str) -> None:
    for depth in (20, 100, 160, 240, 325):  # around the limits, either outcome is right
        with contextlib.suppress(Note.MultipleObjectsReturned, *[kv.QueryError] * (depth > 20)):
            NESTINGS[name](depth)
    with pytest.raises(kv.QueryError, match="nested too deeply"):
        NESTINGS[name](1_200)


@pytest.mark.slow
def test_expressions_that_double() -> None:
    for run in (
        lambda: Note.objects.update(rank=nested(F("rank"), lambda e: e + e, 60)),
        lambda: Note.objects.update(rank=nested(kv.F("rank"), lambda e: e + e, 60)),
        lambda: chain(Note.objects, 60, lambda e: e + e),
    ):
        with pytest.raises(kv.QueryError, match="more than 1,000,000 parts"):
            run()


@pytest.mark.parametrize(
    "expression",
    [
        db.Repeat("text", 10**10),
        db.LPad("text", 10**10),
        db.RPad("text", 10**10),
        db.Replace(db.Repeat("text", 10**5), Value("a"), db.Repeat("text", 10**5)),
        db.Round("rank", 10**9),
        db.Cast(Value(Decimal("1e999999")), IntegerField()),
        db.Ceil(Value(Decimal("1e999999"))),
        F("rank") ** 10**9,
        F("rank").bitleftshift(10**11),
        kv.F("rank") ** 10**9,
        kv.F("text") * 10**10,
        10**10 * kv.F("text"),
        kv.F("rank") ** 8000 * kv.F("rank") ** 8000,
    ],
    ids=lambda expression: type(expression).__name__,
)
def test_huge_results(expression: Any) -> None:
    for run in (lambda: Note.objects.update(text=expression), lambda: list(Note.objects.order_by(expression))):
        with pytest.raises(kv.QueryError, match="cannot be computed"):
            run()
    assert set(Note.objects.values_list("text", flat=True)) == {"ab"}


def test_a_huge_integer_is_refused_by_its_field() -> None:
    with pytest.raises(kv.InvalidValue, match="not between"):
        Note.objects.update(rank=kv.F("rank") ** 5_000)


def test_joined_text_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.kv.queries.limits.LENGTH_MAX", 4)
    assert Note.objects.update(text=db.Concat("text", "text")) == 4
    with pytest.raises(kv.QueryError, match="cannot be computed"):
        Note.objects.update(text=db.Concat("text", "text"))
    assert set(Note.objects.values_list("text", flat=True)) == {"abab"}


def test_combined_query_sets_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.kv.queries.limits.PARTS_MAX", 30)
    with pytest.raises(kv.QueryError, match="parts"):
        list(nested(Note.objects.filter(rank=3), lambda notes: notes | Note.objects.filter(text="x"), 40))
