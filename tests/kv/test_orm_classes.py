"""Fields, managers and base classes that are written for the ORM act as they do there, or are refused."""

import datetime
import uuid
from decimal import Decimal
from typing import Any, Generic, TypeVar
from unittest import mock

import pytest
from django.core.exceptions import FieldDoesNotExist, ValidationError
from django.db import models as f
from django.db import transaction
from django.db.models.functions import Lower, Power
from django.db.models.query_utils import DeferredAttribute
from django.test.utils import isolate_apps

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kv.integration import checks
from tests.kv.conftest import Define


def test_a_field_that_needs_a_database_is_reported_and_stores_nothing(define: Define) -> None:
    class Encrypted(f.TextField):
        def get_db_prep_save(self, value: str, connection: Any) -> Any:
            return connection.cursor().execute("SELECT encrypt(%s)", [value]).fetchone()[0]

    model = define(secret=(field := Encrypted()))
    assert [message.id for message in checks.check_custom_fields() if message.obj is field] == ["keyspace.W130"]
    with pytest.raises(kv.InvalidValue, match="it runs SQL"):
        model.objects.create(secret="plain")
    assert not model.objects.exists()


def test_a_field_that_only_adapts_to_a_column_type_works(define: Define) -> None:
    class HexUUID(f.UUIDField):
        def get_db_prep_value(self, value: uuid.UUID, connection: Any, prepared: bool = False) -> str:
            return value.hex

    things, token = define(token=HexUUID()).objects, uuid.uuid4()
    things.create(token=token)
    assert things.get(token=token).token == token


def test_custom_fields_are_asked_about_none(define: Define) -> None:
    class Words(f.Field):
        def from_db_value(self, value: str | None, *rest: Any) -> list[str]:
            return value.split() if value else []

        def get_prep_value(self, value: list[str] | None) -> str | None:
            return " ".join(value or ()) or None

    class Dash(f.Field):
        def get_prep_value(self, value: str | None) -> str:
            return value or "-"

    things = define(words=Words(null=True), mark=Dash()).objects
    things.create(words=[], mark=None)
    things.create(words=None, mark="x")
    assert [(thing.words, thing.mark) for thing in things.all()] == [([], "-"), ([], "x")]
    assert list(things.filter(mark=None, words=None).values_list("words")) == [([],)]


def test_loading_runs_the_setter_of_a_field(define: Define) -> None:
    class AsSet(DeferredAttribute):
        def __set__(self, instance: Any, value: Any) -> None:
            vars(instance)[self.field.attname] = set(value)

    class Letters(f.TextField):
        descriptor_class = AsSet

        def pre_save(self, instance: Any, add: bool) -> str:
            return "".join(getattr(instance, self.attname))

    things = define(letters=Letters()).objects
    things.create(letters="abba")
    assert things.get().letters == {"a", "b"}


def test_values_that_a_column_treats_specially(define: Define) -> None:
    things = define(
        ip=f.GenericIPAddressField(null=True, unique=True),
        data=f.JSONField(null=True),
        price=f.DecimalField(max_digits=4, decimal_places=1, default="1.5"),
    ).objects
    things.bulk_create([things.model(ip=""), things.model(ip="")])
    assert list(things.values_list("ip", Power("price", 2) + Decimal("0.1"))) == [(None, Decimal("2.35"))] * 2
    assert not things.filter(ip="not:an:address").exists()
    things.update(data={"limit": float("inf")})
    assert things.first().data == {"limit": float("inf")}


def test_the_default_manager_is_the_first_own_one(define: Define) -> None:
    base = define(meta={"abstract": True}, objects=kv.Manager())
    assert define(base, visible=kv.Manager(), others=kv.Manager())._default_manager.name == "visible"
    assert define(base)._default_manager.name == "objects"


def test_a_manager_may_name_generic_as_its_first_base(define: Define) -> None:
    T = TypeVar("T")

    class Newest(Generic[T], kv.Manager[T]):
        def newest(self) -> T:
            return self.last()

    things = define(objects=Newest()).objects
    thing = things.create()
    assert things.newest() == thing


def test_from_queryset_keeps_decorated_methods() -> None:
    class Custom(kv.Manager):
        @transaction.atomic
        def create(self) -> None: ...

    assert Custom.from_queryset(kv.QuerySet).create is Custom.create


