"""Custom fields: what they store, the values of the earliest releases, and the check for fields that need a database."""

import ast
import datetime
import enum
import io
import json
import re
import uuid
from decimal import Decimal
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import models as f

from django_keyspace import kv
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.integration.field_checks import field_problem
from django_keyspace.kv.upkeep import key_migration
from tests.kv.changed_classes import define, erase, records, run

pytestmark = pytest.mark.usefixtures("embedded_alias")
Size = enum.Enum("Size", "SMALL LARGE")
DAY = datetime.date(2024, 2, 29)


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


def unmarked(model: Any) -> Any:
    """Make a model store its objects without the marks of this release, and return it."""
    model._storage().codec.rules.plans = []
    return model


def values_of(model: Any) -> list[Any]:
    return [data["x"] for data in records(model)]


def custom(base: Any, prepare: Any = None, load: Any = None, **methods: Any) -> Any:
    if prepare:
        methods["get_prep_value"] = lambda self, value: prepare(value)
    if load:
        methods["from_db_value"] = lambda self, value, expression, connection: load(value)
    return type("Custom", (base,), methods)


@pytest.mark.parametrize("option", ["null", "unique", "primary_key"])
@pytest.mark.parametrize("hook", ["get_prep_value", "get_db_prep_value"])
@pytest.mark.parametrize("text", ["typed", b"typed", ["typed"], {"a": "typed"}], ids=repr)
def test_a_visitors_text_does_not_reach_to_python(option: str, hook: str, text: Any) -> None:
    def to_python(self: Any, value: Any) -> Any:
        assert value != text
        return ast.literal_eval(value[1:]) if isinstance(value, str) and value.startswith("=") else value

    methods = {"to_python": to_python, "get_internal_type": lambda self: "TextField"}
    methods["from_db_value"] = lambda self, value, *_: self.to_python(value)
    model = define(
        x=custom(f.Field, **methods, **{hook: lambda self, value, *_, **__: f"={value!r}"})(**{option: True})
    )
    items, obj = model.objects, model.objects.create(x=text)
    obj.save()
    if option != "primary_key":
        assert items.update(x=text) == items.bulk_update([obj], ["x"]) == items.update(x=kv.F("x")) == 1
    assert items.get(x=text).x == items.get(x__in=[text]).x == items.update_or_create(x=text)[0].x == text
    picky = define(x=custom(f.Field, **methods, **{hook: lambda self, value, *_, **__: value.packed})(**{option: True}))
    for call in (picky.objects.create, picky.objects.filter):
        with pytest.raises(kv.InvalidValue, match="packed"):
            call(x=text)


@pytest.mark.parametrize("option", ["primary_key", "unique"])
def test_values_that_were_stored_before_a_field_normalized_them_can_be_narrowed(option: str) -> None:
    unmarked(define(x=custom(f.TextField, str.strip)(**{option: True}))).objects.create(x="Ada")
    field = custom(f.TextField, str.strip, get_db_prep_value=lambda self, value, *_, **__: value.strip().lower())
    items = define(x=field(**{option: True})).objects
    with pytest.raises(CommandError, match="Not ready"):
        call_command("keyspace_reindex", verbosity=0, stdout=(out := io.StringIO()), stderr=out)
    assert "pass --narrow x" in out.getvalue() and records(items.model)[0]["x"] == "Ada"
    call_command("keyspace_reindex", "--narrow", "x", verbosity=0, stdout=out)
    items.get(x="Ada").save()
    assert items.get().x == "ada"


def test_the_output_field_decides_how_a_result_is_loaded() -> None:
    cents = custom(f.IntegerField, lambda price: int(price * 100), lambda cents: Decimal(cents) / 100)
    items = define(x=cents(), day=f.DateField(default=DAY)).objects
    items.create(x=Decimal("1.5"))
    results = items.values_list(
        f.ExpressionWrapper(f.F("x") * 2, cents()),
        f.ExpressionWrapper(f.F("x"), f.IntegerField()),
        f.ExpressionWrapper(f.F("day"), f.Field()),
    )
    assert results.get() == (Decimal(3), 150, DAY)


def test_a_field_with_a_column_of_another_type() -> None:
    """Libraries for encryption are built like this."""
    backwards = custom(
        f.DateField,
        load=lambda data: datetime.date.fromisoformat(bytes(data)[::-1].decode()),
        get_internal_type=lambda self: "BinaryField",
        get_db_prep_save=lambda self, value, connection: connection.Database.Binary(str(value).encode()[::-1]),
    )
    model = define(x=backwards(db_default=DAY))
    obj = model.objects.create()
    assert model._storage().codec.data_of(obj._state.record)["x"] == b"92-20-4202" and model.objects.get().x == DAY


