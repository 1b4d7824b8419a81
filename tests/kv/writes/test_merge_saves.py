"""``Meta.merge_saves``, and the pauses of a writer that keeps losing."""

import asyncio
import copy
import itertools
from typing import Any

import pytest
from django import forms
from django.db import models as f
from django.db.models import F
from django.db.models.query_utils import DeferredAttribute
from django.views.generic import UpdateView
from rest_framework.serializers import ModelSerializer

from django_keyspace import kv
from django_keyspace.backend.sync_async.effects import Sleep
from tests.kv.conftest import Define
from tests.kv.drift import drift
from tests.kv.other_client import between_calls


@pytest.fixture
def model(define: Define) -> Any:
    made = define(
        meta={"merge_saves": True},
        title=f.TextField(db_index=True),
        views=f.IntegerField(default=0, db_index=True),
        tags=f.JSONField(default=list, blank=True),
        changed=f.DateTimeField(auto_now=True),
    )
    made.objects.create(title="old")
    return made


def stored(model: Any) -> Any:
    assert drift(model._storage().alias_state.engine, model) == []
    return model.objects.values_list("title", "views").get()


@pytest.mark.parametrize("way", ["view", "formset", "serializer", "own form"])
def test_edits_succeed_beside_a_counter(model: Any, rf: Any, way: str) -> None:
    def count(**sent: Any) -> None:
        model.objects.update(views=F("views") + 1)

    kv.pre_save.connect(count, model)
    new, options = {"title": "new"}, {"model": model, "fields": ["title"]}
    if way == "view":
        UpdateView.as_view(**options, success_url="/")(rf.post("/", new), pk=1)
    elif way == "formset":
        rows = {"form-TOTAL_FORMS": 1, "form-INITIAL_FORMS": 1, "form-0-id": 1, "form-0-title": "new"}
        forms.modelformset_factory(**options)(rows).save()
    elif way == "serializer":
        serializer = type("S", (ModelSerializer,), {"Meta": type("Meta", (), options)})(model.objects.get(), new)
        assert serializer.is_valid() and serializer.save()
    else:
        kv.modelform_factory(**options)(new, instance=model.objects.get()).save()
    assert stored(model) == ("new", 1)


def test_assignments_and_changes_in_place_are_written_once(model: Any, ask: Any) -> None:
    obj = model.objects.get()
    model.objects.update(title="theirs", views=1)
    obj.title = "old"
    obj.tags.append("a")
    obj.full_clean()
    ask(obj := copy.copy(obj), "save")
    assert (stored(model), model.objects.get().tags, obj.views) == (("old", 1), ["a"], 1)
    model.objects.update(title="theirs", views=2, tags=[])
    ask(obj, "save")
    assert (stored(model), model.objects.get().tags) == (("theirs", 2), [])


@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.parametrize(
    "step",
    [
        "obj.incr('views')",
        "obj.update(views=3)",
        "obj.views = 3; obj.refresh(['views'])",
        "obj.views = F('views') + 1; obj.save(update_fields=['views'])",
        "obj.views = 3; type(obj).objects.bulk_update([obj], ['views'])",
        "del obj.views; obj.views",
    ],
)
def test_a_save_does_not_rewind_a_counter(model: Any, step: str, is_outdated: bool) -> None:
    obj = model.objects.get()
    obj.title = "old"
    if is_outdated:
        model.objects.update(views=1, tags=["a"])
    exec(step)
    model.objects.update(title="theirs", views=9)
    obj.save()
    assert stored(model) == ("old", 9)


@pytest.mark.parametrize("step", ["obj.incr('views')", "obj.refresh(['views'])"])
def test_a_save_after_a_call_for_one_field_keeps_the_changes_of_others(model: Any, step: str) -> None:
    obj = model.objects.get()
    model.objects.update(title="theirs")
    exec(step)
    obj.save()
    assert model.objects.get().title == "theirs"


@pytest.mark.parametrize("theirs", [["a"], {"a": 1}])
def test_a_second_save_keeps_the_list_or_dict_of_another_process(model: Any, theirs: Any) -> None:
    obj = model.objects.get()
    model.objects.update(tags=theirs)
    obj.save()
    obj.save()
    assert model.objects.get().tags == obj.tags == theirs


class Encrypted(f.TextField):
    """Stores a value differently each time, under the first of its keys."""

    keys: tuple[str, ...] = ("old",)
    salts = itertools.count()

    def get_prep_value(self, value: str) -> str:
        return f"{self.keys[0]}:{next(self.salts)}:{value}"

    def from_db_value(self, value: str, *_: Any) -> str:
        key, _salt, text = value.split(":")
        return text if key in self.keys else "lost"


