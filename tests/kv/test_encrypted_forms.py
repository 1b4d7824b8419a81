"""A form with an encrypted field conflicts with changes of its values, but not with a new stored form."""

import datetime
import pickle
import secrets
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest
from django import forms
from django.db import models as f

from django_keyspace import kv
from tests.kv.conftest import Define

VALUES = [
    ("secret", "Secret"),
    (b"secret", b"other"),
    (1, True),
    (Decimal("1.5"), Decimal("2.5")),
    (datetime.date(2024, 5, 1), datetime.date(2024, 5, 2)),
    ({"keys": ["a", None]}, {"keys": ["a"]}),
    (Fraction(1, 3), Fraction(2, 3)),
]


class Encrypted(f.TextField):
    """Stores any value, differently each time. Its form field passes values on as they are."""

    def get_prep_value(self, value: object) -> str:
        return f"{secrets.token_hex(8)}:{pickle.dumps(value).hex()}"

    def from_db_value(self, value: str, *_: Any) -> object:
        return pickle.loads(bytes.fromhex(value.partition(":")[2]))

    def to_python(self, value: object) -> object:
        return value

    def formfield(self, **options: Any) -> forms.Field:
        return forms.Field()


class Unpicklable(str):
    def __reduce_ex__(self, protocol: object) -> Any:
        raise RuntimeError("not allowed")


def accounts(define: Define, token: object = "secret", *, merges: bool = True, field: Any = None) -> Any:
    model = define(
        meta={"merge_saves": merges, "orm_hooks": True},
        name=f.TextField(),
        token=field or Encrypted(),
        logins=f.IntegerField(default=0),
    )
    model.objects.create(name="Ada", token=token)
    return model


def form_of(model: Any, posted: dict[str, Any] | None = None, pk: int = 1) -> Any:
    return kv.modelform_factory(model, fields=["name", "token"])(posted, instance=model.objects.get(pk=pk))


def edited_page(model: Any) -> dict[str, Any]:
    return {field.html_name: field.value() for field in form_of(model)} | {"name": "Ada L."}


def log_in(model: Any) -> None:
    account = model.objects.get()
    account.logins += 1
    account.save()


@pytest.mark.parametrize("merges", [True, False])
@pytest.mark.parametrize("token", [token for token, _ in VALUES], ids=repr)
def test_unrelated_saves_cause_no_conflict(define: Define, token: object, merges: bool) -> None:
    model = accounts(define, token, merges=merges)
    posted = edited_page(model)
    log_in(model)
    form = form_of(model, posted)
    assert form.is_valid(), form.errors
    log_in(model)
    form.save()
    assert model.objects.values_list("name", "token", "logins").get() == ("Ada L.", token, 2)


def test_the_revision_never_counts_as_edited(define: Define) -> None:
    model = accounts(define)
    posted = edited_page(model)
    log_in(model)  # the new stored form gives another revision
    assert not form_of(model, posted | {"name": "Ada"}).has_changed()
    assert form_of(model, posted | {"revision": ""}).changed_data == ["name"]
    form = form_of(model, posted)
    form.save(commit=False).save(update_fields=form.changed_data)
    assert model.objects.get().name == "Ada L."

    outdated = form_of(model, posted)
    assert not outdated.has_changed()
    assert outdated.has_error("__all__", "conflict")


@pytest.mark.parametrize(("token", "other"), VALUES, ids=repr)
def test_a_changed_value_is_a_conflict(define: Define, token: object, other: object) -> None:
    model = accounts(define, token)
    posted = edited_page(model)
    validated = form_of(model, posted)
    assert validated.is_valid()
    model.objects.update(token=other)
    with pytest.raises(kv.Conflict):
        validated.save()
    refused = form_of(model, posted)
    assert refused.has_error("__all__", "conflict")
    log_in(model)
    assert refused.on_top_of_stored().is_valid()


@pytest.mark.parametrize("new_key", ["another key", ""])
def test_without_the_secret_key_the_stored_forms_decide(define: Define, settings: Any, new_key: str) -> None:
    model = accounts(define)
    posted = edited_page(model)
    settings.SECRET_KEY = new_key
    assert form_of(model, posted).is_valid()
    second_page = edited_page(model)
    model.objects.update(name="Grace")
    assert form_of(model, posted).has_error("__all__", "conflict")
    assert form_of(model, second_page).has_error("__all__", "conflict")


def test_a_value_that_cannot_be_pickled_is_compared_as_stored(define: Define) -> None:
    class Guarded(f.TextField):
        def from_db_value(self, value: str, *_: Any) -> str:
            return Unpicklable(value)

    model = accounts(define, field=Guarded())
    posted = edited_page(model)
    log_in(model)
    assert form_of(model, posted).is_valid()
    model.objects.update(token="other")
    assert form_of(model, posted).has_error("__all__", "conflict")


def test_the_version_reveals_nothing_about_the_values(define: Define, settings: Any) -> None:
    model = accounts(define)
    model.objects.create(name="Ada", token="secret")
    versions = [form_of(model, pk=pk)["revision"].value() for pk in (1, 2)]
    settings.SECRET_KEY = "another key"
    versions.append(form_of(model)["revision"].value())
    assert max(versions) < 2**53
    assert len({version >> 26 for version in versions}) == 3
