"""Without ``orm_hooks``, derived values skip a field's ``to_python``, except where the field depends on it.

``tests/kv/test_chains.py`` compares generated queries on such fields with the ORM's.
"""

from __future__ import annotations

import dataclasses
import datetime
import json
from decimal import Decimal
from typing import Any

import pytest
from django.core.exceptions import ValidationError
from django.db import models as f
from django.db.models import Max, Q, Sum, Value
from django.db.models.functions import Coalesce, Concat, TruncMonth, Upper

from django_keyspace import kv
from tests.kv.chain_models import LoginField, Options, OptionsField, StarsField
from tests.kv.conftest import Define
from tests.kv.earlier_releases.test_custom_fields import custom


@dataclasses.dataclass(frozen=True)
class Money:
    cents: int


class MoneyField(f.IntegerField):
    """Loads by ``to_python``, and relies on it before ``get_prep_value``."""

    def to_python(self, value: Any) -> Money:
        return value if isinstance(value, Money) else Money(int(value))

    def get_prep_value(self, value: Money) -> int:
        return value.cents


class WordsField(f.TextField):
    def to_python(self, value: Any) -> list[str]:
        return value.split() if isinstance(value, str) else value

    def get_prep_value(self, value: list[str]) -> str:
        return " ".join(value)


class CheckedStarsField(f.IntegerField):
    def to_python(self, value: Any) -> int:
        if not 1 <= int(value) <= 5:
            raise ValidationError("Give one to five stars.")
        return int(value)


def holding(define: Define, field: Any, *values: Any, orm_hooks: bool = False) -> Any:
    """Return objects with these values in the field ``x``, all in one group."""
    model = define(meta={"orm_hooks": orm_hooks}, x=field, town=f.TextField(default="Rome"))
    model.objects.bulk_create(model(x=value) for value in values)
    return model.objects.all()


def totals(objects: Any, aggregate: Any) -> Any:
    return objects.values("town").annotate(y=aggregate).values_list("y", flat=True)


@pytest.mark.parametrize("orm_hooks", [False, True])
@pytest.mark.parametrize("field", [StarsField, CheckedStarsField])
def test_a_sum_may_exceed_the_range_of_its_field(define: Define, field: Any, orm_hooks: bool) -> None:
    objects = holding(define, field(), 5, 4, orm_hooks=orm_hooks)
    assert totals(objects, Sum("x")).get(y=9) == totals(objects, Sum("x")).get(y__in=["9"]) == 9
    assert not totals(objects, Max("x")).filter(y__gte=6)
    assert objects.aggregate(y=Sum("x", filter=Q(town="Oslo"), default=0)) == {"y": 0}


@pytest.mark.parametrize("orm_hooks", [False, True])
def test_computed_text_is_not_normalized(define: Define, orm_hooks: bool) -> None:
    objects = holding(define, LoginField(), "Ada", orm_hooks=orm_hooks)
    label = Concat("x", Value(" in "), "town")
    assert objects.values_list(label, Upper("x")).get() == ("ada in Rome", "ADA")


@pytest.mark.parametrize("orm_hooks", [False, True])
def test_parts_of_a_document_are_not_parsed_as_whole_ones(define: Define, orm_hooks: bool) -> None:
    objects = holding(define, OptionsField(), Options(True, 3), Options(False, 0), orm_hooks=orm_hooks)
    for lookup in (
        {"x__is_public": True},
        {"x__photos__gt": 2},
        {"x__photos__in": [3]},
        {"x__contains": {"photos": 3}},
    ):
        assert objects.get(**lookup, x__has_key="photos").pk == 1
    assert objects.values_list("x__photos", flat=True).get(pk=1) == 3


@pytest.mark.parametrize("orm_hooks", [False, True])
@pytest.mark.parametrize(
    "choice", [Coalesce("x__own", "x__usual"), f.Case(f.When(town="Oslo", then="x__own"), default="x__usual")]
)
def test_a_choice_among_keys_is_loaded_only_with_orm_hooks(define: Define, choice: Any, orm_hooks: bool) -> None:
    class TaggingField(f.JSONField):
        def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
            return "loaded", super().from_db_value(value, expression, connection)

    objects = holding(define, TaggingField(), {"usual": [3]}, orm_hooks=orm_hooks)
    assert objects.values_list(choice, flat=True).get() == (("loaded", [3]) if orm_hooks else [3])


def test_a_part_of_a_document_gets_no_defaults(define: Define) -> None:
    class LenientOptionsField(OptionsField):
        def to_python(self, value: Any) -> Any:
            return super().to_python({"is_public": False} | value if isinstance(value, dict) else value)

    assert holding(define, LenientOptionsField(), Options(True, 2)).filter(x__contains={"photos": 2}).exists()


