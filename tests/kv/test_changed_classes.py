"""After a change of the class, old objects stay right, or a check and the query name the command that repairs them."""

from __future__ import annotations

import datetime
import io
import uuid
from decimal import Decimal
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import models as f
from django.db.models.functions import Now

from django_keyspace import kv
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv import checks
from django_keyspace.kv.persistence import key_migration
from tests.kv.drift import drift

pytestmark = pytest.mark.usefixtures("embedded_alias")
both_releases = pytest.mark.parametrize("has_layout", [True, False], ids=["today", "0.1.0"])


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


def reindex(model: Any, needed: bool = True) -> None:
    hints = [message.hint for message in checks.check_objects_on_migrate(databases=["default"])]
    assert ["keyspace_reindex changed.Item" in hint for hint in hints] == [True] * needed
    call_command("keyspace_reindex", verbosity=0, stdout=io.StringIO(), stderr=io.StringIO())
    assert checks.check_objects() == [] and drift(model._storage().runtime.engine, model) == []


def define(meta: dict[str, Any] | None = None, **fields: Any) -> Any:
    options = type("Meta", (), {"app_label": "changed", **(meta or {})})
    return type(kv.Model)("Item", (kv.Model,), {"__module__": __name__, "Meta": options, **fields})


def store(field: Any, values: Any, has_layout: bool = True) -> Any:
    model = define(x=field)
    model.objects.bulk_create(model(x=value) for value in values)
    if not has_layout:
        erase(model, model._meta.schema_key + b"layout")
    return model


def erase(model: Any, prefix: bytes) -> None:
    assert model._storage()._do("prune", model._storage().database, prefix)


@both_releases
@pytest.mark.parametrize(
    ("before", "stored", "after", "wanted"),
    [
        (f.SlugField(), "ba", f.SlugField(unique=True), "ab"),
        (f.SlugField(unique=True), "ba", f.SlugField(), "ab"),
        (f.SlugField(), ["10", "9"], f.IntegerField(db_index=True), [9, 10]),
        (f.IntegerField(unique=True), [10, 9], f.TextField(unique=True), ["10", "9"]),
        (f.IntegerField(db_index=True), [2, 1], f.FloatField(db_index=True), [1.0, 2.0]),
        (f.FloatField(db_index=True), [0.1], f.DecimalField(db_index=True), [Decimal("0.1")]),
        (
            f.DateTimeField(db_index=True),
            ["2024-01-02T03:00Z"],
            f.DateField(db_index=True),
            [datetime.date(2024, 1, 2)],
        ),
        (f.TextField(db_index=True), "a", f.BinaryField(db_index=True), [b"a"]),
    ],
)
def test_another_field(before: Any, stored: Any, after: Any, wanted: Any, has_layout: bool) -> None:
    store(before.clone(), stored, has_layout)
    model = define(x=after.clone())
    for is_repaired in (False, True):
        assert [repr(each.x) for each in model.objects.order_by("x")] == list(map(repr, wanted))
        assert ("index x" in model.objects.filter(x=wanted[0]).explain()) == is_repaired
        model.objects.get(x=wanted[0]).save()
        reindex(model, needed=not is_repaired)


def test_a_value_that_cannot_be_converted() -> None:
    store(f.TextField(), ["1.5"])
    with pytest.raises(kv.ModelChanged, match=r"'1\.5'.*upgrade\(\).*keyspace_reindex"):
        define(x=f.IntegerField()).objects.get()
    upgrade = classmethod(lambda cls, data, version: data | {"x": Decimal(data["x"]) * 2})
    model = define({"version": 2}, x=f.DecimalField(db_index=True), upgrade=upgrade)
    reindex(model)
    assert model.objects.get(x=3).pk == 1


@both_releases
def test_a_unique_field_that_is_no_longer_null(has_layout: bool) -> None:
    store(f.IntegerField(null=True, unique=True), [1, None], has_layout)
    model = define(x=f.IntegerField(unique=True))
    assert len(model.objects.order_by("x")) == 2
    with pytest.raises(CommandError, match="Not ready"):
        reindex(model)
    reindex(model := define(x=f.IntegerField(unique=True, default=5)))
    assert [each.x for each in model.objects.order_by("x")] == [1, 5]


