"""What a key-value model borrows from the ORM gives the ORM's result, or an error that names the cause."""

import asyncio
import io
import json
import pickle
import uuid
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from django.contrib.contenttypes.models import ContentType
from django.core import checks
from django.core.cache import cache
from django.core.management import CommandError, call_command
from django.db import models as f
from django.db.models import signals

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError, InvalidArgument
from tests.kv.conftest import Define
from tests.kv.samples import Person


def field_with(hook: str) -> Any:
    return type("SqlField", (f.TextField,), {hook: lambda *args: "%s"})()


@pytest.mark.parametrize(
    ("body", "named"),
    [
        *(({"x": field_with(hook)}, hook) for hook in ("get_placeholder", "get_placeholder_sql", "select_format")),
        ({"x": field_with("_wrap_do_update")}, "Thing.x checks and increments its version"),
        ({"x": f.TextField(db_collation="nocase")}, "db_collation"),
        *(({hook: lambda self: None}, hook) for hook in ("save_base", "_save_table", "_do_update")),
    ],
)
def test_what_needs_sql_is_refused(define: Define, body: dict[str, Any], named: str) -> None:
    model = define(**body)
    with pytest.raises(ConfigurationError, match=named):
        model.objects.create()
    assert "keyspace.E105" in [message.id for message in checks.run_checks() if message.obj is model]


def test_a_hook_that_a_receiver_of_class_prepared_adds_is_refused(define: Define) -> None:
    class Hook:
        def contribute_to_class(self, cls: type, name: str) -> None:
            signals.class_prepared.connect(self.patch, sender=cls)

        def patch(self, sender: Any, **kwargs: object) -> None:
            sender._do_update = lambda self: None

    with pytest.raises(ConfigurationError, match="_do_update"):
        define(hook=Hook()).objects.create()


def test_a_model_beside_a_durable_alias_must_name_its_own(define: Define, settings: Any, tmp_path: Path) -> None:
    def is_reported(model: type) -> bool:
        return any(
            message.obj is model for message in checks.run_checks(tags=["models"]) if message.id == "keyspace.E107"
        )

    cache_entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(tmp_path / "cache")}
    durable_entry = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": str(tmp_path / "records")}
    for default, other in product([cache_entry, durable_entry], repeat=2):
        settings.CACHES = {"default": default, "other": other}
        assert is_reported(define()) == (default is cache_entry and other is durable_entry)
        assert not is_reported(define(meta={"using": "default"}))
        assert not is_reported(define(define(meta={"abstract": True, "using": "default"})))


def test_a_child_cannot_lose_the_alias_of_its_base(define: Define) -> None:
    base = define(meta={"abstract": True, "using": "other"})
    for parent in (base, define(base, meta={"abstract": True})):
        with pytest.raises(ConfigurationError, match="does not inherit using = 'other'"):
            define(parent)
    assert define(base, meta={"using": "default"}).objects.db == "default"


def test_the_name_of_a_database_selects_no_store(define: Define) -> None:
    model = define(meta={"using": "other"})
    thing = model.objects.create()
    for call in (model.objects.using, model.objects.db_manager, thing.delete, thing.refresh_from_db):
        with pytest.raises(InvalidArgument, match="using='default' names a database"):
            call("default")
    with pytest.raises(InvalidArgument, match="names a database"):
        thing.save(using="default")
    assert model._base_manager.using("default").get() == model._base_manager.db_manager("default").get() == thing


async def test_asave_runs_save_although_both_are_overridden(define: Define) -> None:
    def save(self: Any, **options: Any) -> None:
        self.n += 1
        kv.Model.save(self, **options)

    async def asave(self: Any, **options: Any) -> None:
        await kv.Model.asave(self, **options)

    model = define(n=f.IntegerField(default=0), save=save, asave=asave)
    await model().asave()
    await model.objects.acreate()
    assert [thing.n async for thing in model.objects.all()] == [1, 1]


def test_an_incomplete_key_makes_no_objects_equal(define: Define) -> None:
    model = define(meta={"key": ("a", "b")}, a=f.IntegerField(), b=f.IntegerField())
    assert model(a=1) != model(a=1)
    assert len({model(a=1, b=0), model(a=1, b=0)}) == 1
    with pytest.raises(TypeError):
        hash(model(a=1))


def test_in_bulk_after_values(define: Define) -> None:
    things = define(code=f.TextField(unique=True), n=f.IntegerField()).objects
    things.create(code="a", n=5)
    assert things.values().in_bulk() == {1: {"id": 1, "code": "a", "n": 5}}
    assert things.values("n").in_bulk([1, 2]) == {1: {"n": 5}}
    assert things.values_list("n", "code").in_bulk(field_name="code") == {"a": (5, "a")}
    assert things.values_list("n", flat=True).in_bulk(["a"], field_name="code") == {"a": 5}
    assert things.values_list("n", named=True).in_bulk()[1]._asdict() == {"pk": 1, "n": 5}


