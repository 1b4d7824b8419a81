"""Generated programs give the same results, errors and stored objects on a key-value model and on SQLite."""

import contextlib
import copy
import datetime
import random
import re
from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import caches
from django.core.exceptions import MultipleObjectsReturned, ObjectDoesNotExist, ValidationError
from django.db import DatabaseError, IntegrityError, connection, models, transaction
from django.db.models import functions, lookups
from django.db.models.fields.json import KT

from django_keyspace import kv
from django_keyspace._utils.real_dates import real_class
from django_keyspace.kv import registry
from tests.kv.drift import drift
from tests.kv.other_client import between_calls
from tests.kv.programs import generate
from tests.kv.scan_limits import READERS, shrink_pages, use_reader
from tests.kv.seeds import SEEDS
from tests.support.waiting import await_condition

ZONES = ["America/Chicago", "Asia/Kolkata", "UTC", "Europe/Berlin", "Pacific/Honolulu"]
ERRORS = (
    IntegrityError,
    DatabaseError,
    ObjectDoesNotExist,
    MultipleObjectsReturned,
    IndexError,
    ValueError,
    ValidationError,
)


class LowerField(models.CharField):
    def get_prep_value(self, value: Any) -> Any:
        return value and value.lower()


class SelectsFirst(models.QuerySet):
    """SQLite may run a subquery in the middle of an update, where it sees changed rows. Standard SQL does not."""

    def update(self, **changes: Any) -> int:
        self._result_cache = None
        return models.QuerySet(self.model).filter(pk__in=list(self.values_list("pk", flat=True))).update(**changes)


def define(name: str, base: Any, **more: Any) -> Any:
    meta = {"app_label": "against", "indexes": [models.Index(fields=["s", "m"], name="s_m")]}
    fields = {
        "n": models.IntegerField(db_index=True),
        "m": models.IntegerField(null=True, db_index=True),
        "s": models.CharField(max_length=9),
        "t": models.CharField(max_length=9, null=True),
        "code": models.CharField(max_length=9, null=True, unique=True),
        "price": models.DecimalField(max_digits=9, decimal_places=2, db_index=True),
        "on": models.BooleanField(db_index=True),
        "day": models.DateField(db_index=True),
        "at": models.DateTimeField(null=True, db_index=True),
        "data": models.JSONField(),
        "mail": LowerField(max_length=9, db_index=True),
        "state": models.TextField(db_default="new"),
    }
    return type(base)(name, (base,), {"__module__": __name__, "Meta": type("Meta", (), meta), **fields, **more})


Table, Ours = define("Table", models.Model, objects=SelectsFirst.as_manager()), define("Ours", kv.Model)
NAMES = vars(lookups) | vars(models) | vars(functions) | vars(datetime)
NAMES |= {"Decimal": Decimal, "KT": KT, "copy": copy.copy, "Table": Table}


def through_twin(self: Any, name: str) -> Any:
    async def call(*args: Any, **kwargs: Any) -> Any:
        return await getattr(self, f"a{name}")(*args, **kwargs)

    return async_to_sync(call)