@pytest.mark.parametrize("theirs", [{}, {"views": 1}, {"secret": "theirs"}])
def test_a_save_renews_a_stored_form_unless_the_field_was_changed(define: Define, ask: Any, theirs: Any) -> None:
    field = Encrypted()
    model = define(meta={"merge_saves": True, "orm_hooks": True}, secret=field, views=f.IntegerField())
    obj = model.objects.create(**(mine := {"secret": "mine", "views": 0}))
    field.keys = "new", "old"
    if theirs:
        model.objects.update(**theirs)
    ask(obj, "save")
    field.keys = ("new",)
    assert model.objects.values(*mine).get() == {"secret": obj.secret, "views": obj.views} == mine | theirs


@pytest.mark.parametrize("refusal", [AttributeError, RuntimeError])
def test_a_field_that_refuses_assignments_gets_the_stored_value(define: Define, refusal: type[Exception]) -> None:
    class Protected(DeferredAttribute):
        def __set__(self, obj: Any, value: str) -> None:
            if "state" in vars(obj):
                raise refusal
            vars(obj)["state"] = value

    class StateField(f.TextField):
        descriptor_class = Protected

    model = define(meta={"merge_saves": True}, state=StateField(), note=f.TextField())
    obj = model.objects.create(state="new")
    for state in "paid", "sent":
        model(pk=obj.pk, state=state).save(update_fields=["state"])
        obj.note = "fragile"
        obj.save()
        assert model.objects.values_list("state", "note").get() == (obj.state, obj.note) == (state, "fragile")


def test_what_still_conflicts(model: Any) -> None:
    obj = model.objects.get()
    form = kv.modelform_factory(model, fields=["title"])({"title": "new"}, instance=model.objects.get())
    model.objects.update(title="theirs")
    with pytest.raises(kv.Conflict, match="was changed"):
        form.save()
    model.objects.all().delete()
    with pytest.raises(kv.Conflict, match="was deleted"):
        obj.save()


def test_a_conflict_names_the_option(define: Define) -> None:
    obj = define(views=f.IntegerField()).objects.create(views=0)
    type(obj).objects.update(views=1)
    with pytest.raises(kv.Conflict, match=r"Meta\.merge_saves"):
        obj.save()


@pytest.mark.parametrize(("losses", "pauses"), [(1, 0), (3, 2), (20, 8)])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_writer_that_keeps_losing_pauses(
    define: Define, monkeypatch: pytest.MonkeyPatch, losses: int, pauses: int, is_async: bool
) -> None:
    model, blocking, awaited = define(views=f.IntegerField()), [], []
    obj, rivals = model.objects.create(views=0), iter([True] * losses)
    monkeypatch.setattr(Sleep, "perform", lambda sleep: blocking.append(sleep.seconds))
    monkeypatch.setattr(Sleep, "aperform", lambda sleep: asyncio.sleep(0, awaited.append(sleep)))
    between_calls(monkeypatch, model, lambda: next(rivals, False) and model(pk=1).incr("views"))
    assert (asyncio.run(obj.aincr("views")) if is_async else obj.incr("views")) == losses + 1
    assert (len(blocking), len(awaited)) == ((0, pauses) if is_async else (pauses, 0))


def test_forms_and_update_or_create_write_no_more_than_without_the_option(model: Any) -> None:
    form = kv.modelform_factory(model, fields=["title", "views"])({"title": "new"}, instance=model.objects.get())
    form.fields["views"].disabled = True
    model.objects.update(views=1)
    form.save()
    assert stored(model) == ("new", 1)

    def normalize(instance: Any, **sent: Any) -> None:
        instance.title = instance.title.strip()
        model.objects.update(title="theirs")

    kv.pre_save.connect(normalize, model)
    model.objects.update_or_create(pk=1, defaults={"views": 2})
    assert stored(model) == ("theirs", 2)


def test_a_value_in_two_fields_is_written_whole(define: Define) -> None:
    class Money:
        """Like django-money's descriptor, it sets the currency only if that differs."""

        def __init__(self, field: Any) -> None:
            pass

        def __get__(self, obj: Any, owner: Any = None) -> Any:
            return self if obj is None else (vars(obj)["price"], obj.currency)

        def __set__(self, obj: Any, value: Any) -> None:
            vars(obj)["price"], *currency = value if isinstance(value, tuple) else [value]
            if currency not in ([], [vars(obj).get("currency")]):
                (obj.currency,) = currency

    class MoneyField(f.IntegerField):
        descriptor_class = Money

        def get_prep_value(self, value: Any) -> Any:
            return value[0] if isinstance(value, tuple) else value

    model = define(meta={"merge_saves": True, "orm_hooks": True}, currency=f.TextField(), price=MoneyField())
    obj = model.objects.create(price=10, currency="EUR")
    model.objects.update(price=1500, currency="JPY")
    obj.price = 12, "EUR"
    obj.save()
    assert obj.price == model.objects.get().price == (12, "EUR")
