"""A value whose tags or start are not known is not stored, and the others are."""

import asyncio
import contextlib
import contextvars
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from django.core.cache import cache, caches
from django.core.cache.utils import make_template_fragment_key
from django.db import DatabaseError, connection, connections, transaction
from django.http import HttpResponse
from django.template import Context, Template
from django.test import RequestFactory
from django.views.decorators.cache import cache_page

from django_keyspace import tags
from django_keyspace.backend.methods import tagger
from django_keyspace.backend.outages import pending_deletes
from django_keyspace.backend.tagging import computations
from django_keyspace.exceptions import ConfigurationError, NoConnection
from tests.support.waiting import await_condition

OURS = "django_keyspace.backend.KeyspaceCache"
FRAGMENT = make_template_fragment_key("price")


@pytest.fixture(autouse=True)
def _site(settings: Any, store_folder: Path) -> None:
    computations.note_use()
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": str(store_folder)}}
    settings.TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]


def render(price: object) -> str:
    text = "{% load cache keyspace %}{% cache 600 price %}{% depends_on 'price' %}{{ price }}{% endcache %}"
    return Template(text).render(Context({"price": price}))


def left_by_a_request() -> contextvars.Context:
    """Return the context of a task that a finished request has started."""
    return tags.TagMiddleware(lambda request: contextvars.copy_context())(RequestFactory().get("/"))


# ------------------------------------------------------------------------------------------------- after the request

STORES = {
    "set": lambda: cache.set("k", 3, tags="price"),
    "set_many": lambda: cache.set_many({"k": 3}, tags="price"),
    "get_or_set": lambda: cache.get_or_set("k", lambda: 3, tags="price"),
    "single flight": lambda: cache.get_or_set("k", lambda: 3, lock=True, tags="price"),
    "fragment": lambda: render(3),
}


@pytest.mark.parametrize("store", STORES.values(), ids=STORES)
def test_a_task_keeps_the_start_of_its_request_until_it_marks_a_new_one(store: Callable[[], object]) -> None:
    def job() -> None:
        with tags.computation():
            store()

    task = left_by_a_request()
    task.run(store)
    assert cache.get_many(["k", FRAGMENT])
    tags.invalidate("price")
    task.run(store)
    assert not cache.get_many(["k", FRAGMENT])
    task.run(job)
    assert cache.get_many(["k", FRAGMENT])


