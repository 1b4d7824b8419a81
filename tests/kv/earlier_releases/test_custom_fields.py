"""Custom fields that were written for earlier releases keep working, and a check names those that need a database."""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import datetime
import enum
import functools
import hashlib
import io
import json
import logging
import pickle
import re
import signal
import uuid
from decimal import Decimal
from typing import Any

import pytest
from django.core.checks import WARNING
from django.core.exceptions import ValidationError
from django.core.management import CommandError, call_command
from django.db import models as f
from django.utils.functional import SimpleLazyObject, cached_property
from django.utils.translation import gettext_lazy

from django_keyspace import kv
from django_keyspace.kv import checks
from django_keyspace.kv.field_checks import field_problem
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.persistence import key_migration
from django_keyspace.operations.ordered_encoding import ordered
from tests.kv.changed_classes import define, erase, records, run

pytestmark = pytest.mark.usefixtures("embedded_alias")
Size = enum.Enum("Size", "SMALL LARGE")
DAY = datetime.date(2024, 2, 29)


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


def custom(base: Any, prepare: Any = None, load: Any = None, **methods: Any) -> Any:
    if prepare:
        methods["get_prep_value"] = lambda self, value: prepare(value)
    if load:
        methods["from_db_value"] = lambda self, value, expression, connection: load(value)
    return type("Custom", (base,), methods)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        (custom(f.TextField, lambda size: size.name, lambda name: Size[name]), Size.LARGE),
        (custom(f.TextField, lambda size: size.value, Size), Size.LARGE),
        (custom(f.TextField, json.dumps, json.loads), [1]),
        (custom(f.TextField, lambda value: str(value).upper(), str), "A"),
        (custom(f.TextField, lambda value: f"<{value}>", lambda text: text[1:-1]), "a"),
        (custom(f.IntegerField, lambda price: int(price * 100), lambda cents: Decimal(cents) / 100), Decimal("1.5")),
        (custom(f.DateField, load=datetime.date.fromisoformat), DAY),
        (custom(f.DurationField, lambda span: span.days, datetime.timedelta), datetime.timedelta(3)),
        (custom(f.BooleanField, {True: "t", False: "f"}.get, {"t": True, "f": False}.get), True),
        (custom(f.JSONField, sorted, set), {"a", "b"}),
        (custom(f.Field, load=lambda price: price + 0, db_type=lambda *_: "numeric(5, 2)"), Decimal("1.5")),
    ],
)
def test_values_and_none_read_back(field: Any, value: Any) -> None:
    items = define(x=field(null=True, unique=not issubclass(field, f.JSONField))).objects
    for each in (value, None, None):
        items.create(x=each)
    assert [each.x for each in items.all()] == [value, None, None]
    assert [items.filter(**lookup).count() for lookup in ({"x": value}, {"x": None}, {"x__isnull": True})] == [1, 2, 2]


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


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: int

    @classmethod
    def parse(cls, value: Any) -> Point:
        try:
            return value if isinstance(value, cls) else cls(*map(int, value.split(",")))
        except ValueError as error:
            raise ValidationError(gettext_lazy("Enter a point.")) from error


@pytest.mark.parametrize("option", ["null", "primary_key"])
@pytest.mark.parametrize(
    ("base", "parse", "prepare", "text", "value"),
    [
        (
            f.TextField,
            lambda value: Size[value] if isinstance(value, str) else value,
            lambda size: size.name,
            "LARGE",
            Size.LARGE,
        ),
        (f.TextField, lambda value: value.split() if isinstance(value, str) else value, " ".join, "ab c", ["ab", "c"]),
        (f.TextField, Point.parse, lambda point: f"{point.x},{point.y}", "1, 2", Point(1, 2)),
        (f.TextField, str.lower, str, "Ada", "ada"),
        (f.IntegerField, Decimal, lambda number: int(number + 0), "2.0", 2),
        (f.UUIDField, lambda value: uuid.UUID(str(value)), lambda value: value.hex, "0" * 32, uuid.UUID(int=0)),
    ],
)
def test_a_field_can_rely_on_to_python_to_parse_text(
    option: str, base: Any, parse: Any, prepare: Any, text: str, value: Any
) -> None:
    field = custom(base, prepare, parse, to_python=lambda self, value: parse(value))
    items = define(x=field(**{option: True})).objects
    items.create(x=text)
    assert items.get(x=text).x == items.get(x=value).x == value


