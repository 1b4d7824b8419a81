"""Scans over whole pages find the same objects as a check of each object."""

import random
import sys
from typing import Any

import pytest
from django.contrib import admin
from django.db import models as f
from django.db.models import Q

from django_keyspace import kv
from django_keyspace.kv.reads import text_prefilter
from tests.kv.changed_classes import define

pytestmark = pytest.mark.usefixtures("embedded_alias")
PIECES = ["s", "ß", "f", "ﬃ", "K", "\u212a", "ﬁ", "fi", "É", "é", "İ", "i", "12", "x", "\0"]
LOOKUPS = ["contains", "icontains", "iexact", "startswith", "iendswith"]


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


def test_the_characters_that_fold_to_ascii() -> None:
    others = "".join(map(chr, range(128, sys.maxunicode + 1)))
    wanted = "".join(each.casefold() for each in text_prefilter.FOLD_TO_ASCII)
    assert others.casefold().encode("ascii", "ignore") == wanted.encode("ascii", "ignore")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["x", "renamed"])
def test_searches_in_objects_of_several_classes(name: str) -> None:
    chance = random.Random(1)

    def text() -> str:
        return "".join(chance.choices(PIECES, k=chance.randint(1, 2)))

    define().objects.create()
    define(x=f.IntegerField()).objects.create(x=312)
    define(x=f.JSONField()).objects.create(x=[True, 12])
    model = define(**{name: f.TextField(null=True, default="fix", db_column="x")}, y=f.TextField(default=""))
    rows = [{name: chance.choice([text(), None]), "y": text()} if n % 9 == 0 else {name: "-"} for n in range(300)]
    model.objects.bulk_create(model(**row) for row in rows)
    storage, objects, matches = model._storage(), list(model.objects.all()), 0
    for _ in range(120):
        one, other = (Q((f"{field}__{chance.choice(LOOKUPS)}", text())) for field in (name, "y"))
        found = model.objects.filter(chance.choice([one, one | other, one & other, one | ~other, ~(one | other)]))
        passes = storage.codec.evaluator(found.query.where)
        assert list(found) == [each for each in objects if passes(storage.codec.current_data(each._state.record))], (
            found.query
        )
        matches += 0 < len(found) < 50
    assert matches > 10
    assert [model.objects.filter(**{f"{name}__icontains": part}).first().pk for part in ("FIX", "312", "true")] == [
        1,
        2,
        3,
    ]


@pytest.mark.parametrize("remembered_max", [1, 2])
def test_the_admin_searches_once(remembered_max: int, monkeypatch: pytest.MonkeyPatch, rf: Any) -> None:
    model = define(x=f.TextField())
    model.objects.bulk_create(model(x=text) for text in ("ada", "bob", "Adam"))
    monkeypatch.setattr("django_keyspace.kv.admin._SEARCH_KEYS_MAX", remembered_max)
    model_admin = type("ItemAdmin", (kv.ModelAdmin,), {"search_fields": ["x"]})(model, admin.AdminSite())
    found, _ = model_admin.get_search_results(rf.get("/"), model.objects.all(), "ada")
    assert ("scan" in found.explain()) == (remembered_max == 1) and found.count() == 2
    model.objects.filter(pk=1).update(x="eve")
    assert [each.x for each in found] == ["Adam"]


def test_a_search_that_overlaps_a_folded_character() -> None:
    model = define(x=f.TextField())
    model.objects.bulk_create(model(x=text) for text in ["Maße", "suﬃx", "İz", *"-" * 40])
    for part, key in (("mas", 1), ("SE", 1), ("asse", 1), ("uf", 2), ("fix", 2), ("ff", 2), ("i\u0307z", 3)):
        assert [each.pk for each in model.objects.filter(x__icontains=part)] == [key]


@pytest.mark.parametrize(
    ("field", "value", "part"),
    [
        (f.DateTimeField, "2024-02-29T12:30Z", "29 12:30"),
        (f.UUIDField, "fedcba98-7654-3210-0000-000000000000", "9876"),
        (f.IntegerField, 312, "12"),
    ],
)
def test_a_search_in_a_field_that_is_not_stored_as_its_text(field: Any, value: Any, part: str) -> None:
    model = define(x=field(null=True))
    model.objects.bulk_create(model(x=each) for each in [None, value, *[None] * 40])
    assert [each.pk for each in model.objects.filter(x__contains=part)] == [2]