def test_a_key_is_compared_as_given_if_get_prep_value_takes_only_documents(define: Define) -> None:
    field = custom(f.JSONField, sorted, to_python=lambda self, value: value if isinstance(value, list) else [value])
    assert holding(define, field(), [1, 2]).filter(x__0=1).exists()


def test_a_period_is_not_normalized(define: Define) -> None:
    opening = datetime.date(2024, 1, 15)
    field = custom(f.DateField, datetime.date.isoformat, to_python=lambda self, day: max(day, opening))
    months = holding(define, field(), opening).annotate(y=TruncMonth("x"))
    assert months.get(y=datetime.date(2024, 1, 1)).y == datetime.date(2024, 1, 1)


def test_joined_text_is_not_loaded(define: Define) -> None:
    objects = holding(define, WordsField(), ["ab", "c"])
    assert objects.values_list(Concat("x", Value(" in "), "town"), flat=True).get() == "ab c in Rome"


# ------------------------------------------------------------------------------------------- what stays as in 0.12.0


def test_the_field_itself_is_still_compared_through_to_python(define: Define) -> None:
    assert holding(define, StarsField(), 9).annotate(y=f.F("x")).get(x=8, y=7).x == 5


def test_to_python_still_loads_totals(define: Define) -> None:
    objects = holding(define, MoneyField(), Money(5), Money(4))
    results = objects.aggregate(total=Sum("x"), most=Max("x"), none=Sum("x", filter=Q(town="Oslo"), default=0))
    assert results == {"total": Money(9), "most": Money(5), "none": Money(0)}
    doubled = f.ExpressionWrapper(f.F("x") * 2, MoneyField())
    assert objects.values_list(doubled, Coalesce("x", 0)).get(pk=1) == (Money(10), Money(5))


def test_to_python_still_decodes_text(define: Define) -> None:
    field = custom(f.TextField, lambda text: f"#{text}", to_python=lambda self, text: text.removeprefix("#"))
    assert holding(define, field(), "ada").values_list(Coalesce("x", "x"), flat=True).get() == "ada"


@pytest.mark.parametrize("hook", ["get_db_prep_value", "get_db_prep_save"])
def test_to_python_still_decodes_what_a_database_hook_has_encoded(define: Define, hook: str) -> None:
    encodes = {hook: lambda self, text, connection, prepared=False: f"#{text}"}
    field = custom(f.TextField, to_python=lambda self, text: text.removeprefix("#"), **encodes)
    assert holding(define, field(), "ada").values_list(Coalesce("x", "x"), flat=True).get() == "ada"


def test_normalized_text_is_still_found_where_an_expression_only_picks_it(define: Define) -> None:
    field = custom(f.TextField, str, to_python=lambda self, text: text.lower())
    objects = holding(define, field(), "Ada")
    for picked in (Coalesce("x", "town"), Coalesce("x", "town", output_field=field()), Max("x")):
        assert totals(objects, picked).get(y="Ada") == totals(objects, picked).get(y__in=["ADA"]) == "ada"
    assert totals(objects, Max("x", filter=Q(town="Oslo"), default="Nobody")).filter(y="Nobody").exists()
    assert not objects.annotate(y=f.functions.Lower("x")).filter(y="Ada")


def test_the_greatest_value_is_loaded_as_its_object_is(define: Define) -> None:
    objects = holding(define, StarsField(), 5)
    objects.update(x=f.F("x") + 4)
    assert objects.aggregate(y=Max("x")) == {"y": objects.get().x}


@pytest.mark.parametrize(
    ("field", "value", "operands"),
    [
        (MoneyField, Money(9), [Money(9), 9, "9"]),
        (WordsField, ["ab", "c"], [["ab", "c"], "ab c"]),
        (
            custom(f.IntegerField, lambda price: int(price * 100), int, to_python=lambda self, value: Decimal(value)),
            Decimal(9),
            [Decimal(9), 9, "9", "9.00"],
        ),
    ],
    ids=["money", "words", "cents"],
)
def test_to_python_still_parses_for_get_prep_value(define: Define, field: Any, value: Any, operands: list[Any]) -> None:
    greatest = totals(holding(define, field(), value), Max("x"))
    for operand in operands:
        assert greatest.filter(y=operand).count() == greatest.filter(y__range=(operand, operand)).count() == 1


def test_to_python_still_normalizes_a_part_of_a_document(define: Define) -> None:
    field = custom(f.JSONField, to_python=lambda self, tags: json.loads(json.dumps(tags).lower()))
    assert holding(define, field(), ["Tea", "Jam"]).filter(x__contains=["TEA"]).exists()


def test_an_operand_that_nothing_converts_is_still_refused(define: Define) -> None:
    with pytest.raises(kv.InvalidValue, match=r"Thing\.x cannot be compared with 'many'"):
        totals(holding(define, MoneyField()), Sum("x")).filter(y="many")