@pytest.mark.parametrize("hooks", [(), (lambda value: value,) * 2], ids=["inherited", "own"])
def test_a_number_finds_its_key_in_a_column_of_text(hooks: tuple[Any, ...]) -> None:
    items = define(x=custom(f.Field, *hooks, get_internal_type=lambda self: "TextField")(primary_key=True)).objects
    items.create(x=10)
    assert [each.x for value in (10, "10") for each in items.filter(x=value)] == ["10", "10"]


def test_a_field_that_becomes_custom_is_converted() -> None:
    define(x=f.TextField()).objects.create(x="a")
    model = define(x=custom(f.TextField, str, lambda text: text.removeprefix("sealed "), get_db_prep_value=sealed)())
    with pytest.raises(kv.ModelChanged, match="keyspace_reindex"):
        model.objects.get(x="a")
    run()
    assert model.objects.get(x="a").x == "a" and values_of(model) == ["sealed a"]


def test_a_new_custom_field_needs_no_conversion() -> None:
    define(n=f.IntegerField()).objects.create(n=1)
    items = define(n=f.IntegerField(), x=custom(f.TextField, str.lower)(default="A")).objects
    items.get().save()
    assert items.get(x="A").x == "a"


def seconds(value: Any) -> datetime.timedelta:
    return value if isinstance(value, datetime.timedelta) else datetime.timedelta(seconds=value)


def in_utc(value: Any) -> Any:
    return datetime.datetime.fromisoformat(value).replace(tzinfo=datetime.UTC) if isinstance(value, str) else value


def sealed(self: Any, value: str, connection: Any, prepared: bool = False) -> str:
    return f"sealed {value}"


NOON, TOKEN = datetime.datetime(2024, 2, 29, 12), uuid.UUID(int=1)