class Unpickling:
    loaded = cached_property(lambda self: pickle.loads(self.data))

    def __init__(self, data: bytes) -> None:
        self.data = data


def imports_late(self: Any, data: bytes) -> Any:
    from pickle import loads

    return loads(data)


UNPICKLERS = {
    "module": lambda self, data: pickle.loads(data),
    "default": lambda self, data, loads=pickle.loads: loads(data),
    "class": lambda self, data, cls=pickle.Unpickler, wrap=io.BytesIO: cls(wrap(data)).load(),
    "partial": lambda self, data, loads=functools.partial(pickle.loads): loads(data),  # noqa: B008
    "lazy": lambda self, data, module=SimpleLazyObject(lambda: pickle): module.loads(data),  # noqa: B008
    "helper": lambda self, data: Unpickling(data).loaded,
    "attribute": lambda self, data: self.serializer.loads(data),
    "comprehension": lambda self, data: [pickle.loads(each) for each in [data]],
    "import": imports_late,
    "eval": lambda self, data: eval("pickle.loads")(data),
}


@pytest.mark.parametrize("name", UNPICKLERS)
def test_a_field_that_cannot_store_text_does_not_unpickle_it(name: str, capsys: Any) -> None:
    field = custom(f.BinaryField, lambda value: value.packed, bytes, to_python=UNPICKLERS[name], serializer=pickle)
    items = define(x=field()).objects
    for call in (items.create, items.filter):
        with pytest.raises(kv.InvalidValue, match="packed"):
            call(x=b"cbuiltins\nprint\n(Vunpickled\ntR.")
    assert not capsys.readouterr().out


@pytest.mark.parametrize("option", ["primary_key", "unique"])
def test_values_that_were_stored_before_a_field_normalized_them_can_be_narrowed(option: str) -> None:
    define(x=custom(f.TextField, str.strip)(**{option: True})).objects.create(x="Ada")
    field = custom(f.TextField, str.strip, get_db_prep_value=lambda self, value, *_, **__: value.strip().lower())
    items = define(x=field(**{option: True})).objects
    with contextlib.suppress(CommandError):  # a key cannot stay as it is
        call_command("keyspace_reindex", verbosity=0, stdout=(out := io.StringIO()), stderr=out)
    assert "Pass --narrow x" in out.getvalue() and records(items.model)[0]["x"] == "Ada"
    call_command("keyspace_reindex", "--narrow", "x", verbosity=0, stdout=out)
    items.get(x="Ada").save()
    assert items.get().x == "ada"


def test_to_python_still_converts_what_is_not_a_visitors_text() -> None:
    size = custom(f.IntegerField, lambda size: size.value, to_python=lambda self, value: Size(value))
    day = custom(f.Field, to_python=lambda self, value: f.DateField().to_python(value))
    items = define(x=size(), y=day()).objects
    items.create(x=2, y="2024-2-29")
    assert items.values_list("x", "y").get(x=2, y="2024-02-29") == (Size.LARGE, DAY)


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


def test_none_is_not_hashed_but_may_be_replaced() -> None:
    hashed = custom(f.TextField, lambda value: hashlib.sha256(str(value).encode()).hexdigest())
    items = define(x=hashed(null=True), y=custom(f.TextField, lambda value: value or "-")(null=True)).objects
    items.create(x=None, y=None)
    assert items.values_list("x", "y").get(x=None, y=None) == (None, "-")


@pytest.mark.skipif(not hasattr(signal, "SIGUSR1"), reason="needs a signal")
def test_a_signal_handler_interrupts_a_hook_that_gets_none() -> None:
    class TimeLimit(Exception):
        pass

    def expire(*args: object) -> None:
        raise TimeLimit

    items = define(x=custom(f.TextField, lambda value: signal.raise_signal(signal.SIGUSR1))(null=True)).objects
    former = signal.signal(signal.SIGUSR1, expire)
    try:
        with pytest.raises(TimeLimit):
            items.create(x=None)
    finally:
        signal.signal(signal.SIGUSR1, former)
    assert not items.exists()


