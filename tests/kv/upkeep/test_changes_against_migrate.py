"""After generated sequences of class changes, ``keyspace_reindex`` leaves the objects that ``migrate`` leaves on SQLite."""

import contextlib
import datetime
import io
import os
import random
import uuid
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
from django.core.management import call_command
from django.db import IntegrityError, connection
from django.db import models as f
from django.db.migrations.autodetector import MigrationAutodetector
from django.db.migrations.questioner import MigrationQuestioner
from django.db.migrations.state import ModelState, ProjectState

from django_keyspace import kv
from django_keyspace.kv.integration import checks
from tests.kv.drift import drift

SEEDS = range(*map(int, os.environ.get("KEYSPACE_ORM_SEEDS", "5").split("-")))
NOON = datetime.datetime(2024, 2, 28, 12, tzinfo=datetime.UTC)


class Type(NamedTuple):
    """A field class with values, and the types that all of these values can be converted to."""

    cls: Any
    values: list[Any]
    successors: list[str]
    options: dict[str, Any] = {}


TYPES = {
    "boolean": Type(f.BooleanField, [True, False], ["integer"]),
    "integer": Type(f.IntegerField, [10, 9, -1], ["float", "cents", "digits", "json"]),
    "float": Type(f.FloatField, [0.5, 2.0, 1.126], ["cents"]),
    "cents": Type(f.DecimalField, [Decimal("1.26"), 3], ["tenths"], {"max_digits": 9, "decimal_places": 2}),
    "tenths": Type(f.DecimalField, [Decimal("0.5"), 7], [], {"max_digits": 9, "decimal_places": 1}),
    "digits": Type(f.CharField, ["10", "9"], ["integer", "cents", "json"], {"max_length": 9}),
    "document": Type(f.TextField, ['{"a": [1]}', '"b"', "true"], ["json"]),
    "json": Type(f.JSONField, [{"a": 1}, [2], "text"], []),
    "date": Type(f.DateField, [NOON.date(), datetime.date(2001, 2, 3)], ["datetime", "text"]),
    "datetime": Type(f.DateTimeField, [NOON, NOON.replace(year=2001)], ["text"]),
    "hex": Type(f.CharField, [uuid.UUID(int=1).hex, "ab" * 16], ["uuid"], {"max_length": 32}),
    "uuid": Type(f.UUIDField, [uuid.UUID(int=2), uuid.UUID(int=3)], []),
    "duration": Type(f.DurationField, [datetime.timedelta(seconds=1), datetime.timedelta(0)], ["integer"]),
    "text": Type(f.TextField, ["a", ""], []),
}
Fields = dict[str, tuple[str, dict[str, Any]]]
"""The type and the options of each field."""


def built(fields: Fields) -> dict[str, Any]:
    return {name: TYPES[kind].cls(**TYPES[kind].options, **options) for name, (kind, options) in fields.items()}


def drawn_options(chance: random.Random, kind: str) -> dict[str, Any]:
    default = {chance.choice(["default", "default", "db_default"]): chance.choice(TYPES[kind].values)}
    if kind in ("json", "datetime"):  # SQLite's schema editor cannot quote every db_default
        default = {"default": chance.choice(TYPES[kind].values)}
    options = chance.choice([default, default, {"null": True}, default | {"null": True}])
    return options | {"db_index": kind != "json" and chance.random() < 0.4}


def changed(chance: random.Random, fields: Fields) -> Fields:
    """Add, remove, rename or alter one field. There are few names, so that those of removed fields return."""
    name = chance.choice("abcd")
    columns = {options.get("db_column", other) for other, (_, options) in fields.items()}
    free = [other for other in "abcd" if other not in fields]
    if name not in fields:
        kind = chance.choice(list(TYPES))
        return fields if name in columns else fields | {name: (kind, drawn_options(chance, kind))}
    (kind, options), others = fields[name], {other: field for other, field in fields.items() if other != name}
    column = {"db_column": options.get("db_column", name)}
    match chance.choice(["remove", "rename", "options", "type", "type"]):
        case "remove":
            return others
        case "rename" if free:
            return others | {chance.choice(free): (kind, options | column)}
        case "type" if TYPES[kind].successors:
            kind = chance.choice(TYPES[kind].successors)
            null = options.get("null", False)  # SQLite and PostgreSQL differ if the type and null change at once
            return others | {name: (kind, {"null": null, "default": TYPES[kind].values[0]} | column)}
    return others | {name: (kind, drawn_options(chance, kind) | column)}


def migrate(before: ProjectState, fields: Fields | None) -> ProjectState:
    after = ProjectState()
    if fields is not None:
        after.add_model(ModelState("changes", "Item", [("id", f.AutoField(primary_key=True)), *built(fields).items()]))
    questioner = MigrationQuestioner({"ask_rename": True, "ask_initial": True})
    for migration in MigrationAutodetector(before, after, questioner)._detect_changes().get("changes", ()):
        with connection.schema_editor() as editor:
            before = migration.apply(before, editor)
    return before


@pytest.fixture
def states(transactional_db: None, embedded_alias: None, only_models: Any, settings: Any) -> Iterator[list[Any]]:
    only_models("changes")
    settings.TIME_ZONE = "Asia/Tokyo"
    yield (states := [ProjectState()])
    migrate(states[-1], None)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.usefixtures("no_waiting_for_readers")
@pytest.mark.parametrize("seed", SEEDS)
def test_generated_changes(states: list[ProjectState], seed: int) -> None:
    chance, history = random.Random(seed), [Fields()]
    for _ in range(30):
        history.append(fields := changed(chance, history[-1]))
        states.append(migrate(states[-1], fields))
        table = states[-1].apps.get_model("changes.Item")
        body = {"__module__": __name__, "Meta": type("Meta", (), {"app_label": "changes"}), **built(fields)}
        ours = type(kv.Model)("Item", (kv.Model,), body)
        if chance.random() < 0.5 and (obj := ours.objects.last()):  # the site runs before the command does
            with contextlib.suppress(IntegrityError):  # it has None where that is no longer allowed
                obj.save()
        call_command("keyspace_reindex", discard=[*"abcd"], narrow=[*"abcd"], verbosity=0, stdout=io.StringIO())
        values = {
            name: chance.choice(TYPES[kind].values) for name, (kind, _) in fields.items() if chance.random() < 0.6
        }
        for model in (ours, table):
            model.objects.create(**values)
        rows = [list(map(repr, model.objects.order_by("pk").values("pk", *fields))) for model in (ours, table)]
        assert rows[0] == rows[1], history[-2:]
        assert checks.check_objects() == [] and drift(ours._storage().alias_state.engine, ours) == []