def test_a_task_that_stays_for_long_is_told_to_mark_its_jobs(monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    monkeypatch.setattr(computations, "_OUTLIVED_WARNING_S", -1)
    computations._log.forget()
    left_by_a_request().run(STORES["set"])
    assert "tags.computation()" in caplog.text


@pytest.mark.parametrize("is_outdated", [False, True])
def test_the_page_of_a_cancelled_request_has_its_tags_and_its_start(is_outdated: bool) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    @cache_page(600)
    def view(request: Any) -> HttpResponse:
        tags.depends_on("before")
        has_begun.set()
        may_end.wait(20)
        with tags.computation():
            tags.depends_on("after")
        return HttpResponse()

    async def respond(request: Any) -> HttpResponse:
        return await asyncio.to_thread(view, request)

    async def leave() -> None:
        visit = asyncio.create_task(tags.TagMiddleware(respond)(RequestFactory().get("/")))
        await asyncio.to_thread(has_begun.wait, 20)
        visit.cancel()
        await asyncio.wait([visit])
        tags.invalidate("before" if is_outdated else "unrelated")
        may_end.set()

    asyncio.run(leave())
    pages = cache.get_many(cache.keys(computations.PAGE_PREFIX + "*"))
    assert list(map(cache.tags_of, pages)) == ([] if is_outdated else [["after", "before"]])


def test_a_request_takes_nothing_from_a_context_that_the_server_has_leaked() -> None:
    leaked = left_by_a_request()
    leaked.run(tags.depends_on, "earlier")
    tags.invalidate("price")
    leaked.run(tags.TagMiddleware(cache_page(600)(lambda request: HttpResponse(render(3)))), RequestFactory().get("/"))
    assert list(map(cache.tags_of, cache.keys(computations.PAGE_PREFIX + "*"))) == [["price"]]


def test_a_fragment_outside_a_request_has_a_start_of_its_own() -> None:
    def stream() -> list[str]:
        with pytest.raises(ZeroDivisionError):
            render(lambda: 1 / 0)
        return [render(lambda: tags.invalidate("price") and 3), render(4), render(5)]

    assert contextvars.Context().run(stream) == ["3", "4", "4"]


def test_a_fragment_that_is_the_first_use_of_tags_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(computations, "_is_in_use", False)
    assert [render(3), render(4)] == ["3", "3"]


def test_a_pool_thread_adds_its_tags_in_a_copy_of_the_context() -> None:
    with ThreadPoolExecutor(1) as pool:
        cache.get_or_set("k", lambda: pool.submit(contextvars.copy_context().run, render, 3).result())
    assert cache.tags_of("k") == ["price"]


# ------------------------------------------------------------------------------------------------- a tagged set


def set_in_a_batch(own: list[str]) -> None:
    with cache.batch() as batch:
        batch.set("k", 1, tags=own)


def test_a_tagged_write_inherits_what_its_computation_has_read() -> None:
    own = ["own"]
    cache.set("cached", 1, tags="cached")
    for write in (
        lambda: cache.set("k", 1, tags=own),
        lambda: cache.add("k", 1, tags=own),
        lambda: cache.set_many({"k": 1}, tags=own),
        lambda: asyncio.run(cache.aset("k", 1, tags=own)),
        lambda: set_in_a_batch(own),
    ):
        cache.delete_many(["k", "fresh"])
        with tags.computation():
            tags.depends_on("declared")
            cache.get("cached")
            cache.get_or_set("fresh", lambda: cache.set("part", 1, tags="fresh"))
            write()
            cache.set("plain", 1)
        assert (cache.tags_of("k"), cache.tags_of("plain")) == (["cached", "declared", "fresh", *own], [])


def test_a_write_with_empty_tags_is_a_plain_one() -> None:
    with tags.computation():
        tags.depends_on("price")
        cache.add("visits", 0, tags=())
        cache.set_many({"code": "1234"}, tags=[])
    tags.invalidate("price")
    assert (cache.incr("visits"), cache.get("code")) == (1, "1234")


def test_tagged_writes_inherit_nothing_from_each_other_or_from_outer_computations() -> None:
    def fill() -> None:
        for name in "ab":
            cache.set(name, 1, tags=name)
        tags.depends_on("outer")
        with tags.computation():
            cache.set("c", 1, tags="c")

    cache.get_or_set("all", fill)
    assert list(map(cache.tags_of, ["a", "b", "c", "all"])) == [["a"], ["b"], ["c"], ["a", "b", "c", "outer"]]


# ------------------------------------------------------------------------------------------------- imports


@pytest.mark.parametrize("objects", [300, 2_100])
def test_an_import_keeps_out_only_the_values_of_its_objects(objects: int) -> None:
    names = [f"product:{number}" for number in range(objects)]
    for tag, is_cached in [("news", True), (names[0], False), (names[-1], False)]:
        for _ in range(3):
            cache.get_or_set(tag, lambda: tags.invalidate(names), tags=tag)
        assert cache.has_key(tag) is is_cached


# ------------------------------------------------------------------------------------------------- autocommit off


@pytest.fixture
def sql(transactional_db: None) -> Iterator[Callable[[str], Any]]:
    """Turn autocommit off, and return a function that runs a statement."""
    cursor, attributes = connection.cursor(), set(vars(connections["default"]))
    cursor.execute("CREATE TABLE by_hand AS SELECT 3 AS price")
    transaction.set_autocommit(False)
    yield cursor.execute
    transaction.rollback()
    assert set(vars(connections["default"])) == attributes
    transaction.set_autocommit(True)
    cursor.execute("DROP TABLE by_hand")


def visitor_caches_the_price() -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(contextvars.Context().run, STORES["set"]).result()
        assert pool.submit(contextvars.Context().run, lambda: cache.get("k")).result() == 3


def turn_autocommit_on() -> None:
    """On SQLite and MySQL, this commits."""
    transaction.set_autocommit(True)


CHANGES = {
    "all aliases": tags.invalidate,
    "one alias": lambda name: caches["default"].invalidate_tags([name]),
    "a model": lambda name: tags._changed([name], connections["default"]),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("block", [contextlib.nullcontext, transaction.atomic])
@pytest.mark.parametrize("end", [transaction.commit, transaction.rollback, turn_autocommit_on])
def test_a_manual_transaction_stores_nothing_and_its_end_invalidates(
    sql: Any, change: Any, block: Any, end: Any
) -> None:
    sql("UPDATE by_hand SET price = 4")
    STORES["set"]()
    with block():
        change("price")
        assert cache.get("k") is None
    for store in STORES.values():
        store()
        assert not cache.get_many(["k", FRAGMENT])
    visitor_caches_the_price()
    assert cache.get("k") is None
    visitor_caches_the_price()
    end()
    assert cache.get("k") is None
    STORES["set"]()
    assert cache.get("k") == 3


def test_an_invalidation_between_manual_transactions_belongs_to_the_next(sql: Any) -> None:
    with tags.computation():
        tags.invalidate("price")
        cache.set("other", 1, tags="other")
    assert cache.get("other") == 1
    sql("UPDATE by_hand SET price = 4")
    STORES["set"]()
    assert cache.get("k") is None
    visitor_caches_the_price()
    transaction.commit()
    assert cache.get("k") is None


@pytest.mark.parametrize(
    ("end", "is_stored"), [(transaction.commit, True), (turn_autocommit_on, True), (transaction.rollback, False)]
)
def test_a_computation_that_saw_a_manual_transaction_needs_its_commit(sql: Any, end: Any, is_stored: bool) -> None:
    with tags.computation():
        sql("UPDATE by_hand SET price = 4")
        tags.invalidate("other")
        end()
        STORES["set"]()
    assert (cache.get("k") == 3) is is_stored


def test_a_commit_that_was_bound_before_the_write_invalidates(sql: Any) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback(connection.commit)
        sql("UPDATE by_hand SET price = 4")
        tags.invalidate("price")
        visitor_caches_the_price()
    assert "_commit" not in vars(connections["default"]) and cache.get("k") is None
    STORES["set"]()
    assert cache.get("k") == 3


def test_invalidations_outlast_a_failed_commit_and_keep_the_sites_patch(sql: Any) -> None:
    sql("UPDATE by_hand SET price = 4")
    with mock.patch.object(connections["default"], "_commit", side_effect=[DatabaseError, None]) as commit:
        tags.invalidate("price")
        with pytest.raises(DatabaseError):
            transaction.commit()
        visitor_caches_the_price()
        transaction.commit()
        assert (cache.get("k"), connection._commit) == (None, commit)


def test_a_manual_commit_succeeds_in_an_outage(sql: Any, caplog: Any) -> None:
    cache.invalidate_tags("price")
    with mock.patch.object(caches["default"], "_execute", side_effect=NoConnection("The node is down.")):
        transaction.commit()
    assert "The node is down." in caplog.text


# ------------------------------------------------------------------------------------------------- several aliases


@pytest.mark.parametrize(("on_error", "names_max"), [("raise", 100), ("miss", 100), ("raise", 1)])
def test_a_late_invalidation_reaches_the_pages_that_used_the_old_value(
    settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_error: str, names_max: int
) -> None:
    monkeypatch.setattr(pending_deletes, "RETRY_S", 0.01)
    monkeypatch.setattr(pending_deletes, "DELETES_MAX", names_max)
    entry = {"BACKEND": OURS, "LOCATION": tmp_path / "parts"}
    settings.CACHES = {
        **settings.CACHES,
        "other worker": {**entry, "OPTIONS": {"timeout_ms": 20_000}},
        "parts": {**entry, "OPTIONS": {"on_error": on_error}},
    }
    caches["other worker"].set("price", 3, tags="price")
    cache.set("session", 1)

    def fail(*call: object) -> None:
        raise NoConnection("The node is down.")

    with monkeypatch.context() as outage:
        state = caches["parts"]._alias_state
        outage.setattr(state.pending.engine, "execute", fail)
        outage.setattr(state.pending, "_send_operation", fail)
        outage.setattr(caches["parts"], "_send_operation", fail)
        with contextlib.suppress(NoConnection):
            tags.invalidate("first")
        with contextlib.suppress(NoConnection):
            tags.invalidate("price")
        assert cache.get_or_set("page", lambda: caches["other worker"].get("price")) == 3 == cache.get("page")
    await_condition(lambda: cache.get_many(["page", "session"]) == {"session": 1})
    state.pending._retrying.join()


@pytest.mark.parametrize("chain", list(itertools.permutations(["default", "second", "third"])), ids="-".join)
def test_an_invalidation_reaches_values_that_are_computed_meanwhile_through_three_aliases(
    settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chain: tuple[str, ...]
) -> None:
    settings.CACHES = {alias: {"BACKEND": OURS, "LOCATION": tmp_path / alias} for alias in sorted(chain)}
    page, fragment, value = (caches[alias] for alias in chain)
    invalidate = tagger._invalidate

    def read(price: int) -> object:
        return value.get_or_set("k", price, tags="price")

    def invalidate_beside_visitors(*arguments: Any) -> bool:
        invalidate(*arguments)
        fragment.get_or_set("k", lambda: read(4))
        page.get_or_set("k", lambda: fragment.get("k"))
        return True

    read(3)
    monkeypatch.setattr(tagger, "_invalidate", invalidate_beside_visitors)
    tags.invalidate("price")
    assert {each.get("k") for each in (page, fragment, value)} <= {4, None}


def test_the_middleware_needs_no_real_request() -> None:
    assert tags.TagMiddleware(lambda request: cache.get_or_set("k", 1, tags="t"))(None) == 1 == cache.get("k")


@pytest.mark.parametrize("entry", [{"OPTIONS": {"no_such_option": 1}}, {"KEY_FUNCTION": "no.such.function"}], ids=str)
def test_a_misconfigured_alias_fails_only_its_users(settings: Any, tmp_path: Path, entry: Any, caplog: Any) -> None:
    settings.CACHES = {"broken": {"BACKEND": OURS, "LOCATION": tmp_path / "broken", **entry}, **settings.CACHES}
    middleware = tags.TagMiddleware(lambda request: cache.get_or_set("k", 1, tags="t"))
    assert middleware(RequestFactory().get("/")) == 1 == cache.get("k")
    with pytest.raises((ConfigurationError, ImportError)):
        tags.invalidate("t")
    assert cache.get("k") is None
    cache.set("k", 1, tags="t")
    tags._log.forget()
    tags._changed(["t"], None)
    assert cache.get("k") is None and "could not be invalidated" in caplog.text


# ------------------------------------------------------------------------------------------------- views without the cache


@pytest.fixture
def trips(settings: Any, lasting_node: Any, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Put the alias on a node, and return a list that gets each round trip."""
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": lasting_node.location}}
    cache.clear()
    calls, send = [], cache._send_operation
    monkeypatch.setattr(caches["default"], "_send_operation", lambda *call: calls.append(call) or send(*call))
    return calls


def visitor() -> Callable[[str], object]:
    """Return a function that visits a site whose views cache their query string, if they get one."""

    def view(request: Any) -> object:
        tags.depends_on("price")
        return request.GET and cache.get_or_set(request.path, request.GET["price"], tags="price")

    middleware = tags.TagMiddleware(view)
    return lambda url: middleware(RequestFactory().get(url))


@pytest.mark.node
def test_a_path_without_tagged_values_asks_no_node_and_stores_nothing_unchecked(trips: list[object]) -> None:
    visit = visitor()
    visit("/health")
    trips.clear()
    visit("/health")
    assert trips == []
    assert [visit(f"/health?price={price}") for price in "345"] == ["3", "4", "4"]
    assert [visit(f"/shop?price={price}") for price in "34"] == ["3", "3"]


@pytest.mark.node
@pytest.mark.parametrize(("method", "status"), [("get", 404), ("get", 302), ("post", 200)])
def test_errors_redirects_and_forms_keep_no_later_value_out(trips: list[object], method: str, status: int) -> None:
    def view(request: Any) -> HttpResponse:
        if request.GET:
            cache.set("k", 3, tags="price")
        return HttpResponse(status=status)

    middleware = tags.TagMiddleware(view)
    for url in ("/product", "/product?exists=1"):
        middleware(getattr(RequestFactory(), method)(url))
    assert cache.get("k") == 3


@pytest.mark.node
def test_after_a_failed_read_only_paths_with_tagged_values_ask_the_node(
    trips: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    def hang(*call: object) -> None:
        trips.append(call)
        raise NoConnection("The node does not answer.")

    visit = visitor()
    visit("/shop?price=3")
    trips.clear()
    with monkeypatch.context() as outage:
        outage.setattr(caches["default"], "_send_operation", hang)
        for url in ("/a", "/b", "/c"):
            visit(url)
        assert len(trips) == 1
    assert [visit("/shop?price=4"), visit("/new?price=5"), visit("/new?price=6")] == ["3", "5", "5"]
