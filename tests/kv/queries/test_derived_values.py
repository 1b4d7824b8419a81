"""Values that are derived from a custom field, such as sums and JSON keys, need not be valid values of it.

``tests/kv/test_chains.py`` compares generated queries on such fields with the ORM's.
"""

import dataclasses
import datetime
from typing import Any

import pytest
from django.core.exceptions import ValidationError
from django.db import models as f
from django.db.models import Max, Q, Sum, Value
from django.db.models.functions import Coalesce, Concat, TruncMonth, Upper

from django_keyspace import kv
from tests.kv.chain_models import LoginField, Options, OptionsField, StarsField
from tests.kv.conftest import Define
from tests.kv.test_custom_fields import custom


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


def holding(define: Define, field: Any, *values: Any) -> Any:
    """Return objects with these values in the field ``x``, all in one group."""
    model = define(x=field, town=f.TextField(default="Rome"))
    model.objects.bulk_create(model(x=value) for value in values)
    return model.objects.all()


def totals(objects: Any, aggregate: Any) -> Any:
    return objects.values("town").annotate(y=aggregate).values_list("y", flat=True)


@pytest.mark.parametrize("field", [StarsField, CheckedStarsField])
def test_a_sum_may_exceed_the_range_of_its_field(define: Define, field: Any) -> None:
    objects = holding(define, field(), 5, 4)
    assert totals(objects, Sum("x")).get(y=9) == totals(objects, Sum("x")).get(y__in=["9"]) == 9
    assert not totals(objects, Max("x")).filter(y__gte=6)
    assert objects.aggregate(y=Sum("x", filter=Q(town="Oslo"), default=0)) == {"y": 0}


def test_computed_text_is_not_normalized(define: Define) -> None:
    objects = holding(define, LoginField(), "Ada")
    label = Concat("x", Value(" in "), "town")
    assert objects.values_list(label, Upper("x")).get() == ("ada in Rome", "ADA")


def test_parts_of_a_document_are_not_parsed_as_whole_ones(define: Define) -> None:
    objects = holding(define, OptionsField(), Options(True, 3), Options(False, 0))
    for lookup in (
        {"x__is_public": True},
        {"x__photos__gt": 2},
        {"x__photos__in": [3]},
        {"x__contains": {"photos": 3}},
    ):
        assert objects.get(**lookup, x__has_key="photos").pk == 1
    assert objects.values_list("x__photos", flat=True).get(pk=1) == 3


@pytest.mark.parametrize(
    "choice", [Coalesce("x__own", "x__usual"), f.Case(f.When(town="Oslo", then="x__own"), default="x__usual")]
)
def test_a_choice_among_keys_is_loaded(define: Define, choice: Any) -> None:
    class TaggingField(f.JSONField):
        def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
            return "loaded", super().from_db_value(value, expression, connection)

    objects = holding(define, TaggingField(), {"usual": [3]})
    assert objects.values_list(choice, flat=True).get() == ("loaded", [3])


def test_a_part_of_a_document_gets_no_defaults(define: Define) -> None:
    class LenientOptionsField(OptionsField):
        def to_python(self, value: Any) -> Any:
            return super().to_python({"is_public": False} | value if isinstance(value, dict) else value)

    assert holding(define, LenientOptionsField(), Options(True, 2)).filter(x__contains={"photos": 2}).exists()


def test_a_period_is_not_normalized(define: Define) -> None:
    opening = datetime.date(2024, 1, 15)
    field = custom(f.DateField, datetime.date.isoformat, to_python=lambda self, day: max(day, opening))
    months = holding(define, field(), opening).annotate(y=TruncMonth("x"))
    assert months.get(y=datetime.date(2024, 1, 1)).y == datetime.date(2024, 1, 1)


def test_joined_text_is_not_loaded(define: Define) -> None:
    objects = holding(define, WordsField(), ["ab", "c"])
    assert objects.values_list(Concat("x", Value(" in "), "town"), flat=True).get() == "ab c in Rome"


# ------------------------------------------------------------------------------------------- what stays as in 0.12.0


def test_the_greatest_value_is_loaded_as_its_object_is(define: Define) -> None:
    objects = holding(define, StarsField(), 5)
    objects.update(x=f.F("x") + 4)
    assert objects.aggregate(y=Max("x")) == {"y": objects.get().x}


def test_an_operand_that_nothing_converts_is_still_refused(define: Define) -> None:
    with pytest.raises(kv.InvalidValue, match=r"Thing\.x cannot be compared with 'many'"):
        totals(holding(define, MoneyField()), Sum("x")).filter(y="many")