@pytest.mark.parametrize("option", ["null", "db_index", "primary_key"])
@pytest.mark.parametrize(
    ("field", "value", "stored", "column"),
    [
        (custom(f.DurationField, datetime.timedelta.total_seconds, seconds), seconds(1.5), 1.5, 1.5),
        (custom(f.DurationField, lambda span: span.seconds, seconds), seconds(90), 90, 90),
        (custom(f.JSONField, json.dumps), [1], "[1]", "[1]"),
        (custom(f.TextField, lambda size: size.value, {2: Size.LARGE}.get), Size.LARGE, 2, 2),
        (custom(f.BooleanField, lambda size: size.value, Size), Size.LARGE, 2, 2),
        (
            custom(f.DateTimeField, lambda moment: moment.replace(tzinfo=None), in_utc),
            NOON.replace(tzinfo=datetime.UTC),
            NOON.isoformat(),
            NOON,
        ),
        (custom(f.TextField, str, lambda text: text.removeprefix("sealed "), get_db_prep_value=sealed), "a", "a", "a"),
        (custom(f.TextField, str, lambda text: text.removeprefix("sealed "), get_db_prep_save=sealed), "b", "b", "b"),
        (
            custom(f.IntegerField, int, abs, get_db_prep_save=lambda self, value, connection: -value),
            7,
            7,
            7,
        ),
        (
            custom(
                f.UUIDField,
                get_internal_type=lambda self: "BinaryField",
                get_db_prep_value=lambda self, value, *_, **__: value.bytes,
            ),
            TOKEN,
            str(TOKEN),
            TOKEN,
        ),
    ],
)
@pytest.mark.slow
def test_values_that_release_0_2_0_stored(
    field: Any, value: Any, stored: Any, column: Any, option: str, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That release stored what get_prep_value() returned, used that in keys, and had no field record."""
    settings.TIME_ZONE = "Asia/Tokyo"
    old = unmarked(define(x=field(**{option: True})))
    monkeypatch.setattr(old._meta.plans["x"], "stored", lambda value: stored)
    monkeypatch.setattr(old._meta.plans["x"], "column", lambda stored: column)
    old.objects.create(x=value)
    erase(old, old._storage().codec.fields.key)
    items = define(x=field(**{option: True})).objects
    with pytest.raises(kv.ModelChanged, match="keyspace_reindex"):
        items.get()
    if value == "a" or issubclass(field, f.BooleanField):  # the others would not work in the ORM
        run()
        items.get(x=value).save()
        assert items.get().x == items.get(x=value).x == value
    else:
        with pytest.raises(CommandError, match="Not ready"):
            call_command("keyspace_reindex", verbosity=0, stdout=(output := io.StringIO()), stderr=output)
        assert re.search(r"from_db_value\(\)|get_db_prep_value\(\)", output.getvalue())
        assert values_of(items.model) == [stored]


@pytest.mark.parametrize("base", [f.BinaryField, f.TextField])
def test_a_digest_in_bytes_is_stored_instead_of_the_secret(base: Any) -> None:
    model = define(x=custom(base, get_db_prep_value=lambda self, value, *_, **__: b"\0digest")())
    model.objects.create(x=b"secret" if base is f.BinaryField else "secret")
    assert values_of(model) == [b"\0digest"]


def test_a_custom_decimal_is_rounded_to_its_places() -> None:
    items = define(x=custom(f.DecimalField, load=Decimal)(max_digits=5, decimal_places=2)).objects
    items.create(x=Decimal("1.256"))
    assert items.get(x=Decimal("1.26")).x == Decimal("1.26")


def old_keys(hook: str, convert: Any, *keys: str, load: Any = None) -> Any:
    """Store keys as release 0.2.0 did, and return the model whose hook that release ignored."""
    old = unmarked(define(x=custom(f.TextField, str)(primary_key=True)))
    old.objects.bulk_create(old(x=key) for key in keys)
    erase(old, old._storage().codec.fields.key)
    field = custom(f.TextField, str, load, **{hook: lambda self, value, *_, **__: convert(value)})
    return define(x=field(primary_key=True))


@pytest.mark.parametrize("convert", [str.lower, lambda text: f"#{text.lower()}"], ids=["normalizing", "irreversible"])
def test_old_keys_that_a_hook_would_change_are_not_duplicated(convert: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.kv.committed.PAGE_ROWS", 1)
    model, moves = old_keys("get_db_prep_value", convert, "1", "Ada", "Bo"), [key_migration._move] * 2
    with pytest.raises(kv.ModelChanged, match="keyspace_reindex"):
        model(x="Ada").save()
    with pytest.raises(CommandError, match="Not ready"):
        run()
    with monkeypatch.context() as patch, pytest.raises(IndexError):
        patch.setattr(key_migration, "_move", lambda *arguments: moves.pop()(*arguments))  # noqa: PLW0108
        run("--narrow", "x")
    assert "rounded or cut" in run("--narrow", "x")
    model(x="Ada").save(force=True)
    assert values_of(model) == [convert(key) for key in ("1", "Ada", "Bo")] and "nothing to build" in run()
    assert model.objects.get(x="Ada").x == convert("Ada")


def test_a_digest_is_not_hashed_again() -> None:
    """Release 0.3.0 wrote no field record while older objects lacked a field."""
    model = old_keys("get_db_prep_value", digest := lambda text: f"{hash(text) % 10**8:08}", "old", digest("new"))
    run("--narrow", "x")
    assert model.objects.filter(x__in=["old", "new"]).count() == 2


def saving(base: Any, convert: Any, load: Any) -> Any:
    return custom(base, lambda value: value, load, get_db_prep_save=lambda self, value, connection: convert(value))


def test_a_lookup_accepts_what_saving_does_not() -> None:
    def convert(number: int) -> int | None:
        if number > 9:
            raise RuntimeError("too large")
        return number or None

    items = define(x=saving(f.IntegerField, convert, lambda number: number or 0)(null=True)).objects
    items.create(x=1)
    assert items.get(x__range=(0, 10)).x == items.get(x__in=[0, 1, 10]).x == 1 and not items.filter(x=10)


def test_an_index_of_unconverted_values_stays_right() -> None:
    define(x=custom(f.IntegerField, int)(db_index=True)).objects.create(x=5)
    field = saving(f.IntegerField, lambda number: -number, abs)
    items = define(x=field(db_index=True)).objects
    assert items.get(x=5).x == items.get(x__gt=3).x == 5


def test_an_index_of_numbers_as_text_is_rebuilt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Release 0.2.0 indexed what get_prep_value() returned, and had no field record."""
    old = define(x=custom(f.IntegerField, str)(db_index=True))
    monkeypatch.setattr(old._meta.plans["x"], "column", lambda stored: stored)
    old.objects.bulk_create([old(x=10), old(x=9)])
    erase(old, old._storage().codec.fields.key)
    model = define(x=custom(f.IntegerField, str)(db_index=True))
    for is_rebuilt in (False, True):
        found = model.objects.filter(x__gt=1).order_by("x")
        assert [each.x for each in found] == [9, 10] and ("index x" in found.explain()) == is_rebuilt
        model.objects.get(x=9).save()
        call_command("keyspace_reindex", verbosity=0, stdout=io.StringIO())


@pytest.mark.parametrize(
    ("methods", "problem"),
    [
        ({"get_db_prep_save": lambda self, value, connection: connection.cursor()}, "it runs SQL"),
        ({"from_db_value": lambda self, value, expression, connection: connection.cursor()}, "it runs SQL"),
        (
            {"get_db_prep_save": lambda self, value, connection: {"mysql": value}[connection.vendor]},
            "it supports only certain databases",
        ),
        ({"get_prep_value": lambda self, value: {value}}, "the field makes a set, which has no stored form"),
        ({"get_db_prep_save": lambda self, value, connection: value.name}, None),
        ({"from_db_value": lambda self, value, *_: Size[value]}, None),
        ({}, None),
    ],
)
def test_fields_that_need_a_database(methods: dict[str, Any], problem: str | None) -> None:
    assert field_problem(FieldPlan(custom(f.TextField, **methods)())) == problem