@both_releases
def test_computed_defaults_last(has_layout: bool, ask: Any) -> None:
    store(f.IntegerField(), range(4), has_layout)
    made, seen = f.DateTimeField(auto_now_add=True), f.DateTimeField(db_default=Now())
    model = define(link=f.UUIDField(default=uuid.uuid4, unique=True), made=made, seen=seen)
    found = [ask(model.objects, "get", pk=1), ask(model.objects, "get", pk=2), ask(model(pk=3), "refresh")]
    ask(found[0], "save")
    reindex(model)
    assert [model.objects.get(link=each.link, made=each.made, seen=each.seen) for each in found] == found
    assert model.objects.get(pk=4).link == model.objects.get(pk=4).link


@both_releases
@pytest.mark.parametrize("kind", [f.IntegerField, f.TextField])
def test_another_key_and_back(kind: Any, has_layout: bool) -> None:
    store(f.IntegerField(db_index=True), [2, 3, 1, 9], has_layout).objects.get(x=3).touch(100)
    model = define(x=kind(primary_key=True), id=f.IntegerField(null=True, unique=True))
    for use in (lambda: model.objects.get(pk=1), model.objects.count, model(x=7).save):
        with pytest.raises(kv.ModelChanged, match=r"keyspace_reindex changed\.Item"):
            use()
    reindex(model)
    assert [(each.id, bool(each.ttl())) for each in model.objects.all()] == [
        (3, False),
        (1, False),
        (2, True),
        (4, False),
    ]
    model.objects.create(x=7)
    reindex(model := define(x=f.IntegerField()))
    assert list(model.objects.values_list()) == [(1, 2), (2, 3), (3, 1), (4, 9), (5, 7)]


def test_a_key_with_duplicates_moves_nothing() -> None:
    store(f.IntegerField(), [7, 5, 5])
    with pytest.raises(CommandError, match="occurs twice"):
        reindex(define(x=f.IntegerField(primary_key=True)))
    assert list(define(x=f.IntegerField()).objects.values_list()) == [(1, 7), (2, 5), (3, 5)]


def test_an_interrupted_move_is_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    old, moves = store(f.IntegerField(), [7, 8]), [key_migration._move]
    model = define(x=f.IntegerField(primary_key=True))
    with monkeypatch.context() as patch, pytest.raises(IndexError):
        patch.setattr(key_migration, "_move", lambda *arguments: moves.pop()(*arguments))  # noqa: PLW0108
        reindex(model)
    with pytest.raises(kv.ModelChanged):
        old.objects.create(x=1)
    reindex(model)
    assert [each.pk for each in model.objects.all()] == [7, 8]


@pytest.mark.parametrize("number", [3, 2_100])
def test_an_index_that_an_earlier_release_left_incomplete(number: int) -> None:
    old = store(f.IntegerField(unique=True), range(number), has_layout=False)
    erase(old, old._meta.indexes["x"].entry({"x": number - 1}, b""))
    erase(old, old._meta.sequence_key)
    model = define(x=f.IntegerField(unique=True))
    assert model.objects.create(x=-1).pk == number + 1
    reindex(model)
    assert model.objects.get(x=number - 1).pk == number


def test_a_full_store_of_an_earlier_release(settings: Any) -> None:
    settings.CACHES = {"default": settings.CACHES["default"] | {"OPTIONS": {"max_bytes": 2**19}}}
    old = store(f.SlugField(), "a")
    with pytest.raises(NoSpace):
        for _ in range(1_000):
            old.objects.create(x="x" * 3_000)
    erase(old, old._meta.schema_key + b"layout")
    model = define(x=f.SlugField())
    assert "index x" in model.objects.filter(x="a").explain()
    assert model.objects.filter(x="a").delete()[0] == 1
