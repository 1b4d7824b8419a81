"""Tags with Django's pages, fragments, sessions, models and transactions."""

import asyncio
import contextlib
import contextvars
import logging
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches
from django.core.cache.utils import make_template_fragment_key
from django.db import connection, models, transaction
from django.db.models.signals import post_delete
from django.template import Context, Template
from django.test import AsyncClient, Client
from django.test.utils import isolate_apps

from django_keyspace import kv, tags
from django_keyspace.backend.tagging import computations
from django_keyspace.backend.tagging.names import is_registered, names_of
from django_keyspace.checks.tags import check_tag_middleware
from django_keyspace.exceptions import InvalidArgument, NoConnection, NotSupported
from django_keyspace.kyoto import KT_NONE, KyotoTycoon, TokyoTyrant
from django_keyspace.store.records import tag_records
from django_keyspace.store.records.record import pack_header
from django_keyspace.testing import running_node
from tests.backend.tagging.pages import PAGE, data
from tests.support.waiting import await_condition

OURS = "django_keyspace.backend.KeyspaceCache"
MIDDLEWARE = "django_keyspace.tags.TagMiddleware"
UPDATE, FETCH = (f"django.middleware.cache.{name}CacheMiddleware" for name in ("Update", "FetchFrom"))


@pytest.fixture(autouse=True)
def _site(settings: Any, location: str) -> None:
    computations.note_use()
    data.clear()
    data.update(title="Pear", price="3", footer="old")
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": location}}
    settings.MIDDLEWARE = [MIDDLEWARE]
    settings.ROOT_URLCONF = "tests.backend.tagging.pages"
    settings.TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]


def get(url: str) -> str:
    return Client().get(url).content.decode()


@pytest.mark.parametrize("setup", ["decorator", "site-wide", "fragments elsewhere"])
def test_pages_and_fragments_get_the_tags_of_what_they_show(settings: Any, setup: str, tmp_path: Path) -> None:
    url = "/" if setup == "site-wide" else "/cached/"
    if setup == "site-wide":
        settings.MIDDLEWARE = [MIDDLEWARE, UPDATE, FETCH]
    elif setup == "fragments elsewhere":
        settings.CACHES = {**settings.CACHES, "template_fragments": {"BACKEND": OURS, "LOCATION": tmp_path / "other"}}
    assert get(url) == "Pear 3 old"
    data.update(title="Plum", price="4", footer="new")
    assert get(url) == "Pear 3 old"
    tags.invalidate("title")
    assert get(url) == "Plum 3 old"
    tags.invalidate("price")  # the page has this tag from a cached fragment
    assert get(url) == "Plum 4 old"


def test_async_pages() -> None:
    async def visit() -> list[bytes]:
        seen = [(await AsyncClient().get("/async/")).content]
        data["price"] = "4"
        seen.append((await AsyncClient().get("/async/")).content)
        await tags.ainvalidate("price")
        return [*seen, (await AsyncClient().get("/async/")).content]

    assert asyncio.run(visit()) == [b"3", b"3", b"4"]


def test_page_invalidated_during_rendering_is_not_cached() -> None:
    def change() -> None:
        data["title"] = "Plum"
        thread = threading.Thread(target=tags.invalidate, args=["title"])
        thread.start()
        thread.join()

    data["meanwhile"] = change
    assert [get("/cached/"), get("/cached/")] == ["Pear 3 old", "Plum 3 old"]


def test_sessions_inherit_no_tags(settings: Any) -> None:
    settings.MIDDLEWARE = [MIDDLEWARE, "django.contrib.sessions.middleware.SessionMiddleware"]
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.cache"
    client = Client()
    client.get("/login/")
    tags.invalidate("title", "price")
    assert client.session["user"] == 7


def test_fragments_outside_a_request_get_their_tags_and_a_failed_one_does_no_harm() -> None:
    def render() -> None:
        with pytest.raises(InvalidArgument):
            Template("{% load cache keyspace %}{% cache 9 bad %}{% depends_on 'x' 1 %}{% endcache %}").render(Context())
        Template(PAGE).render(Context({"data": data}))
        tags.depends_on("leaked")
        get("/cached/")

    thread = threading.Thread(target=render)
    thread.start()
    thread.join()
    assert [cache.tags_of(make_template_fragment_key(name)) for name in ("outer", "footer")] == [["price"], []]
    (page,) = cache.keys("views.decorators.cache.cache_page.*")
    assert cache.tags_of(page) == ["price", "title"]


def test_memoize_takes_tags_or_a_function() -> None:
    fixed = cache.memoize(prefix="fixed", tags="price")(lambda: data["price"])
    varying = cache.memoize(prefix="varying", tags=lambda name: [name])(lambda name: data[name])
    assert (fixed(), varying("price"), varying("title")) == ("3", "3", "Pear")
    data.update(price="4", title="Plum")
    cache.invalidate_tags("price")
    assert (fixed(), varying("price"), varying("title")) == ("4", "4", "Pear")


