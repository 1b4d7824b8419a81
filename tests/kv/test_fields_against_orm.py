"""Generated field subclasses store, find and load the same values on a key-value model and on SQLite."""

import datetime
import itertools
import random
import uuid
from collections.abc import Callable, Collection
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
from django.db import connection, models
from django.db.models import F, Max, Value
from django.db.models.functions import Coalesce
from django.test.utils import isolate_apps

from django_keyspace import kv
from tests.kv.drift import drift

HOOKS = ("to_python", "get_prep_value", "get_db_prep_value", "get_db_prep_save", "from_db_value")
COMBINATIONS = [hooks for size in range(1, 6) for hooks in itertools.combinations(HOOKS, size)]
DAY, NOON = datetime.timedelta(days=1), datetime.datetime(2024, 2, 28, 12, tzinfo=datetime.UTC)


class Base(NamedTuple):
    """A field class, three values, and a change that shows how often a hook has run.

    Attributes:
        has_typed_results: whether SQLite gives the results of functions the column's type and precision.
    """

    cls: Any
    values: list[Any]
    shift: Callable[[Any], Any]
    options: dict[str, Any] = {}
    has_typed_results: bool = True


def column(sql_type: str) -> Any:
    return type("Column", (models.Field,), {"db_type": lambda self, connection: sql_type})


BASES = {
    "boolean": Base(models.BooleanField, [True, False, True], lambda value: not value),
    "integer": Base(models.IntegerField, [10, 9, -2], lambda value: value * 2),
    "float": Base(models.FloatField, [10.5, 9.0, -2.25], lambda value: value * 2),
    "decimal": Base(
        models.DecimalField,
        [Decimal("10.50"), Decimal(9), Decimal("-2.25")],
        lambda value: value * 2,
        {"max_digits": 9, "decimal_places": 2},
        False,
    ),
    "char": Base(models.CharField, ["b", "a", "10"], lambda value: value + "!", {"max_length": 20}),
    "text": Base(models.TextField, ["b", "", "é"], lambda value: value + "!"),
    "address": Base(models.GenericIPAddressField, ["::2", "::1", "::a"], lambda value: "::1" + value[2:][:3]),
    "date": Base(models.DateField, [NOON.date() + days * DAY for days in (1, 0, 400)], lambda value: value + DAY),
    "datetime": Base(models.DateTimeField, [NOON + days * DAY for days in (1, 0, 400)], lambda value: value + DAY),
    "time": Base(
        models.TimeField, [datetime.time(hour) for hour in (9, 1, 5)], lambda value: value.replace(hour=value.hour + 1)
    ),
    "duration": Base(models.DurationField, [DAY, -DAY, DAY / 7], lambda value: value * 2),
    "uuid": Base(models.UUIDField, [uuid.UUID(int=n) for n in (50, 1, 99)], lambda value: uuid.UUID(int=value.int + 1)),
    "binary": Base(models.BinaryField, [b"b", b"\xff", b""], lambda value: bytes(value) + b"!"),
    "json": Base(models.JSONField, [{"a": 1}, [1, "b"], "12"], lambda value: [value]),
    "column of dates": Base(
        column("date"), [NOON.date() + n * DAY for n in (1, 0, 400)], lambda value: value + DAY, {}, False
    ),
    "column of text": Base(column("varchar(9)"), ["b", "a", "10"], lambda value: value + "!"),
}


@dataclass
class Box:
    """A Python value that is not of the column's type."""

    content: Any