@pytest.fixture
def tables(transactional_db: None, embedded_alias: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(
        Table, "__copy__", lambda row: Table.objects.get(pk=row.pk), raising=False
    )  # its app is not installed
    for cls in (kv.Model, kv.QuerySet, kv.Manager):
        monkeypatch.setattr(cls, "through_twin", through_twin, raising=False)
    with connection.schema_editor() as editor:
        editor.create_model(Table)
    yield
    with connection.schema_editor() as editor:
        editor.delete_model(Table)


@pytest.fixture
def site_time(settings: Any, seed: int) -> Iterator[None]:
    """Seeds run in several time zones, and some under freezegun. SQLite's clock runs on, but both are later than all values."""
    settings.TIME_ZONE = ZONES[seed % len(ZONES)]
    with pytest.importorskip("freezegun").freeze_time("2031-05-06") if seed % 7 == 3 else contextlib.nullcontext():
        yield


def plain(value: Any) -> Any:
    if isinstance(value, Table | Ours):
        return [plain(getattr(value, field.name)) for field in value._meta.fields]
    if isinstance(value, models.QuerySet | list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, dict):
        return {str(key).replace("Ours", "Table"): plain(each) for key, each in value.items()}
    return real_class(type(value)).__name__, round(value, 9) if isinstance(value, float) else value


def outcome(model: Any, statement: str, is_async: bool = False) -> Any:
    *steps, last = re.sub(r"@(\w+)", r"through_twin('\1')" if is_async else r"\1", statement).split("; ")
    names = NAMES | {"M": model}
    try:
        with transaction.atomic():
            exec("\n".join(steps), names)
            return plain(eval(last, names))
    except kv.QueryError:
        raise  # everything that is generated is supported
    except ERRORS as error:
        return next(kind for kind in ERRORS if isinstance(error, kind)).__name__.replace("Validation", "Value")


LONG = [pytest.mark.exhaustive, pytest.mark.slow]


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[] if seed == 1 else LONG) for seed in SEEDS])
@pytest.mark.slow
def test_generated_programs(tables: None, site_time: None, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    if seed % 2:
        shrink_pages(monkeypatch)
    use_reader(monkeypatch, Ours, READERS[seed // 2 % 3])
    if seed % 3:
        between_calls(monkeypatch, Ours, partial(caches["default"].set, "unrelated", 1))
    chance = random.Random(seed)
    program = [f"M.objects.create(code='k{number}', {generate(chance, 'values')})" for number in range(24)]
    for statement in program + [generate(chance, "statement") for _ in range(250)]:
        # Ours goes first: a statement may read the table in a subquery.
        ours, theirs = outcome(Ours, statement, chance.random() < 0.3), outcome(Table, statement)
        refused_early = statement.endswith("update(s=None)") and (ours, theirs) == ("IntegrityError", plain(0))
        assert ours == theirs or refused_early, statement
        if re.search("create|update|delete|save", statement):
            assert list(Ours.objects.values_list()) == list(Table.objects.order_by("pk").values_list()), statement
    assert drift(Ours._storage().alias_state.engine, Ours) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::6])
@pytest.mark.parametrize(
    ("state", "reader"),
    [
        *((state, "store") for state in ("live", "expired", "unbuilt")),
        *(("written", reader) for reader in READERS),
        ("live", "over the limit"),
    ],
)
def test_offsets_and_distinct_values(
    tables: None, monkeypatch: pytest.MonkeyPatch, state: str, reader: str, seed: int
) -> None:
    use_reader(monkeypatch, Ours, reader)
    shrink_pages(monkeypatch)
    chance, writer = random.Random(seed), Ours
    if state == "unbuilt":
        monkeypatch.setattr(registry, "_models", {})
        writer = define("Ours", kv.Model, n=models.IntegerField(), on=models.BooleanField())
    for number in range(40):
        values = eval(f"dict(pk={number}, code='k{number}', {generate(chance, 'values')})", NAMES)
        if state == "expired" and (values["n"] == 2 or number % 5 == 0):
            writer(**values).save(timeout=0.05)
        else:
            writer.objects.create(**values)
            Table.objects.create(**values)
    await_condition(lambda: Ours.objects.count() == Table.objects.count())
    assert ("scan" in Ours.objects.filter(n=1).explain()) == (state == "unbuilt")
    if state == "written":  # a new timeout rewrites an object and its entries
        between_calls(monkeypatch, Ours, lambda: Ours(pk=chance.randrange(40)).touch(3600))
    for statement in (generate(chance, "skipping") for _ in range(100 if state == "written" else 250)):
        assert outcome(Ours, statement) == outcome(Table, statement), statement


@pytest.mark.parametrize("is_async", [False, True])
def test_objects_that_were_not_read(tables: None, is_async: bool) -> None:
    values = f"state='old', {generate(random.Random(0), 'values')}"
    program = [f"M.objects.create(code='k{pk}', {values})" for pk in (1, 2, 3)]
    for pk in (1, "'2'", 9, None):
        program += [
            f"a = M(pk={pk}, m=5); a.@save(update_fields=['m']); [a._state.adding, a._state.db]",
            f"M(pk={pk}, m=F('m') + 1, code='free').@save(update_fields=['m', 'code'])",
            f"M(pk={pk}, code='k3').@save(update_fields=['code'])",
            f"M(pk={pk}).@save(update_fields=['m'], force_insert=True)",
            f"M.objects.@bulk_update([M(pk={pk}, m=8)], ['m'])",
            f"a = M(pk={pk}); a.@refresh_from_db(fields=['m']); a.m += 1; a.@save(update_fields=['m'])",
            f"a = M(pk={pk}, {values}); a.@save(force_update=True); a.n = 4; a.@save()",
            f"a = M(pk={pk}, m=1); a.@save(update_fields=['m']); a.n = 2; a.@save(update_fields=['n'])",
            f"M(pk={pk}).@delete()",
            f"a = M(pk={pk}); a.@delete(); a.@delete()",
        ]
    for statement in program:
        ours, theirs = outcome(Ours, statement, is_async), outcome(Table, statement)
        assert ours == theirs, statement
        assert list(Ours.objects.values_list()) == list(Table.objects.order_by("pk").values_list()), statement
        assert drift(Ours._storage().alias_state.engine, Ours) == []