def test_tags_belong_to_a_key_prefix_and_need_an_evictable_alias(settings: Any, location: str) -> None:
    entry = {"BACKEND": OURS, "LOCATION": location}
    kept = {**entry, "KEY_PREFIX": "kept", "OPTIONS": {"evictable": False}}
    settings.CACHES = {"default": entry, "other": {**entry, "KEY_PREFIX": "other"}, "kept": kept}
    caches["other"].set("k", 1, tags="t")
    cache.set("k", 1, tags="t", version=5)
    cache.invalidate_tags("t")
    assert (caches["other"].get("k"), cache.get("k", version=5)) == (1, None)
    with pytest.raises(NotSupported, match="evictable"):
        caches["kept"].set("k", 1, tags="t")
    assert caches["kept"].get_or_set("k", lambda: caches["other"].get("k")) == 1
    assert caches["kept"].get("k") is None


def test_a_page_beyond_the_limit_is_served_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    data["meanwhile"] = lambda: tags.depends_on(map(str, range(tags.TAGS_MAX)))
    with caplog.at_level(logging.ERROR):
        assert get("/cached/") == "Pear 3 old"
    assert "at most 10,000 tags" in caplog.text
    data["title"] = "Plum"
    assert get("/cached/") == "Plum 3 old"


def test_the_other_apis_do_not_reveal_an_invalidated_value(location: str) -> None:
    cache.set("k", "outdated", tags="t")
    cache.invalidate_tags("t")
    tycoon, tyrant = KyotoTycoon(location, serializer=KT_NONE), TokyoTyrant(location, serializer=KT_NONE)
    found = [client.get(":1:k") or client.get_bulk([":1:k"]) for client in (tycoon, tyrant)]
    assert "outdated" not in repr([found, tyrant.get_part(":1:k"), tyrant.misc("getlist", [":1:k"])])
    assert found[0] == {}


def test_a_stored_sample_of_format_1_is_read() -> None:
    tag = pack_header(1, 4, 0, 7, 0, 0) + bytes(12)
    record = pack_header(32, 4, 0, 8, 0, 0) + bytes.fromhex(
        "013938b26320a7029eb7f1862eb88409f20e000000ff746167733a74fd707269636573"
        "0204c7a78b3b000000000000000000000000000000000000000074657874"
    )
    assert tag_records.is_tagged(record) and tag_records.is_current(record, [tag])
    assert (tag_records.tag_names(record), cache._decode(tag_records.Current(record))) == (["prices"], "text")


def test_the_check_finds_a_missing_or_late_middleware(settings: Any) -> None:
    for middleware, expected in [([MIDDLEWARE, UPDATE], []), ([], ["W012"]), ([UPDATE, MIDDLEWARE], ["W013"])]:
        settings.MIDDLEWARE = middleware
        assert [message.id.removeprefix("keyspace.") for message in check_tag_middleware()] == expected


class UpdateCacheMiddleware:
    """Like that of wagtail-cache, it stores pages under Django's keys without inheriting from Django's class."""


def test_the_cache_middleware_of_another_package_counts_too(settings: Any) -> None:
    page_cache = f"{__name__}.UpdateCacheMiddleware"
    settings.MIDDLEWARE = [page_cache, MIDDLEWARE]
    assert [message.id for message in check_tag_middleware()] == ["keyspace.W013"]
    settings.MIDDLEWARE = [MIDDLEWARE, page_cache]
    assert check_tag_middleware() == []


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.parametrize("location", ["embedded"], indirect=True)
@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_an_invalidation_during_an_outage_is_repeated(settings: Any, on_error: str) -> None:
    with running_node() as node:
        entry = {"BACKEND": OURS, "LOCATION": node.location, "OPTIONS": {"on_error": on_error}}
        settings.CACHES = {"default": entry, "reader": {**entry, "OPTIONS": {"timeout_ms": 20_000}}}
        cache.set_many({"k": 1}, tags="t")
        cache.set("other", 1, tags="other")
        node.stop()
        with pytest.raises(NoConnection) if on_error == "raise" else contextlib.nullcontext():
            assert cache.invalidate_tags("t") is False
        node.start()
        await_condition(lambda: caches["reader"].get_many(["k", "other"]) == {"other": 1})


# ------------------------------------------------------------------------------------------------- models


