"""``Meta.constraints``: their definition, their errors, forms, and objects that are older than a constraint.

``transactions/test_against_orm.py`` compares all kinds of writes with SQLite.
"""

import contextlib
import io
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from django import forms
from django.contrib.admin import AdminSite
from django.core.exceptions import ValidationError
from django.core.management import CommandError, call_command
from django.db import IntegrityError, models
from django.db.models import CheckConstraint, Deferrable, F, Q, UniqueConstraint
from django.db.models.functions import Length, Lower, Now, Random
from django.db.models.lookups import GreaterThan

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kv import registry
from tests.kv.conftest import Define

pytestmark = pytest.mark.usefixtures("no_waiting_for_readers")

ONE_BUYER = UniqueConstraint(fields=["seat"], condition=Q(status="paid"), name="one_buyer")
NO_DEBT = CheckConstraint(
    condition=Q(price__gte=0), name="no_debt", violation_error_message="No debt.", violation_error_code="debt"
)


@pytest.fixture
def orders_with(define: Define) -> Define:
    """Defines the class anew with some constraints, and returns its manager. Earlier classes go on working."""

    def make(*constraints: object, **options: object) -> Any:
        for model in kv.get_models("like_orm"):
            registry.forget(model)
        fields = {
            "seat": models.IntegerField(default=7),
            "status": models.TextField(default="paid", null=True),
            "price": models.IntegerField(default=10, null=True),
            "at": models.DateTimeField(null=True, blank=True),
        }
        return define(meta={"constraints": list(constraints), **options}, **fields).objects

    return make


def reindex(*arguments: str) -> str:
    """Return the command's output, and its error if it fails."""
    output = io.StringIO()
    try:
        call_command("keyspace_reindex", "like_orm.Thing", *arguments, stdout=output, stderr=output)
    except CommandError as error:
        output.write(f"Failed: {error}")
    return output.getvalue()


def pending_repairs(orders: Any) -> list[str]:
    storage = orders.model._storage()
    return storage._run(storage.schema.pending_repairs())  # type: ignore[no-any-return]


# ------------------------------------------------------------------------------------------------- definition


