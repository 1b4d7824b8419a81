"""A site's fields and constructors run as in the ORM. ``test_fields_against_orm.py`` compares generated fields with the ORM."""

import datetime
import pickle
import uuid
from typing import Any

import pytest
from django.db import models as f

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kv.fields import FieldPlan
from tests.kv.conftest import Define


class Lower(f.TextField):
    def to_python(self, value: str) -> str:
        return value.lower()

    def get_prep_value(self, value: str) -> str:
        return value


@pytest.mark.parametrize("is_key", [False, True])
def test_to_python_neither_saves_nor_loads(define: Define, is_key: bool) -> None:
    model = define(x=Lower(primary_key=is_key))
    model.objects.create(x="ADA")
    found = model.objects.annotate(y=f.Value("BOB", Lower())).get(x="ADA")
    assert (found.x, found.y) == ("ADA", "BOB") and not model.objects.filter(x="ada")
    assert pickle.loads(pickle.dumps(FieldPlan(Lower()))).stored("ADA") == "ADA"


@pytest.mark.parametrize(("base", "value"), [(f.DurationField, datetime.timedelta(1)), (f.UUIDField, uuid.UUID(int=1))])
def test_a_value_of_another_type_is_refused(define: Define, base: type, value: object) -> None:
    model = define(x=type("Shown", (base,), {"from_db_value": lambda self, value, *_: repr(value)})())
    model.objects.create(x=value)
    with pytest.raises(kv.InvalidValue):
        model.objects.create(x="nonsense")
    assert model.objects.get(x=value).x == repr(value)


def test_loading_calls_the_constructor_once_by_position(define: Define) -> None:
    calls = []

    def construct(self: Any, *args: Any, **kwargs: Any) -> None:
        calls.append((args, kwargs))
        kv.Model.__init__(self, *args, **kwargs)
        self.x = kwargs.get("x", 0)

    model = define(x=f.IntegerField(), __init__=construct)
    model.objects.create(x=5)
    assert model.objects.get().x == 0 and calls == [((), {"x": 5}), ((1, 5), {})]


def test_a_constructor_that_cannot_load_is_refused(define: Define) -> None:
    def construct(self: Any, **values: Any) -> None:
        kv.Model.__init__(self, **values)

    with pytest.raises(ConfigurationError, match=r"Thing.__init__\(\) cannot take .* \*args"):
        define(__init__=construct).objects.create()
    things = define(meta={"plain_loading": True}, __init__=construct).objects
    assert things.create() == things.get()