def test_a_removed_field_stays_removed(define: Define) -> None:
    base = define(meta={"abstract": True}, a=f.TextField(), b=f.TextField())
    assert define(define(base, meta={"abstract": True}, a=None))._meta.field_names == ("id", "b")


def test_a_base_of_the_orm_is_refused(define: Define) -> None:
    class Stamped(f.Model):
        made = f.DateTimeField(auto_now_add=True)

        class Meta:
            abstract = True

    with pytest.raises(ConfigurationError, match="Stamped, which is a model of the ORM"):
        define(Stamped, kv.Model)


def test_full_clean_runs_every_check(define: Define) -> None:
    def refuse(self: Any, exclude: Any = None) -> None:
        raise ValidationError({"day": "No."})

    model = define(slug=f.SlugField(unique_for_month="day"), day=f.DateField(), validate_constraints=refuse)
    model.objects.create(slug="a", day=datetime.date(2024, 1, 1)).full_clean(validate_constraints=False)
    with pytest.raises(ValidationError) as caught:
        model(slug="a", day="2024-01-31").full_clean()
    assert caught.value.message_dict == {"slug": ["Slug must be unique for Day month."], "day": ["No."]}


def test_a_database_alias_does_not_lead_to_another_cache(define: Define) -> None:
    """``GenericForeignKey`` looks an object up like this."""
    model = define(meta={"using": "other"})
    assert model.objects.create() == model._base_manager.using("default").get()


def test_an_unrelated_refresh_method_is_not_called(define: Define, ask: Any) -> None:
    things = define(n=f.IntegerField(), refresh=lambda self: pytest.fail("called")).objects
    thing = things.create(n=1)
    things.update(n=2)
    ask(thing, "refresh_from_db")
    assert thing.n == things.defer("n").get().n == 2


def test_a_sender_may_be_a_label(define: Define) -> None:
    def receiver(instance: Any, **sent: Any) -> None:
        saved.append(instance)

    model, saved = define(), []
    kv.post_save.connect(receiver, sender="like_orm.Thing")
    assert [model.objects.create()] == saved and kv.post_save.disconnect(receiver, "like_orm.Thing")
    with pytest.raises(ConfigurationError, match="no model"):
        kv.post_save.connect(receiver, sender="like_orm.Other")


async def test_asave_calls_a_save_that_is_patched_after_the_class_was_created(define: Define) -> None:
    thing = define()()
    with mock.patch.object(type(thing), "save") as save:
        await thing.asave(force_insert=True)
    save.assert_called_once_with(force_insert=True)
    assert thing.pk is None
    await thing.asave()
    assert thing.pk is not None


def test_errors_name_the_remedy(define: Define) -> None:
    model = define(n=f.TextField())
    with pytest.raises(ConfigurationError, match="'once' cannot have expressions"):
        define(meta={"constraints": [f.UniqueConstraint(Lower("n"), name="once")]}, n=f.TextField())
    with pytest.raises(kv.NotSupported, match=r"needs a block of kv\.atomic"):
        model.objects.select_for_update()
    with pytest.raises(AttributeError, match=r"Use django\.db\.models\.CharField"):
        kv.CharField()
    with pytest.raises(FieldDoesNotExist) as caught:
        model.objects.filter(m=1)
    assert caught.type is kv.UnknownField


@isolate_apps("django_keyspace")
def test_a_key_value_manager_on_a_table_is_reported(define: Define) -> None:
    class Base(f.Model):
        id = f.AutoField(primary_key=True)
        objects = kv.Manager()

        class Meta:
            abstract, app_label = True, "django_keyspace"

    class Row(Base):
        wrong_ = f.TextField()
        drafts = kv.QuerySet.as_manager()

        @classmethod
        def check(cls, **kwargs: Any) -> list[Any]:
            return [*super().check(**kwargs), "own"]

    assert [getattr(each, "id", each) for each in Row.check()] == [
        "fields.E001",
        "keyspace.W116",
        "own",
        "keyspace.W116",
    ]
    assert define(objects=kv.Manager()).check() == []


def test_a_timeout_among_the_fields_names_the_remedy(define: Define, ask: Any) -> None:
    things = define(name=f.TextField()).objects
    with pytest.raises(TypeError, match=r"no field 'timeout'.* save\(timeout="):
        ask(things, "create", timeout=5)
    with pytest.raises(kv.UnknownField, match=r"no field 'timeout'.* save\(timeout="):
        ask(things, "update_or_create", name="a", defaults={"timeout": 5})
    assert not things.exists()