@pytest.mark.parametrize(
    ("constraint", "message"),
    [
        (UniqueConstraint(Lower("status"), name="c"), "expressions"),
        (UniqueConstraint(fields=["seat"], name="c", nulls_distinct=False), "nulls_distinct"),
        (UniqueConstraint(fields=["seat"], name="c", deferrable=Deferrable.DEFERRED), "deferrable"),
        (UniqueConstraint(fields=["seat"], name="c", include=["price"]), "include"),
        (UniqueConstraint(fields=["seat"], name="c", opclasses=["int4_ops"]), "opclasses"),
        (UniqueConstraint(fields=["place"], name="c", condition=Q(price=1)), "'place', which is not a field"),
        (CheckConstraint(condition=Q(cost=1), name="c"), "no field 'cost'"),
        (CheckConstraint(condition=Q(at__lt=Now()), name="c"), "may change"),
        (CheckConstraint(condition=Q(price__lt=Random()), name="c"), "may change"),
        (CheckConstraint(condition=Q(at__year=2025), name="c"), "may change"),
        ("seat", "takes only CheckConstraint and UniqueConstraint"),
    ],
)
def test_what_cannot_be_enforced_is_refused(orders_with: Define, constraint: object, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        orders_with(constraint)


def test_a_subquery_is_refused(orders_with: Define) -> None:
    with pytest.raises(ConfigurationError, match="subqueries"):
        orders_with(CheckConstraint(condition=Q(seat__in=orders_with().values("seat")), name="c"))


def test_a_base_passes_on_its_constraints_with_the_names_filled_in(define: Define) -> None:
    class Base(kv.Model):
        name = models.TextField()

        class Meta:
            abstract = True
            app_label = "like_orm"
            constraints = [
                CheckConstraint(condition=GreaterThan(Length("name"), 1), name="%(app_label)s_%(class)s_long")
            ]

    class Child(Base):
        pass

    with pytest.raises(IntegrityError, match="name='x' violates the constraint like_orm_child_long"):
        Child.objects.create(name="x")


PRINT_INDEX_NAMES = """
import django
from django.conf import settings
settings.configure()
django.setup()
from django.db import models
from django_keyspace import kv
words = set("abcdefgh")
condition = models.Q(word__in=words) | models.Q(word__in=list(words))
class Thing(kv.Model):
    word = models.TextField()
    class Meta:
        app_label = "a"
        constraints = [
            models.CheckConstraint(condition=condition, name="c"),
            models.UniqueConstraint(fields=["word"], condition=condition, name="u"),
        ]
print(*Thing._meta.indexes, sep=";")
"""


@pytest.mark.slow
@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_the_stored_names_are_the_same_in_every_process_and_release(hash_seed: str) -> None:
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    done = subprocess.run([sys.executable, "-c", PRINT_INDEX_NAMES], env=environment, capture_output=True, text=True)
    assert done.stdout.strip() == "check 82e7f1079b17fb48;word if 82e7f1079b17fb48", done.stderr


# ------------------------------------------------------------------------------------------------- writes and queries


def test_errors_name_the_constraint(orders_with: Define) -> None:
    orders = orders_with(ONE_BUYER, NO_DEBT)
    orders.create()
    with pytest.raises(kv.DuplicateValue, match="seat=7 already exists, and the constraint one_buyer") as raised:
        orders.create()
    assert (raised.value.fields, raised.value.constraint) == (("seat",), "one_buyer")
    with pytest.raises(IntegrityError, match="price=-1 violates the constraint no_debt"):
        orders.get().incr("price", -11)


def test_ignoring_conflicts_hides_no_violation_of_a_check(orders_with: Define) -> None:
    orders = orders_with(ONE_BUYER, NO_DEBT)
    orders.create(seat=7)
    for seat in (7, 9):  # as on PostgreSQL, the check comes before the search for duplicates
        with pytest.raises(IntegrityError, match="no_debt"):
            orders.bulk_create([orders.model(seat=8), orders.model(seat=seat, price=-1)], ignore_conflicts=True)
    assert orders.count() == 1


def test_queries_ignore_a_conditional_index(orders_with: Define) -> None:
    orders = orders_with(ONE_BUYER)
    orders.bulk_create([orders.model(), orders.model(status="held"), orders.model(seat=9, status="held")])
    assert (orders.filter(seat=7).count(), orders.aggregate(models.Max("seat"))) == (2, {"seat__max": 9})
    assert not orders.model._meta.get_field("seat").unique
    with pytest.raises(kv.QueryError, match="not unique"):
        orders.in_bulk([7], field_name="seat")


def test_deleting_other_objects_in_bulk_keeps_the_entry(orders_with: Define) -> None:
    orders = orders_with(ONE_BUYER)
    orders.bulk_create([orders.model(), orders.model(status="held")])
    orders.filter(status="held").delete()
    with pytest.raises(IntegrityError):
        orders.create()


def test_a_negation_includes_none_as_on_sqlite(orders_with: Define) -> None:
    orders = orders_with(UniqueConstraint(fields=["seat"], condition=~Q(status="cancelled"), name="c"))
    orders.create()
    with pytest.raises(ValidationError):
        orders.model(status=None).validate_constraints()
    with pytest.raises(IntegrityError):
        orders.create(status=None)


def test_an_expression_is_refused_only_by_the_current_values(orders_with: Define) -> None:
    orders = orders_with(NO_DEBT)
    outdated = orders.create()
    orders.update(price=50)
    outdated.price = F("price") - 30
    outdated.save()
    assert orders.get().price == 20


def test_a_merged_save_is_checked_with_the_other_changes(orders_with: Define) -> None:
    orders = orders_with(CheckConstraint(condition=Q(price__gte=F("seat")), name="c"), merge_saves=True)
    order = orders.create()
    orders.update(seat=10)
    order.price = 8
    with pytest.raises(IntegrityError):
        order.save()


# ------------------------------------------------------------------------------------------------- older objects


def test_reindex_lists_offenders_which_can_be_read_corrected_and_deleted(orders_with: Define) -> None:
    former = orders_with()
    former.bulk_create([former.model(), former.model(), former.model(seat=8, price=-1), former.model(seat=9, price=-1)])
    orders = orders_with(ONE_BUYER, NO_DEBT)
    with pytest.raises(IntegrityError):
        orders.create(seat=1, price=-1)
    with pytest.raises(ValidationError, match="one_buyer"):
        orders.model().validate_constraints()
    assert pending_repairs(orders) == [
        "the constraint no_debt is not verified",
        "the constraint one_buyer is not verified",
    ]
    assert "would verify the constraint no_debt for 4 objects" in reindex("--dry-run")

    output = reindex()
    assert "Failed" in output
    assert (output.count("violates the constraint one_buyer"), output.count("violates the constraint no_debt")) == (
        1,
        2,
    )
    assert orders.get(pk=3).touch(600)
    orders.filter(pk=1).delete()
    orders.filter(pk=3).update(price=0)
    orders.get(pk=4).delete()
    assert "one_buyer, no_debt ready" in reindex()
    assert pending_repairs(orders) == []
    with pytest.raises(IntegrityError):
        orders.create()


def test_a_write_of_the_former_class_withdraws_the_constraints(orders_with: Define) -> None:
    former, orders = orders_with(), orders_with(NO_DEBT)
    orders.create()
    former.create(price=-1)
    assert pending_repairs(orders) == ["the constraint no_debt is not verified"]
    output = io.StringIO()
    with pytest.raises(CommandError):
        call_command("keyspace_check_models", "like_orm.Thing", "--fix", stdout=output)
    assert "violation: 2 in index no_debt" in output.getvalue()


def test_another_condition_is_another_constraint_and_another_name_is_not(orders_with: Define) -> None:
    orders_with(NO_DEBT).create()
    assert pending_repairs(orders_with(CheckConstraint(condition=Q(price__gte=0), name="renamed"))) == []
    assert pending_repairs(orders_with(CheckConstraint(condition=Q(price__gte=1), name="no_debt")))


@pytest.mark.parametrize("block", [contextlib.nullcontext, kv.atomic])
@pytest.mark.parametrize(
    "create",
    [lambda orders: orders.create(), lambda orders: orders.bulk_create([orders.model()], ignore_conflicts=True)],
)
def test_an_entry_that_the_former_class_left_blocks_nobody(
    orders_with: Define, block: Callable[[], Any], create: Callable[[Any], object]
) -> None:
    former, orders = orders_with(), orders_with(ONE_BUYER)
    orders.create()
    former.update(status="cancelled")
    with block():
        create(orders)
    assert list(orders.values_list("status", flat=True)) == ["cancelled", "paid"]


# ------------------------------------------------------------------------------------------------- forms and serializers


@pytest.mark.parametrize("factory", [forms.modelform_factory, kv.modelform_factory])
def test_forms_report_each_violation_once(orders_with: Define, factory: Any) -> None:
    one_price = UniqueConstraint(
        fields=["price"], name="c", violation_error_message="Taken.", violation_error_code="taken"
    )
    orders = orders_with(ONE_BUYER, NO_DEBT, one_price)
    orders.create()

    def errors(**data: object) -> dict[str, list[str]]:
        return {
            name: list(messages) for name, messages in factory(orders.model, fields=list(data))(data).errors.items()
        }

    assert errors(seat=7, status="paid", price=-1) == {"__all__": ["Constraint “one_buyer” is violated.", "No debt."]}
    assert errors(seat=7, status="held", price=10) == {"__all__": ["Taken."]}
    assert errors(seat=7, price=1) == {}


def test_a_form_that_loses_a_race_shows_the_constraint(orders_with: Define) -> None:
    orders = orders_with(ONE_BUYER)
    form = kv.modelform_factory(orders.model, fields=["seat", "status"])({"seat": 7, "status": "paid"})
    assert form.is_valid()
    orders.create()
    with pytest.raises(kv.DuplicateValue):
        form.save()
    assert form.non_field_errors() == ["Constraint “one_buyer” is violated."]


def test_serializers_validate_unique_constraints(orders_with: Define) -> None:
    serializers = pytest.importorskip("rest_framework.serializers")
    own_message = UniqueConstraint(fields=["status", "price"], name="pair", violation_error_message="Taken.")
    positive = UniqueConstraint(fields=["price"], condition=Q(price__gt=10), name="positive")
    orders = orders_with(ONE_BUYER, NO_DEBT, own_message, positive)
    order = orders.create(price=11)
    meta = type("Meta", (), {"model": orders.model, "fields": ["seat", "status", "price"]})
    serializer_class = type("Serializer", (serializers.ModelSerializer,), {"Meta": meta})

    def errors(instance: object = None, **data: object) -> Any:
        serializer = serializer_class(instance, data=data, partial=instance is not None)
        serializer.is_valid()
        return serializer.errors

    assert errors(seat=7, status="paid", price=1) == {"non_field_errors": ["The fields seat must make a unique set."]}
    assert (
        errors(seat=7, status="held", price=1) == errors(seat=8, status="paid", price=1) == errors(order, price=2) == {}
    )
    assert list(errors(seat=8, status="held", price=11)) == ["price"]
    held = orders.create(status="held", price=1)
    assert list(errors(held, status="paid")) == ["non_field_errors"]
    assert errors(seat=9, status="held", price=1) == {"non_field_errors": ["Taken."]}


def test_a_serializer_passes_on_the_violation_of_a_check(orders_with: Define) -> None:
    serializers = pytest.importorskip("rest_framework.serializers")
    meta = type("Meta", (), {"model": orders_with(NO_DEBT).model, "fields": ["price"]})
    serializer = type("Serializer", (serializers.ModelSerializer,), {"Meta": meta})(data={"price": -1})
    assert serializer.is_valid()
    with pytest.raises(IntegrityError, match="no_debt"):
        serializer.save()


def test_the_admin_reports_a_check_that_no_form_has_validated(orders_with: Define, rf: Any) -> None:
    orders = orders_with(NO_DEBT)
    orders.create()
    shown = []

    class Admin(kv.ModelAdmin):
        def has_view_or_change_permission(self, request: Any, obj: Any = None) -> bool:
            return True

        def get_changelist_instance(self, request: Any) -> Any:  # stands for an action
            orders.update(price=-1)

        def message_user(self, request: Any, message: Any, *args: Any, **kwargs: Any) -> None:
            shown.append(message)

    request = rf.post("/")
    request._dont_enforce_csrf_checks = True
    assert Admin(orders.model, AdminSite()).changelist_view(request).status_code == 302
    assert shown == ["An object was not saved, because it violates the constraint no_debt."]