def test_a_value_that_would_not_load_is_refused() -> None:
    items = define(x=custom(f.IntegerField, lambda value: value)()).objects
    with pytest.raises(kv.InvalidValue, match=r"Item\.x cannot store 'many'"):
        items.create(x="many")
    with pytest.raises(kv.InvalidValue, match="not between"):
        items.create(x=str(2**63))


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
    assert model._storage().data_of(obj._state.record)["x"] == b"92-20-4202" and model.objects.get().x == DAY


def test_a_conversion_that_only_suits_a_column_type_is_left_out() -> None:
    packed = custom(f.UUIDField, get_db_prep_value=lambda self, value, connection, prepared=False: value.bytes)
    items, token = define(x=packed(primary_key=True)).objects, uuid.uuid4()
    items.create(x=token)
    assert items.get(x=token).x == token


@pytest.mark.parametrize(
    ("field", "value", "key"),
    [
        (custom(f.UUIDField, str), uuid.UUID(int=1), str(uuid.UUID(int=1))),
        (custom(f.IntegerField, str), 7, "7"),
        (
            custom(f.Field, to_python=lambda self, value: f.DateField().to_python(value), prepare=lambda day: day),
            DAY,
            DAY,
        ),
    ],
)
def test_keys_have_the_type_that_get_prep_value_returns(field: Any, value: Any, key: Any) -> None:
    model = define(x=field(primary_key=True))
    assert model.objects.create(x=value).key_bytes() == ordered(key)
    assert model.objects.get(x=value).x == value


@pytest.mark.parametrize("hooks", [(), (lambda value: value,) * 2], ids=["inherited", "own"])
def test_a_number_finds_its_key_in_a_column_of_text(hooks: tuple[Any, ...]) -> None:
    items = define(x=custom(f.Field, *hooks, get_internal_type=lambda self: "TextField")(primary_key=True)).objects
    items.create(x=10)
    assert [each.x for value in (10, "10") for each in items.filter(x=value)] == ["10", "10"]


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
        (custom(f.IntegerField, load=int, get_internal_type=lambda self: "CharField"), 10, 10, 10),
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
    old = define(x=field(**{option: True}))
    monkeypatch.setattr(old._meta.plans["x"], "stored", lambda value: stored)
    monkeypatch.setattr(old._meta.plans["x"], "column", lambda stored: column)
    old.objects.create(x=value)
    erase(old, old._storage().schema.fields.key)
    items = define(x=field(**{option: True})).objects
    try:
        assert items.get(x=value).x == value
    except kv.ModelChanged as error:
        assert option == "primary_key" and "keyspace_reindex" in str(error)
    call_command("keyspace_reindex", verbosity=0, stdout=io.StringIO())
    items.get(x=value).save()
    assert items.get().x == items.get(x=value).x == value


def unsealed(text: str) -> str:
    return text.removeprefix("sealed ")


@pytest.mark.parametrize(
    "field",
    [
        custom(f.TextField, str, unsealed, get_db_prep_value=sealed),
        custom(f.TextField, to_python=lambda self, text: unsealed(text), get_db_prep_value=sealed),
    ],
    ids=["from_db_value", "to_python"],
)
def test_a_lookup_finds_a_value_from_before_its_hook_ran(field: Any) -> None:
    old = define(x=f.TextField())
    old.objects.create(x="a")
    erase(old, old._storage().schema.fields.key)
    assert define(x=field()).objects.get(x="a").x == "a"


@pytest.mark.parametrize("base", [f.BinaryField, f.TextField])
def test_a_digest_in_bytes_is_stored_instead_of_the_secret(base: Any) -> None:
    model = define(x=custom(base, get_db_prep_value=lambda self, value, *_, **__: b"\0digest")())
    model.objects.create(x=b"secret" if base is f.BinaryField else "secret")
    assert records(model) == [{"id": 1, "x": b"\0digest"}]


def test_a_custom_decimal_is_rounded_to_its_places() -> None:
    items = define(x=custom(f.DecimalField, load=Decimal)(max_digits=5, decimal_places=2)).objects
    items.create(x=Decimal("1.256"))
    assert items.get(x=Decimal("1.26")).x == Decimal("1.26")


@pytest.mark.filterwarnings("ignore:.*naive datetime")
def test_a_field_may_store_times_in_a_zone_of_its_own(settings: Any) -> None:
    settings.TIME_ZONE = "Asia/Tokyo"
    items = define(x=custom(f.DateTimeField, lambda moment: moment.replace(tzinfo=None), in_utc)()).objects
    items.create(x=NOON.replace(tzinfo=datetime.UTC))
    assert items.get().x == NOON.replace(tzinfo=datetime.UTC)