@pytest.fixture(params=["pre_save", "post_save", "pre_delete", "post_delete"])
def signal_name(request: pytest.FixtureRequest) -> Iterator[str]:
    both = [getattr(module, request.param) for module in (signals, kv)]
    earlier = [list(signal.receivers) for signal in both]
    yield request.param
    for signal, receivers in zip(both, earlier, strict=True):
        signal.receivers = receivers
        signal.sender_receivers_cache.clear()


@pytest.mark.parametrize("is_async_call", [False, True])
def test_receivers_of_djangos_signals_run_once(define: Define, signal_name: str, is_async_call: bool) -> None:
    model, calls = define(), []
    orm_signal = getattr(signals, signal_name)

    def own(signal: object, **sent: Any) -> None:
        calls.append("own" if signal is orm_signal else "another signal")

    async def awaited(**sent: Any) -> None:
        calls.append("awaited")

    def twice(**sent: Any) -> None:
        calls.append("twice")

    def general(**sent: Any) -> None:
        calls.append("general")

    async def write() -> None:
        await model.objects.acreate()
        await model.objects.all().adelete()

    orm_signal.connect(general)
    for receiver in (own, awaited, twice):
        orm_signal.connect(receiver, model)
    for _ in range(2):
        if is_async_call:
            asyncio.run(write())
        else:
            model.objects.create()
            model.objects.all().delete()
        assert sorted(calls) == ["awaited", "own", "twice"]
        calls.clear()
        getattr(kv, signal_name).connect(twice, model)


def test_a_subquery_of_the_orm_is_read_at_each_run(define: Define, db: None) -> None:
    grants = define(type_id=f.TextField(null=True)).objects
    first, second = (ContentType.objects.create(app_label="granted", model=name) for name in "ab")
    types = ContentType.objects.filter(app_label="granted")
    ids = grants.values("type_id")
    allowed, barred = types.filter(pk__in=ids), types.exclude(pk__in=ids)
    rank = f.Case(f.When(pk__in=grants.values(n=f.functions.Cast("type_id", f.IntegerField())), then=0), default=1)
    queries = [allowed, barred, types.filter(pk__in=allowed), types.order_by(rank, "pk")]
    assert [list(query.all()) for query in queries] == [[], [first, second], [], [first, second]]

    grants.create(type_id=str(second.pk))
    grants.create(type_id=None)
    assert [list(query.all()) for query in queries] == [[second], [first], [second], [second, first]]
    assert allowed.update(model="c") == 1
    with pytest.raises(kv.QueryError, match="can only follow __in"):
        list(types.filter(pk=ids))
    with pytest.raises(kv.QueryError, match="can only follow __in"):
        types.update(model=ids)


def test_a_query_with_a_subquery_can_be_pickled(embedded_alias: None, db: None) -> None:
    ContentType.objects.create(app_label="granted", model="ada")
    loaded = pickle.loads(pickle.dumps(ContentType.objects.filter(model__in=Person.objects.values("name"))))
    Person.objects.create(name="ada", email="a")
    assert loaded.all().count() == 1


def load(path: Path, rows: list[dict[str, Any]], *flags: str) -> None:
    path.write_text(json.dumps([{"model": "like_orm.thing", **row} for row in rows]))
    call_command("keyspace_load_models", str(path), *flags, "--skip-checks", verbosity=0)


def test_loading_drops_no_field_unasked(define: Define, tmp_path: Path) -> None:
    things = define(mobile=f.TextField()).objects
    things.create(mobile="stored")
    rows = [{"pk": 1, "fields": {"phone": "1"}}]
    with pytest.raises(CommandError, match=r"'phone'.*--ignorenonexistent"):
        load(tmp_path / "dump", rows)
    assert things.get().mobile == "stored"
    load(tmp_path / "dump", rows, "--ignorenonexistent", "--yes")
    assert things.get().mobile == ""


@pytest.mark.parametrize("key", [{}, {"id": f.UUIDField(primary_key=True, default=uuid.uuid4)}], ids=["id", "uuid"])
def test_loading_finds_objects_by_their_natural_keys(define: Define, tmp_path: Path, key: dict[str, Any]) -> None:
    class Plans(kv.Manager):
        def get_by_natural_key(self, code: str) -> Any:
            return self.get(code=code)

    body = {"code": f.TextField(), "n": f.IntegerField(), "natural_key": lambda self: (self.code,)}
    plans = define(objects=Plans(), **body, **key).objects
    basic = plans.create(code="basic", n=0)
    rows = [{"fields": {"code": code, "n": n}} for n, code in enumerate(["new", "basic", "new"])]
    load(tmp_path / "dump", rows, "--yes")
    assert sorted(plans.values_list("code", "n")) == [("basic", 1), ("new", 2)]
    assert plans.get(code="basic") == basic


def test_interactive_false_confirms_a_command(embedded_alias: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    cache.set("news", 1)
    with pytest.raises(CommandError, match="--yes"):
        call_command("keyspace_delete", "news", interactive=True, stdout=io.StringIO())
    call_command("keyspace_delete", "news", interactive=False, stdout=io.StringIO())
    assert cache.get("news") is None
