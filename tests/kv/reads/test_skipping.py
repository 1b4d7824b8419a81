"""Deep pages and distinct values read few records, in few calls."""

from collections import Counter
from typing import Any

import pytest
from django.contrib import admin
from django.db import models as f

from django_keyspace import kv
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.reads.matches import KeyWalk, Listing
from tests.kv.changed_classes import define
from tests.kv.other_client import between_calls
from tests.kv.scan_limits import use_reader

pytestmark = pytest.mark.usefixtures("alias")


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the calls and the records that queries read."""
    counts, execute = Counter[str](), Storage._execute
    monkeypatch.setattr(Storage, "_execute", lambda storage, call: counts.update(calls=1) or execute(storage, call))
    for cls in (KeyWalk, Listing):
        monkeypatch.setattr(
            cls,
            "_matching",
            lambda self, found, plain=cls._matching: counts.update(records=len(found)) or plain(self, found),
        )
    return counts


@pytest.mark.slow
def test_pages_of_the_admin(work: Counter[str], rf: Any) -> None:
    model = define(city=f.TextField(null=True, db_index=True), total=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(city=[None, "a", "b"][n % 3], total=n * 7 % 2000) for n in range(6000))
    options = {"list_display": ["city", "total"], "list_filter": ["city"], "actions": None, "list_per_page": 30}
    options["has_change_permission"] = lambda self, request: True
    model_admin = type("ItemAdmin", (kv.ModelAdmin,), options)(model, admin.AdminSite())
    orders = [f"o={column}&p={page}" for column in ("0", "-0", "1", "-1") for page in (67, 170)]
    for query in [
        "p=170",
        "city=a&p=50",
        "city__isnull=True&p=50",
        "city=a&o=0&p=50",
        "total__lt=900&o=1&p=50",
        *orders,
    ]:
        work.clear()
        page = model_admin.get_changelist_instance(rf.get(f"/?{query}"))
        shown = list(page.result_list)
        assert list(page.filter_specs[0].lookup_choices) == [None, "a", "b"]
        assert work["records"] < 300, query
        assert shown == list(page.queryset)[30 * (page.page_num - 1) :][:30], query


@pytest.mark.parametrize("repeats", [1, 20])
@pytest.mark.slow
def test_many_values_take_few_calls(work: Counter[str], repeats: int) -> None:
    model = define(x=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(x=-(n // repeats)) for n in range(2000))
    work.clear()
    assert list(model.objects.values_list("x", flat=True).distinct()) == [-n for n in range(2000 // repeats)]
    assert work["calls"] <= 2 and not work["records"]


@pytest.mark.slow
def test_the_paged_reader_lists_only_the_beginning_of_each_value(monkeypatch: pytest.MonkeyPatch) -> None:
    model = define(x=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(x=n % 50) for n in range(7500))
    use_reader(monkeypatch, model, "pages")
    answers = between_calls(monkeypatch, model, lambda: None)
    assert model.objects.values("x").distinct().count() == 50
    assert 0 < repr(answers).count("ichanged") < 2500


@pytest.mark.skipif(IS_WINDOWS, reason="a store on Windows has shorter keys")
def test_values_that_are_too_long_for_an_entry() -> None:
    model = define(x=f.TextField(db_index=True))
    model.objects.bulk_create(model(x="ab"[n % 2] * 2000) for n in range(220))
    assert model.objects.values("x").distinct().count() == 2
    ordered = model.objects.order_by("x", "-pk")
    assert list(ordered[210:215]) == list(ordered)[210:215]


def test_a_key_of_several_fields(work: Counter[str]) -> None:
    model = define({"key": ("x", "y")}, x=f.IntegerField(), y=f.IntegerField())
    model.objects.bulk_create(model(x=x, y=y) for x in range(4) for y in range(100))
    assert list(model.objects.values_list("x", flat=True).distinct()) == [0, 1, 2, 3]
    assert [each.pk for each in model.objects.order_by("x", "-y")[301:303]] == [(3, 98), (3, 97)]
    assert [each.pk for each in model.objects.all()[398:]] == [(3, 98), (3, 99)]
    assert not model.objects.all()[400:] and work["records"] < 20