@pytest.fixture(scope="module")
def shop(django_db_setup: None, django_db_blocker: Any) -> Iterator[Any]:
    with isolate_apps("django_keyspace"):

        class Base(models.Model):
            class Meta:
                abstract = True
                app_label = "django_keyspace"

        @tags.register
        class Product(Base):
            topics = models.ManyToManyField("UnregisteredTopic")

        class UnregisteredTopic(Base):
            """A registration goes by the label and lasts for the process, so no other test may use this name."""

        class Book(Product):
            class Meta:
                app_label = "django_keyspace"

        class Offer(Product):
            class Meta:
                proxy = True
                app_label = "django_keyspace"

    with django_db_blocker.unblock(), connection.schema_editor() as editor:
        for model in (UnregisteredTopic, Product, Book):
            editor.create_model(model)
    yield Product, UnregisteredTopic, Book, Offer
    with django_db_blocker.unblock(), connection.schema_editor() as editor:
        for model in (Book, Product, UnregisteredTopic):
            editor.delete_model(model)


def cached(*things: object) -> list[bool]:
    return [cache.has_key(str(number)) for number in range(len(things))]


def cache_all(*things: object) -> tuple[object, ...]:
    for number, thing in enumerate(things):
        # An unregistered model is refused as a tag, but the ends of a registered one's relations are still invalidated.
        cache.set(str(number), 1, tags=[thing] if is_registered(thing) else names_of(thing))
    assert all(cached(*things))
    return things


@pytest.mark.django_db
def test_saving_and_deleting_invalidate_the_object_and_its_class(shop: Any) -> None:
    product, topic, book, offer = shop
    pear, plum, novel = product.objects.create(), product.objects.create(), book.objects.create()
    for change in (pear.save, offer.objects.get(pk=pear.pk).save, product.objects.filter(pk=pear.pk).delete):
        things = cache_all(product(pk=str(pear.pk)), product, plum, topic)
        change()
        assert cached(*things) == [False, False, True, True]
    for change in (novel.save, novel.product_ptr.save):
        things = cache_all(novel, novel.product_ptr, book, plum)
        change()
        assert cached(*things) == [False, False, False, True]
    assert not post_delete.has_listeners(topic), "other models keep their fast deletes"
    with pytest.raises(InvalidArgument, match="Save it first"):
        tags.depends_on(product())


@pytest.mark.django_db
def test_changed_relations_invalidate_both_sides(shop: Any) -> None:
    product, topic, _, _ = shop
    pear, plum, fruit = product.objects.create(), product.objects.create(), topic.objects.create()
    for change in (
        lambda: pear.topics.add(fruit),
        fruit.product_set.clear,
        lambda: fruit.product_set.add(pear),
        pear.topics.clear,
    ):
        things = cache_all(pear, fruit, plum)
        change()
        assert cached(*things) == [False, False, True]


@pytest.mark.django_db(transaction=True)
def test_the_commit_invalidates_and_uncommitted_data_is_never_cached(shop: Any) -> None:
    pear = shop[0].objects.create()
    cache.set("k", "committed", tags=pear)
    seen = []

    def read_elsewhere() -> None:
        # On Python's free-threaded build, a thread would inherit this context, and with it the pending invalidations.
        thread = threading.Thread(target=contextvars.Context().run, args=[lambda: seen.append(cache.get("k"))])
        thread.start()
        thread.join()

    def preview() -> str:
        with transaction.atomic():
            pear.save()
            transaction.set_rollback(True)
        return "rolled back"

    assert cache.get_or_set("preview", preview, tags="anything") == "rolled back"
    assert cache.get_many(["k", "preview"]) == {"k": "committed"}
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        pear.save()
        assert cache.get("k") is None
        read_elsewhere()
        cache.set("uncommitted", 1, tags="anything")
    read_elsewhere()
    assert seen == ["committed", None] and cache.get("uncommitted") is None
    assert cache.get_or_set("k", "new", tags=pear) == "new" == cache.get("k")


@pytest.mark.django_db(transaction=True)
def test_a_thread_that_inherits_the_context_misses_what_the_transaction_has_outdated(shop: Any) -> None:
    pear = shop[0].objects.create()
    cache.set("k", "committed", tags=pear)
    seen = []
    with transaction.atomic():
        pear.save()
        thread = threading.Thread(target=contextvars.copy_context().run, args=[lambda: seen.append(cache.get("k"))])
        thread.start()
        thread.join()
        transaction.set_rollback(True)
    assert seen == [None] and cache.get("k") == "committed"


@pytest.mark.django_db(transaction=True)
def test_an_invalidation_in_a_transaction_is_repeated_at_its_commit() -> None:
    with transaction.atomic():
        cache.invalidate_tags("prices")
        thread = threading.Thread(target=lambda: cache.set("k", "from before the commit", tags="prices"))
        thread.start()
        thread.join()
    assert cache.get("k") is None


def test_key_value_models_can_be_registered() -> None:
    @tags.register
    class TaggedPlayer(kv.Model):
        class Meta:
            app_label = "django_keyspace"

    player, other = TaggedPlayer.objects.create(), TaggedPlayer.objects.create()
    for change in (lambda: player.save(force=True), lambda: asyncio.run(player.adelete())):
        things = cache_all(player, TaggedPlayer, other)
        change()
        assert cached(*things) == [False, False, True]
    other.delete()