def old_keys(hook: str, convert: Any, *keys: str, load: Any = None) -> Any:
    """Store keys as release 0.2.0 did, and return the model whose hook that release ignored."""
    old = define(x=custom(f.TextField, str)(primary_key=True))
    old.objects.bulk_create(old(x=key) for key in keys)
    erase(old, old._storage().schema.fields.key)
    field = custom(f.TextField, str, load, **{hook: lambda self, value, *_, **__: convert(value)})
    return define(x=field(primary_key=True))


@pytest.mark.parametrize("hook", ["get_db_prep_value", "get_db_prep_save"])
@pytest.mark.parametrize("convert", [str.lower, lambda text: f"#{text.lower()}"], ids=["normalizing", "irreversible"])
def test_old_keys_that_a_hook_would_change_are_not_duplicated(
    hook: str, convert: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_keyspace.kv.persistence.storage.PAGE_ROWS", 1)
    model, moves = old_keys(hook, convert, "1", "Ada", "Bo"), [key_migration._move] * 2
    with pytest.raises(kv.ModelChanged, match="keyspace_reindex"):
        model(x="Ada").save()
    with pytest.raises(CommandError, match="Not ready"):
        run()
    with monkeypatch.context() as patch, pytest.raises(IndexError):
        patch.setattr(key_migration, "_move", lambda *arguments: moves.pop()(*arguments))  # noqa: PLW0108
        run("--narrow", "x")
    assert "rounded or cut" in run("--narrow", "x")
    model(x="Ada").save(force=True)
    assert records(model) == [{"x": convert(key)} for key in ("1", "Ada", "Bo")] and "nothing to build" in run()
    assert model.objects.get(x="Ada" if hook == "get_db_prep_value" else convert("Ada")).x == convert("Ada")


def test_a_digest_is_not_hashed_again() -> None:
    """Release 0.3.0 wrote no field record while older objects lacked a field."""
    model = old_keys("get_db_prep_value", digest := lambda text: f"{hash(text) % 10**8:08}", "old", digest("new"))
    run("--narrow", "x")
    assert model.objects.filter(x__in=["old", "new"]).count() == 2


@pytest.mark.parametrize("convert", [str.lower, lambda text: f"#{text}" if text[0] == "Z" else text])
def test_only_the_command_reads_all_old_keys(convert: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.kv.persistence.storage.PAGE_ROWS", 1)
    monkeypatch.setattr("django_keyspace.kv.persistence.index_repair.SAMPLE_ROWS", 2)
    items = old_keys("get_db_prep_value", convert, "1", "2", "Zoe").objects
    assert items.get(x="1").x == "1"
    run("--narrow", "x")
    assert items.get(x="Zoe").x == convert("Zoe")


def saving(base: Any, convert: Any, load: Any) -> Any:
    return custom(base, lambda value: value, load, get_db_prep_save=lambda self, value, connection: convert(value))


@pytest.mark.parametrize("option", ["null", "db_index", "primary_key"])
def test_lookups_match_the_column_although_saving_converts(option: str) -> None:
    items = define(x=saving(f.IntegerField, lambda number: -number, abs)(**{option: True})).objects
    items.bulk_create(items.model(x=number) for number in (1, 5))
    for lookup in ({"x": 5}, {"x": -5}, {"x__in": [5]}, {"x__in": [-5]}, {"x__lt": -3}):
        assert (items.get(**lookup).x, items.exclude(**lookup).get().x) == (5, 1)
    assert not items.get_or_create(x=5)[1] and items.get_or_create(x=6)[1]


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


def test_old_keys_are_not_converted_at_random() -> None:
    model = old_keys("get_db_prep_save", lambda text: f"{uuid.uuid4()} {text}", "a", load=lambda text: text[-1])
    for use in (model(x="a").save, lambda: run("--narrow", "x")):
        with pytest.raises((kv.ModelChanged, CommandError)):
            use()
    assert records(model) == [{"x": "a"}]


def test_a_lookup_does_not_load_a_visitors_text() -> None:
    loaded: list[str] = []
    field = custom(f.TextField, str, lambda text: loaded.append(text) or text.split()[-1], get_db_prep_save=sealed)
    items = define(x=field()).objects
    items.create(x="typed")
    assert items.get(x="typed").x == "typed" and "typed" not in loaded


def test_an_index_of_numbers_as_text_is_rebuilt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Release 0.2.0 indexed what get_prep_value() returned, and had no field record."""
    old = define(x=custom(f.IntegerField, str)(db_index=True))
    monkeypatch.setattr(old._meta.plans["x"], "column", lambda stored: stored)
    old.objects.bulk_create([old(x=10), old(x=9)])
    erase(old, old._storage().schema.fields.key)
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


@pytest.mark.parametrize(
    ("base", "to_python", "prepare"),
    [
        (f.TextField, str.lower, str),
        (f.Field, str.strip, str),
        (f.IntegerField, lambda value: int(str(value).replace(",", "")), int),
        (f.FloatField, lambda value: round(float(value), 2), float),
        (f.JSONField, sorted, list),
    ],
)
def test_a_check_names_a_field_that_relies_on_to_python(base: Any, to_python: Any, prepare: Any) -> None:
    tidy = {"to_python": lambda self, value: to_python(value)}
    model = define(x=custom(base, prepare, **tidy)(), y=custom(base, lambda value: prepare(to_python(value)), **tidy)())
    (message,) = checks.check_to_python()
    assert (message.id, message.obj) == ("keyspace.I131", model._meta.get_field("x"))
    assert "get_prep_value() with: value = self.to_python(value)" in message.hint and message.level < WARNING


@pytest.mark.parametrize("hook", ["get_db_prep_value", "get_db_prep_save"])
@pytest.mark.parametrize("bypasses", [False, True], ids=["through get_prep_value", "past get_prep_value"])
def test_lookups_find_what_is_saved_after_the_remedy(hook: str, bypasses: bool) -> None:
    def adapt(self: Any, value: str, connection: Any, prepared: bool = False) -> str:
        return value if prepared else value.encode().hex().upper() if bypasses else self.get_prep_value(value)

    def to_python(self: Any, value: str) -> str:
        logging.getLogger(__name__).debug("Cleaning %s", value)
        return value.lower()

    relying = custom(
        f.TextField,
        lambda value: value.encode().hex().upper(),
        to_python=to_python,
        from_db_value=lambda self, value, *_: bytes.fromhex(value).decode(),
        **{hook: adapt},
    )
    define(x=relying())
    (message,) = checks.check_to_python()
    named = re.findall(r"(get_\w+)\(\)", message.hint)
    assert len(named) == 1 + bypasses

    def begun_with_to_python(name: str) -> Any:
        return lambda self, value, *args, **kwargs: getattr(relying, name)(self, self.to_python(value), *args, **kwargs)

    model = define(x=type("Remedied", (relying,), {name: begun_with_to_python(name) for name in named})())
    model.objects.create(x="Zoe")
    assert model.objects.get(x="Zoe").x == model.objects.get(x="ZOE").x == "zoe"
    assert checks.check_to_python() == []


def test_lookups_find_earlier_objects_once_they_are_saved_again() -> None:
    def to_python(self: Any, value: list[str]) -> list[str]:
        logging.getLogger(__name__).debug("Sorting %s", value)  # with such a call, saves skip to_python()
        return sorted(value)

    define(x=custom(f.JSONField, list, to_python=to_python)()).objects.create(x=["b", "a"])
    (message,) = checks.check_to_python()
    assert "save existing objects again" in message.hint

    items = define(x=custom(f.JSONField, sorted, to_python=to_python)()).objects
    assert not items.filter(x=["b", "a"]).exists()
    items.get().save()
    assert items.get(x=["b", "a"]).x == ["a", "b"]


def test_the_check_accepts_a_to_python_that_parses_or_decodes() -> None:
    define(
        stock=f.DecimalField(max_digits=9, decimal_places=2),
        inherited=custom(f.TextField, to_python=lambda self, value: value.lower())(),
        parsed=custom(f.TextField, ",".join, to_python=lambda self, value: value.split(","))(),
        decoded=custom(f.TextField, lambda value: value[::-1], to_python=lambda self, value: value[::-1])(),
        member=custom(f.IntegerField, lambda value: value.value, to_python=lambda self, value: Size(value))(),
    )
    assert checks.check_to_python() == []
