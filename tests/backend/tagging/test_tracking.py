"""``tags.track()``: its arguments, and how it meets connections, aliases and checks. Also see ``random_writes.py``."""

import logging
import os
import sqlite3
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import date
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.contrib.contenttypes.models import ContentType
from django.contrib.sessions.models import Session
from django.core.cache import cache, caches
from django.core.signals import request_finished, request_started
from django.db import OperationalError, connection, connections, models
from django.db.backends.signals import connection_created
from django.db.models.signals import class_prepared
from django.db.utils import ConnectionHandler
from django.http import HttpResponse
from django.template import Context, Template
from django.test import RequestFactory
from django.test.utils import CaptureQueriesContext, isolate_apps
from django.views.decorators.cache import cache_page

from django_keyspace import kv, tags
from django_keyspace.backend.per_request import serving
from django_keyspace.backend.tagging import middleware_order
from django_keyspace.backend.tagging.key_value_models import model_defined
from django_keyspace.backend.tagging.tables import excluded_fields, tracked_tags
from django_keyspace.backend.tagging.tracking import Tracker
from django_keyspace.backend.tagging.views import Views
from django_keyspace.checks.tags import check_tag_middleware, check_tracked_aliases
from django_keyspace.exceptions import ConfigurationError, InvalidArgument, NotANumber, UnknownOperation
from django_keyspace.kv.reads.matches import Matches
from tests.kv.scan_limits import use_reader
from tests.support.postgresql import running_postgresql

pytestmark = pytest.mark.django_db(transaction=True)

OURS = "django_keyspace.backend.KeyspaceCache"


@pytest.fixture(autouse=True)
def tracker(settings: Any, store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Tracker]:
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": store_folder}}
    settings.TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
    settings.MIDDLEWARE = ["django_keyspace.tags.TagMiddleware"]
    tracker = Tracker(tags._tracker._changed)
    monkeypatch.setattr(tags, "_tracker", tracker)
    yield tracker
    class_prepared.disconnect(tracker._add_late_model)
    connection_created.disconnect(tracker._install)
    connection.execute_wrappers[:] = [wrapper for wrapper in connection.execute_wrappers if wrapper is not tracker]
    tracked_tags.clear()
    excluded_fields.clear()
    model_defined.disconnect(tracker._add_late_key_value_model)


@pytest.fixture(scope="module")
def shop(django_db_setup: None, django_db_blocker: Any) -> Iterator[Any]:
    def model(name: str, base: type = models.Model, proxy: bool = False, **fields: object) -> Any:
        meta = type("Meta", (), {"app_label": "django_keyspace", "proxy": proxy})
        return type(name, (base,), {"__module__": __name__, "Meta": meta, **fields})

    with isolate_apps("django_keyspace"):
        label, rack = model("Label"), model("Rack", field=models.IntegerField(default=0))
        ware = model(
            "Ware",
            price=models.IntegerField(default=3),
            views=models.IntegerField(default=0),
            labels=models.ManyToManyField(label),
            rack=models.ForeignKey(rack, models.DO_NOTHING, null=True),
        )
        tool, deal = model("Tool", ware), model("Deal", ware, proxy=True)
    with django_db_blocker.unblock(), connection.schema_editor() as editor:
        for each in (label, rack, ware, tool):
            editor.create_model(each)
    yield SimpleNamespace(Label=label, Rack=rack, Ware=ware, Tool=tool, Deal=deal)
    with django_db_blocker.unblock(), connection.schema_editor() as editor:
        for each in (tool, ware, rack, label):
            editor.delete_model(each)


def drops(read: Callable[[], object], write: Callable[[], object]) -> bool:
    cache.delete("value")
    cache.get_or_set("value", read)
    assert "value" in cache
    write()
    return "value" not in cache


UPDATE_CACHE = "django.middleware.cache.UpdateCacheMiddleware"