def subclass(base: Base, hooks: Collection[str], is_boxed: bool) -> Any:
    def shift(value: Any) -> Any:
        return None if value is None else base.shift(value.content if isinstance(value, Box) else value)

    class Hooks:
        def to_python(self, value: Any) -> Any:
            return value if isinstance(value, Box) else base.cls.to_python(self, value)

        def get_prep_value(self, value: Any) -> Any:
            return base.cls.get_prep_value(self, shift(value))

        def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
            value = shift(value if prepared else self.get_prep_value(value))
            return base.cls.get_db_prep_value(self, value, connection, True)

        def get_db_prep_save(self, value: Any, connection: Any) -> Any:
            if hasattr(value, "as_sql"):
                return value
            return base.cls.get_db_prep_save(self, shift(value), connection)

        def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
            assert expression.output_field is not None and connection.vendor
            if base.cls is models.JSONField:
                value = base.cls.from_db_value(self, value, expression, connection)
            return Box(value) if is_boxed and value is not None else shift(value)

    return type("Custom", (base.cls,), {name: vars(Hooks)[name] for name in hooks})


def preparing(field: Any) -> Any:
    """Django's UUIDField and DurationField call get_prep_value() in lookups, but not when they save."""
    if field.get_db_prep_value not in (models.UUIDField.get_db_prep_value, models.DurationField.get_db_prep_value):
        return field

    class Preparing(field):
        def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
            return super().get_db_prep_value(value if prepared else self.get_prep_value(value), connection, True)

    return Preparing


def observe(model: Any, base: Base, is_boxed: bool) -> list[str]:
    first, second, third = map(Box, base.values) if is_boxed else base.values
    objects, seen = model.objects, []
    objects.create(x=first)
    objects.bulk_create([model(x=second), model(x=None), model(x=third)])
    seen.append([each.x for each in objects.order_by("pk")])
    objects.get(pk=1).save()
    objects.filter(pk=2).update(x=third)
    objects.update(y=F("x"))
    objects.filter(pk=4).update(y=Value(second, model._meta.get_field("y")))
    seen.append(list(objects.order_by("pk").values_list("x", "y")))
    keys = objects.order_by("pk").values_list("pk", flat=True)
    seen += [list(keys.filter(x__isnull=True))]
    if base.cls is not models.BooleanField:  # the ORM writes "WHERE x", without hooks
        seen += [list(keys.filter(x=third))]
    if base.cls is not models.JSONField:
        seen += [
            list(keys.filter(x__in=[first, third])),
            list(keys.filter(x__gt=second)),
            list(keys.order_by("x", "pk")),
        ]
    if base.cls is not models.JSONField and base.has_typed_results:
        seen += [objects.aggregate(Max("x")), list(keys.values_list(Coalesce("x", "y"), flat=True))]
    return list(map(repr, seen))


def define(base: Any, field: Any, options: dict[str, Any], is_indexed: bool) -> Any:
    fields = {"x": field(null=True, db_index=is_indexed, **options), "y": field(null=True, **options)}
    meta = type("Meta", (), {"app_label": "subclasses"})
    return type(base)("Item", (base,), {"__module__": __name__, "Meta": meta, **fields})


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("name", BASES)
def test_every_combination_of_hooks(transactional_db: None, embedded_alias: None, only_models: Any, name: str) -> None:
    only_models("subclasses")
    base, chance = BASES[name], random.Random(name)
    for hooks in COMBINATIONS:
        is_boxed = {"get_prep_value", "from_db_value"} <= set(hooks) and chance.random() < 0.6
        field, is_indexed = subclass(base, hooks, is_boxed), name != "json" and chance.random() < 0.5
        if is_boxed:  # the ORM itself cannot save a box without get_prep_value()
            field = preparing(field)
        with isolate_apps(), connection.schema_editor() as editor:
            editor.create_model(table := define(models.Model, field, base.options, is_indexed))
        try:
            theirs = observe(table, base, is_boxed)
        finally:
            with connection.schema_editor() as editor:
                editor.delete_model(table)
        ours = define(kv.Model, field, base.options, is_indexed)
        storage = ours._storage()
        storage._send_operation("clear", storage.database, True)
        assert observe(ours, base, is_boxed) == theirs, (hooks, is_boxed)
        assert drift(storage.alias_state.engine, ours) == []
