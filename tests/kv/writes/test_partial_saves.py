"""Forms and ``update_or_create`` keep concurrent changes of other fields, and never repeat a stored write."""

import contextvars
from typing import Any

import pytest
from django.db import models as f
from django.db.models import F

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError
from tests.kv.conftest import Define


def keys(define: Define, **body: Any) -> Any:
    fields = {"name": f.TextField(unique=True), "on": f.BooleanField(default=True), "uses": f.IntegerField(default=0)}
    return define(**fields, changed=f.DateTimeField(auto_now=True), **body)


def use(model: Any) -> None:
    """Change the object as another process would: the call under test does not learn of the write."""

    def change() -> None:
        key = model.objects.get(name="a")
        key.uses += 1
        kv.Model.save(key)

    contextvars.Context().run(change)


def submitted(form_class: Any, model: Any, **data: Any) -> Any:
    revision = form_class(instance=model.objects.get())["revision"].value()
    use(model)
    return form_class({"revision": revision, **data}, instance=model.objects.get())


@pytest.mark.parametrize("commit", [True, False])
def test_a_form_keeps_changes_of_other_fields(define: Define, commit: bool) -> None:
    model = keys(define)
    model.objects.create(name="a")
    form = submitted(kv.modelform_factory(model, fields=["on"]), model)
    assert form.is_valid()
    use(model)
    key = form.save(commit)
    if not commit:
        key.name = "b"
        key.save()
    assert model.objects.values_list("name", "on", "uses").get() == ("a" if commit else "b", False, 2)
    key.save()
    assert key.uses == model.objects.get().uses == 2
    model.objects.update(uses=9)
    with pytest.raises(kv.Conflict):
        key.save()


@pytest.mark.parametrize(
    "hide", [lambda fields: fields.pop("uses"), lambda fields: setattr(fields["uses"], "disabled", True)]
)
def test_fields_that_a_form_hides_are_no_conflict(define: Define, hide: Any) -> None:
    model = keys(define)
    model.objects.create(name="a")

    class Form(kv.modelform_factory(model, fields=["on", "uses"])):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            hide(self.fields)

    assert submitted(Form, model).save().uses == 1


def test_a_change_that_a_view_adds_to_a_form_can_conflict(define: Define) -> None:
    model = keys(define)
    model.objects.create(name="a")
    key = submitted(kv.modelform_factory(model, fields=["on"]), model).save(commit=False)
    use(model)
    key.uses += 1
    with pytest.raises(kv.Conflict):
        key.save()


@pytest.mark.parametrize("assigns", [True, False])
def test_a_view_can_assign_the_value_that_was_loaded(define: Define, assigns: bool) -> None:
    model = keys(define, views=f.IntegerField(default=0))
    model.objects.create(name="a")
    key = submitted(kv.modelform_factory(model, fields=["on"]), model).save(commit=False)
    key.incr("views")
    model.objects.update(uses=7, views=8)
    key.full_clean()
    if assigns:
        key.uses = 1
    key.save()
    assert (key.uses, key.views) == model.objects.values_list("uses", "views").get() == (1 if assigns else 7, 8)


def test_a_refresh_undoes_what_a_view_has_assigned(define: Define) -> None:
    model = keys(define)
    model.objects.create(name="a")
    key = submitted(kv.modelform_factory(model, fields=["on"]), model).save(commit=False)
    key.uses = 5
    key.refresh_from_db(fields=["uses"])
    model.objects.update(uses=7)
    key.save()
    assert model.objects.get().uses == 7


def test_the_error_of_a_receiver_is_not_the_forms(define: Define) -> None:
    def fail(**sent: Any) -> None:
        raise kv.Conflict("of another object", object(), object())

    model = keys(define)
    model.objects.create(name="a")
    form = submitted(kv.modelform_factory(model, fields=["on"]), model)
    kv.post_save.connect(fail, model)
    with pytest.raises(kv.Conflict):
        form.save()
    assert form.conflict is None and not form.errors


def test_update_or_create_saves_a_contended_object_once(define: Define, ask: Any) -> None:
    def save(self: Any, **keywords: Any) -> None:
        calls.append(use(model))
        kv.Model.save(self, **keywords)

    model, calls = keys(define, save=save), []
    model.objects.bulk_create([model(name="a")])
    key, _ = ask(model.objects, "update_or_create", name="a", defaults={"on": False})
    assert len(calls) == 1 and (key.on, key.uses) == model.objects.values_list("on", "uses").get() == (False, 1)


@pytest.mark.parametrize("writes", [False, True])
def test_update_or_create_computes_again_unless_it_has_written(define: Define, ask: Any, writes: bool) -> None:
    def save(self: Any, **keywords: Any) -> None:
        self.uses += 10
        if races:
            use(races.pop())
        if writes:
            model.objects.filter(name="log").update(uses=F("uses") + 1)
        kv.Model.save(self, **keywords)

    model = keys(define, save=save)
    races = [model]
    model.objects.bulk_create([model(name="a"), model(name="log")])
    if writes:
        with pytest.raises(kv.Conflict):
            ask(model.objects, "update_or_create", name="a")
    else:
        ask(model.objects, "update_or_create", name="a")
    assert list(model.objects.values_list("uses", flat=True)) == ([1, 1] if writes else [11, 0])


def test_get_or_create_passes_on_the_error_of_a_receiver(define: Define, ask: Any) -> None:
    def fail(**sent: Any) -> None:
        raise kv.DuplicateValue("of another object")

    kv.post_save.connect(fail, model := keys(define))
    with pytest.raises(kv.DuplicateValue, match="another object"):
        ask(model.objects, "get_or_create", name="a")


@pytest.mark.parametrize("keywords", [{}, {"update_fields": ["tags"]}, {"force_update": True}, {"force": True}])
def test_saving_keeps_mutable_values(define: Define, keywords: dict[str, Any]) -> None:
    thing = define(tags=f.JSONField()).objects.create(tags=(tags := ["a"]))
    thing.save(**keywords)
    thing.update(tags=tags)
    assert thing.tags is tags


WRITES = {
    "save": lambda key: key.save(),
    "update_fields": lambda key: key.save(update_fields=["on"]),
    "force": lambda key: key.save(force=True),
    "incr": lambda key: key.incr("uses"),
    "update": lambda key: type(key).objects.update(on=False),
    "bulk_update": lambda key: type(key).objects.bulk_update([key], ["on"]),
    "update_or_create": lambda key: type(key).objects.update_or_create(name="a"),
}


@pytest.mark.parametrize("name", WRITES)
@pytest.mark.parametrize("renews", [True, False])
def test_renew_timeout(define: Define, name: str, renews: bool) -> None:
    model = keys(define, meta={"timeout": 9000, "renew_timeout": renews})
    (key := model(name="a")).save(timeout=100)
    WRITES[name](key)
    assert (key.ttl() > 100) is renews
    storage = model._storage()
    (entry,) = storage.codec.entries({"name": "a"}, key.key_bytes())
    assert (storage._send_operation("ttl", storage.database, entry) > 100_000) is renews


def test_maintenance_renews_no_timeout(define: Define) -> None:
    meta = {"timeout": 9000, "renew_timeout": True}
    define(meta=meta)().save(timeout=100)
    assert define(meta=meta, token=f.TextField(default=lambda: "new")).objects.get().ttl() <= 100
    with pytest.raises(ConfigurationError, match=r"needs Meta\.timeout"):
        define(meta={"renew_timeout": True})