@pytest.mark.parametrize("middleware", [[], [UPDATE_CACHE, "django_keyspace.tags.TagMiddleware"]])
@pytest.mark.parametrize("key", ["views.decorators.cache.cache_page..GET.abc", "template.cache.price.abc"])
def test_no_page_is_cached_outside_the_middleware(
    middleware: list[str], key: str, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    tags.track()
    settings.MIDDLEWARE = middleware
    monkeypatch.setattr(serving, "_serving_process", None)
    cache.set(key, "of a worker")
    assert cache.get(key) == "of a worker"
    monkeypatch.setattr(serving, "_serving_process", os.getpid())
    cache.set(key, "of a test that overrides MIDDLEWARE")
    assert cache.get(key) is None
    monkeypatch.setattr(middleware_order, "are_settings_overridden", lambda: False)
    with pytest.raises(ConfigurationError, match="TagMiddleware' first"):
        cache.set(key, "of a site")
    assert cache.set("plain", 1)


@pytest.mark.parametrize("source", ["{{ declare }}", "{% load keyspace %}{% depends_on 'prices' %}"])
@pytest.mark.parametrize("middleware", [[], [UPDATE_CACHE, "django_keyspace.tags.TagMiddleware"]])
def test_a_page_that_declares_tags_is_not_cached_outside_the_middleware(
    source: str, middleware: list[str], settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.MIDDLEWARE = middleware
    monkeypatch.setattr(middleware_order, "are_settings_overridden", lambda: False)

    @cache_page(60)
    def page(request: Any, text: str) -> HttpResponse:
        return HttpResponse(Template(text).render(Context({"declare": partial(tags.depends_on, "prices")})))

    def visit(path: str, text: str) -> str:
        request_started.send(None)
        try:
            return page(RequestFactory().get(path), text).text
        finally:
            request_finished.send(None)

    with pytest.raises(ConfigurationError, match="TagMiddleware' first"):
        visit("/price", source)
    assert [visit("/about", text) for text in ("old", "new")] == ["old", "old"]


class Racer(kv.Model):
    name = models.CharField(max_length=9, primary_key=True)
    score = models.IntegerField(default=0, db_index=True)
    views = models.IntegerField(default=0)

    class Meta:
        app_label = "django_keyspace"


class Heat(kv.Model):
    day = models.DateField()
    lane = models.UUIDField(default=uuid.uuid4)
    score = models.IntegerField(default=0)

    class Meta:
        app_label = "django_keyspace"
        key = ("day", "lane")


tags.register(Heat)


def in_transaction(obj: Any) -> None:
    with kv.atomic():
        obj.incr("score")


OBJECT_WRITES: dict[str, Callable[[Any], object]] = {
    "save": lambda obj: obj.save(),
    "delete": lambda obj: obj.delete(),
    "incr": lambda obj: obj.incr("score"),
    "aincr": lambda obj: async_to_sync(obj.aincr)("score"),
    "update": lambda obj: type(obj).objects.filter(score=1).update(score=2),
    "delete by query": lambda obj: type(obj).objects.filter(score=1).delete(),
    "bulk_update": lambda obj: type(obj).objects.bulk_update([obj], ["score"]),
    "kv.atomic": in_transaction,
}


@pytest.mark.parametrize("name", OBJECT_WRITES)
def test_key_value_models_are_tracked(name: str) -> None:
    tags.track()
    for read in (lambda: Racer.objects.get(pk="ada").score, Racer.objects.count, Racer.objects.filter(pk="bob").exists):
        Racer.objects.all().delete()
        racer = Racer.objects.create(name="ada", score=1)
        assert drops(read, partial(OBJECT_WRITES[name], racer))


@pytest.mark.parametrize("name", OBJECT_WRITES)
def test_a_write_of_a_registered_key_value_model_invalidates_its_own_objects(name: str) -> None:
    heat, other = (Heat.objects.create(day=date(2030, 1, 2), score=score) for score in (1, 5))
    for key, tag in {"heat": heat, "other": other, "class": Heat}.items():
        cache.set(key, 1, tags=[tag])
    OBJECT_WRITES[name](heat)
    assert list(cache.get_many(["heat", "other", "class"])) == ["other"]


@pytest.mark.parametrize("excluded", [Racer, "django_keyspace.Racer", "django_keyspace.Racer.views"])
def test_key_value_models_and_their_fields_can_be_excluded(excluded: object) -> None:
    tags.track(exclude=[excluded])
    racer = Racer.objects.create(name="ada")
    assert not drops(Racer.objects.count, lambda: racer.incr("views"))
    assert drops(Racer.objects.count, lambda: racer.incr("score")) == str(excluded).endswith("views")


def test_values_expire_with_their_objects() -> None:
    tags.track()
    racer = Racer(name="ada")
    racer.save(timeout=100)
    cache.set("declared", 1, None, tags=[racer])
    cache.set("shorter", 1, 50, tags=[racer])
    cache.get_or_set("read", lambda: list(Racer.objects.values_list("name")), 600)
    cache.get_or_set("derived", lambda: cache.get("declared"), 600, lock=True)
    assert all(50 < cache.ttl(key) <= 101 for key in ("declared", "read", "derived")) and cache.ttl("shorter") <= 50
    assert cache.get_or_set("declared", 2, tags=[racer]) == 1


class Hold(kv.Model):
    hall = models.IntegerField(db_index=True)
    row = models.IntegerField(db_index=True, default=0)

    class Meta:
        app_label, using, timeout = "django_keyspace", "default", 500


def in_block(query: Callable[[], object]) -> object:
    with kv.atomic():
        return query()


COUNTS: dict[str, tuple[Callable[[], object], object]] = {
    "count": (Hold.objects.count, 41),
    "indexed": (Hold.objects.filter(hall=1).count, 21),
    "slice": (Hold.objects.all()[30:].count, 11),
    "exists": (Hold.objects.filter(hall=1).exists, True),
    "aggregate": (lambda: Hold.objects.aggregate(a=models.Count("*"), b=models.Count("pk")), {"a": 41, "b": 41}),
    "groups": (
        lambda: list(Hold.objects.values_list("hall").annotate(models.Count("pk")).order_by("hall")),
        [(0, 20), (1, 21)],
    ),
    "distinct": (Hold.objects.values("hall").distinct().count, 2),
    "probed": (Hold.objects.filter(hall=1, row=0).count, 21),
    "union": (Hold.objects.filter(models.Q(hall=1) | models.Q(row=7)).count, 21),
    "keys": (Hold.objects.filter(pk__in=range(30)).count, 29),
    "few": (Hold.objects.filter(pk__lt=4, hall=1).count, 2),
    "transaction": (lambda: in_block(Hold.objects.filter(hall=1).count), 21),
}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("reader", ["store", "pages", "node of 0.20.0"])
@pytest.mark.parametrize("name", COUNTS)
def test_counts_expire_with_their_objects(monkeypatch: pytest.MonkeyPatch, name: str, reader: str) -> None:
    query, expected = COUNTS[name]
    tags.track()
    Hold.objects.create(hall=1).touch(100)
    Hold.objects.bulk_create(Hold(hall=number % 2) for number in range(40))
    use_reader(monkeypatch, Hold, reader)
    if reader == "node of 0.20.0":
        send = Hold._storage()._send_operation

        def refuse_the_question(*call: Any) -> Any:
            if "count_expiring" in repr(call):
                raise UnknownOperation("There is no scan 'count_expiring'.")
            return send(*call)

        monkeypatch.setattr(Hold._storage(), "_send_operation", refuse_the_question)
    assert cache.get_or_set("value", query, 600) == query() == expected
    assert 50 < cache.ttl("value") <= 101


@pytest.mark.parametrize("name", ["count", "indexed", "slice", "aggregate", "groups", "distinct", "probed", "keys"])
def test_a_request_counts_expiring_objects_without_loading_them(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    query, expected = COUNTS[name]
    tags.track()
    Hold(hall=1).save(timeout=100)
    Hold.objects.bulk_create(Hold(hall=number % 2) for number in range(40))
    monkeypatch.delattr(Matches, "next_page")

    def view(request: object) -> HttpResponse:
        cache.set("value", query(), 600, tags=["holds"])
        return HttpResponse()

    tags.TagMiddleware(view)(RequestFactory().post("/"))
    assert cache.get("value") == expected
    assert 50 < cache.ttl("value") <= 101


def test_a_count_outlives_the_objects_that_it_leaves_out() -> None:
    tags.track()
    Hold(hall=0).save(timeout=100)
    Hold(hall=1, row=1).save(timeout=100)
    Hold.objects.bulk_create(Hold(hall=1) for _ in range(40))
    assert cache.get_or_set("value", Hold.objects.filter(hall=1, row=0).count, 600) == 40
    assert 400 < cache.ttl("value") <= 501


def test_a_model_is_a_tag_only_once_its_changes_invalidate() -> None:
    with pytest.raises(InvalidArgument, match=r"tags.register\(\) or tags.track\(\)"):
        cache.set("count", 0, tags=[Racer])
    count = cache.memoize(prefix="count", tags=[Racer])(lambda: 0)  # a module may be imported before ready()
    tags.track()
    assert count() == 0 and cache.tags_of(count.cache_key()) == ["django_keyspace.racer"]


def test_all_models_but_sessions_are_tracked_unless_these_are_named() -> None:
    tags.track()
    assert "contenttypes.contenttype" in tracked_tags
    assert not drops(Session.objects.count, Session.objects.all().delete)
    tags.track("sessions")
    assert drops(Session.objects.count, Session.objects.all().delete)


@pytest.mark.parametrize(
    "name", ["contenttypes", "contenttypes.ContentType", ContentType, apps.get_app_config("contenttypes")], ids=str
)
def test_apps_and_models_are_named_in_several_ways(name: object) -> None:
    tags.track(name)
    assert tracked_tags == {"contenttypes.contenttype"}
    tags.track("sessions", exclude=name)
    assert tracked_tags == {"sessions.session"}


@pytest.mark.parametrize(
    ("included", "excluded", "expected"),
    [
        ("Tool", "", "tool ware ware_labels"),
        ("Deal", "", "ware ware_labels"),
        ("Label", "", "label ware_labels"),
        ("Rack", "", "rack"),
        ("Label Tool", "Deal", "label tool"),
        ("Tool", "Tool Label", "ware ware_labels"),
    ],
)
def test_a_model_brings_its_parents_and_relations(shop: Any, included: str, excluded: str, expected: str) -> None:
    tags.track(*map(vars(shop).get, included.split()), exclude=map(vars(shop).get, excluded.split()))
    assert tracked_tags == {f"django_keyspace.{name}" for name in expected.split()}


@pytest.mark.parametrize(
    "name",
    ["shopp", "", "sessions.Sesion", "sessions.Session.dat", "django.contrib.sessions", 7, models.Model, kv.Model],
)
def test_an_unknown_name_is_refused_and_changes_nothing(name: object) -> None:
    for call in (lambda: tags.track("sessions", name), lambda: tags.track(exclude=[name])):
        with pytest.raises(InvalidArgument, match="Use a model class"):
            call()
    assert not tracked_tags and tags._tracker not in connection.execute_wrappers


def test_a_single_field_and_an_early_call_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidArgument, match="Name its model"):
        tags.track("sessions.Session.expire_date")
    with monkeypatch.context() as patch, pytest.raises(InvalidArgument, match=r"AppConfig\.ready"):
        patch.setattr(apps, "models_ready", False)
        tags.track()


def test_excluded_fields(shop: Any) -> None:
    tags.track(shop.Ware, ContentType, exclude=[shop.Tool.views, shop.Ware.labels, "contenttypes.ContentType.model"])
    ware, count = shop.Ware.objects.create(), shop.Ware.objects.count
    assert not drops(count, lambda: shop.Ware.objects.update(views=models.F("views") + 1))
    assert not drops(count, lambda: ware.save(update_fields=["views"]))
    assert not drops(ware.labels.count, ware.labels.create)
    assert not drops(ContentType.objects.count, lambda: ContentType.objects.filter(pk=0).update(model=""))
    assert drops(count, lambda: shop.Ware.objects.update(views=1, price=4))


def test_tracking_spares_a_field_that_register_excludes(shop: Any) -> None:
    tags.track(shop.Rack, Racer)
    assert drops(shop.Rack.objects.count, lambda: shop.Rack.objects.update(field=1))
    with patch.object(tags._registry, "add"):  # a registration would outlast the test
        tags.register(shop.Rack, Racer, exclude=["field", "views"])
    assert not drops(shop.Rack.objects.count, lambda: shop.Rack.objects.update(field=2))
    racer = Racer.objects.create(name="ada")
    assert not drops(Racer.objects.count, lambda: racer.incr("views"))
    calls = iter(range(9))
    memoized = cache.memoize(prefix="rank")(lambda racer: next(calls))
    assert [memoized(Racer(name="ada", **values)) for values in ({}, {"views": 1}, {"score": 1})] == [0, 0, 1]


@pytest.mark.parametrize(
    ("kind", "is_excluded", "follows"), [("VIEW", False, True), ("VIEW", True, False), ("TABLE", False, False)]
)
def test_an_sql_view_depends_on_every_tracked_table(shop: Any, kind: str, is_excluded: bool, follows: bool) -> None:
    with isolate_apps("django_keyspace"):

        class Report(models.Model):
            class Meta:
                app_label, db_table, managed = "django_keyspace", "report", False

    tags.track(shop.Ware, Report, exclude=[Report] * is_excluded)
    with pytest.raises(OperationalError):  # as before a migration
        cache.get_or_set("value", Report.objects.count)
    connection.cursor().execute(f"CREATE {kind} report AS SELECT id FROM {shop.Ware._meta.db_table}")
    try:
        with CaptureQueriesContext(connection) as queries:
            cache.get_or_set("value", Report.objects.count)
        assert len(queries) == 1
        assert drops(Report.objects.count, shop.Ware.objects.create) is follows
        assert not drops(Report.objects.count, shop.Rack.objects.create)
    finally:
        connection.cursor().execute(f"DROP {kind} report")


@pytest.mark.slow
def test_views_are_recognized_on_postgresql(django_db_blocker: Any) -> None:
    with running_postgresql() as port, django_db_blocker.unblock():
        entry = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port}
        handler = ConnectionHandler({"default": entry | {"NAME": "postgres", "USER": "postgres"}})
        with closing(handler["default"]) as database, database.cursor() as cursor:
            cursor.execute("CREATE SCHEMA reports; CREATE TABLE plain (id integer)")
            for name in ("VIEW sales", 'VIEW "Totals"', "VIEW reports.daily", "MATERIALIZED VIEW frozen"):
                cursor.execute(f"CREATE {name} AS SELECT id FROM plain")
            tables = ["sales", "Totals", '"reports"."daily"', 'reports"."daily', "plain", "frozen", "missing"]
            views = Views()
            assert [table for table in tables if views.is_view(database, table)] == tables[:4]


def test_a_delete_reaches_tables_whose_cascade_is_left_to_the_database(shop: Any) -> None:
    tags.track(shop.Ware)
    assert not drops(shop.Ware.objects.count, shop.Rack.objects.create)
    assert drops(shop.Ware.objects.count, shop.Rack.objects.all().delete)


def test_an_object_stands_for_its_table(shop: Any) -> None:
    tags.track(shop.Ware)
    ware = shop.Ware.objects.create()
    assert drops(lambda: tags.depends_on(ware), lambda: shop.Ware.objects.update(price=4))
    assert drops(shop.Ware.objects.count, lambda: tags.invalidate(ware))


def test_a_model_that_is_defined_later_is_tracked(monkeypatch: pytest.MonkeyPatch) -> None:
    tags.track()
    monkeypatch.setitem(apps.all_models, "late", {})
    type("Note", (models.Model,), {"__module__": __name__, "Meta": type("Meta", (), {"app_label": "late"})})
    cache.get_or_set("value", lambda: connection.cursor().execute("SELECT 1 AS late_note").fetchall())
    assert cache.tags_of("value") == ["late.note"]


def test_a_fragment_depends_on_a_cached_value_that_its_view_has_read(shop: Any) -> None:
    def render() -> str:
        with tags.computation():
            context = Context({"count": cache.get_or_set("count", shop.Label.objects.count)})
            return Template("{% load cache %}{% cache 600 labels %}{{ count }}{% endcache %}").render(context)

    tags.track(shop.Label)
    count = cache.get_or_set("count", shop.Label.objects.count)
    assert render() == str(count)
    shop.Label.objects.create()
    assert render() == str(count + 1)


def test_a_fragment_depends_on_the_tables_of_a_view_with_too_many_tags(shop: Any) -> None:
    def render() -> str:
        with tags.computation():
            tags.depends_on(map(str, range(tags.TAGS_MAX + 1)))
            context = Context({"count": shop.Label.objects.count()})
            return Template("{% load cache %}{% cache 600 labels %}{{ count }}{% endcache %}").render(context)

    tags.track(shop.Label)
    count = int(render())
    shop.Label.objects.create()
    assert render() == str(count + 1)


@pytest.mark.parametrize("options", [{}, {"lock": True}, {"stale_timeout": 60}], ids=str)
def test_a_queryset_that_runs_only_when_it_is_pickled_is_tracked(options: dict[str, Any]) -> None:
    tags.track(ContentType)
    memoized = cache.memoize(prefix="labels", **options)(ContentType.objects.all)
    for name in "ab":
        ContentType.objects.create(model=name)
        found = [
            cache.get_or_set("called", ContentType.objects.all, **options),
            cache.get_or_set("given", ContentType.objects.all(), **options),
            memoized(),
        ]
        assert list(map(len, found)) == [ContentType.objects.count()] * 3
    assert cache.tags_of("called") == cache.tags_of("given") == ["contenttypes.contenttype"]


def test_async_queries_and_other_threads_are_tracked(shop: Any) -> None:
    def write() -> None:
        with closing(connections["default"]):
            shop.Label.objects.create()

    tags.track(shop.Label)
    async_to_sync(cache.aget_or_set)("count", shop.Label.objects.acount)
    assert cache.tags_of("count") == ["django_keyspace.label"]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(write).result()
    assert "count" not in cache


def test_the_wrapper_is_installed_once_and_outlasts_a_block_of_another(tracker: Tracker) -> None:
    with connection.execute_wrapper(lambda execute, *arguments: execute(*arguments)):
        tags.track()
    connection.close()
    connection.ensure_connection()
    assert [wrapper for wrapper in connection.execute_wrappers if wrapper is not tags._registry._bulk_writes] == [
        tracker
    ]


def test_sqlite_has_committed_a_write_with_returning_before_the_invalidation(shop: Any, tracker: Tracker) -> None:
    def look(*arguments: object) -> None:
        with closing(sqlite3.connect(connection.settings_dict["NAME"])) as other:
            seen.extend(other.execute("SELECT id FROM django_keyspace_label WHERE id < 0"))

    seen: list[object] = []
    tracker._changed = look
    tags.track(shop.Label)
    with connection.cursor() as cursor:
        result = cursor.execute("INSERT INTO django_keyspace_label VALUES (-4), (-3), (-2), (-1) RETURNING id")
        assert len(seen) == 4
        assert [result.fetchone(), *cursor.fetchmany(2), *cursor] == seen
        assert (cursor.fetchall(), cursor.fetchone(), cursor.rowcount) == ([], None, 4)
        cursor.execute("SELECT 7")
        assert cursor.fetchall() == [(7,)]


def test_incr_says_why_it_refuses_a_number_that_a_query_has_tagged() -> None:
    tags.track(ContentType)
    cache.get_or_set("count", ContentType.objects.count)
    with pytest.raises(NotANumber, match=r"has tags.*tracked table.*with add"):
        cache.incr("count")


def test_an_alias_that_is_not_evictable_still_stores_values_that_query(
    shop: Any, settings: Any, tmp_path: Path
) -> None:
    lasting = {"BACKEND": OURS, "LOCATION": tmp_path / "lasting", "OPTIONS": {"evictable": False}}
    settings.CACHES = {**settings.CACHES, "lasting": lasting}
    tags.track(shop.Label)
    count = caches["lasting"].get_or_set("count", shop.Label.objects.count)
    shop.Label.objects.create()
    assert caches["lasting"].incr("count") == count + 1


def test_the_log_names_the_table_and_the_statement_but_no_values(shop: Any, caplog: pytest.LogCaptureFixture) -> None:
    tags.track(shop.Ware)
    with caplog.at_level(logging.DEBUG, "django_keyspace.tags"):
        shop.Ware.objects.count()
        shop.Ware.objects.update(price=1234)
    assert caplog.messages == [
        'A write invalidates django_keyspace.ware: UPDATE "django_keyspace_ware" SET "price" = %s'
    ]


@pytest.mark.parametrize("level", [logging.ERROR, logging.DEBUG])
def test_a_log_handler_may_write_a_tracked_table_in_an_outage(
    shop: Any,
    settings: Any,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    level: int,
) -> None:
    (tmp_path / "file").touch()
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": tmp_path / "file" / "cache"}}
    tags.track(shop.Label, shop.Rack)
    count = shop.Rack.objects.count()
    tags._log.forget()
    with monkeypatch.context() as patch, caplog.at_level(level, "django_keyspace"):
        patch.setattr(caplog.handler, "emit", lambda record: shop.Rack.objects.create())
        shop.Label.objects.create()
    assert 1 <= shop.Rack.objects.count() - count <= 4


def test_checks_find_what_would_leave_pages_stale(settings: Any, tmp_path: Path) -> None:
    settings.ROOT_URLCONF, settings.MIDDLEWARE = "tests.backend.tagging.pages", []
    settings.CACHES = {
        "default": settings.CACHES["default"],
        "lasting": {"BACKEND": OURS, "LOCATION": tmp_path / "lasting", "OPTIONS": {"evictable": False}},
        "template_fragments": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    }
    assert check_tag_middleware() == check_tracked_aliases() == []
    tags.track()
    assert [message.id for message in check_tag_middleware()] == ["keyspace.W012"]
    (fragments,) = check_tracked_aliases()
    settings.CACHE_MIDDLEWARE_ALIAS = "lasting"
    pages, _ = check_tracked_aliases()
    assert "'template_fragments'" in fragments.msg and "'lasting'" in pages.msg
