"""The round trips, writes, log entries and bytes of everyday calls on a node, and of the manual's recipes.

Neither ten times as much stored data nor Sentry's cache spans may raise them.
"""

import asyncio
import contextlib
import random
import uuid
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

import pytest
from django.core.cache import cache, caches
from django.db import models
from django.http import HttpRequest, HttpResponse
from django.template import Context, Engine
from django.test import RequestFactory, override_settings
from django.views.decorators.cache import cache_page

from django_keyspace import kv, tags
from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.tagging import computations
from django_keyspace.kv import registry
from django_keyspace.operations import unwrap
from django_keyspace.sessions import SessionStore
from django_keyspace.testing import running_node
from tests.celery_broker.project import jobs_alias, make_app
from tests.client.metering import MeteringProxy
from tests.support.doc_pages import codes, read, table_rows

pytestmark = pytest.mark.node
Names = dict[str, Any]
REPETITIONS = 5
"""The cheapest one counts, because a call may also connect, or read a model's schema again."""


class Row(NamedTuple):
    """A statement and its cost. ``setup`` runs before it, unmeasured. Both see the names of a fixture, and an unused ``key``.

    Each write is an entry in a cluster's log. ``logged_reads`` counts the entries that only read.
    """

    statement: str
    trips: int
    writes: int
    bytes_max: int
    setup: str = ""
    logged_reads: int = 0


STORED = "cache.set(key, 1)"
TAGGED = "cache.set(key, 1, tags=['prices'])"
INVALIDATED = "cache.set(key, 1, tags=key); cache.invalidate_tags(key)"
BEING_RECOMPUTED = "cache.set(key, 1, 300); cache.set(f'flight:{key}', 'another caller')"
SESSION = "session = SessionStore(); session['user'] = 1; session.save()"
OBJECT = "visit = Visit.objects.create(user=key)"
FINISHED_GROUP = (
    "task_ids = {key + digit for digit in '0123456789'}; [app.backend.mark_as_done(each, 1) for each in task_ids]"
)
LARGE_BYTES = 20_000
LARGE = random.Random(1).randbytes(LARGE_BYTES // 2).hex()
TAG_LOG = 4_200
"""The most that the latest invalidations take. A miss downloads them once tags are in use."""
ONCE = LARGE_BYTES + TAG_LOG + 3_000
"""The traffic of a call in which the value ``large`` travels once, and no other large value."""
TWICE = ONCE + LARGE_BYTES
"""A refill downloads the old value and uploads the new one."""


def hit_miss_and_refill(statement: str, miss: tuple[int, int], hit_trips: int, refill: tuple[int, int]) -> list[Row]:
    """Return the rows of a statement that caches ``large`` with the tag ``key``. The hit is this process's first."""
    return [
        Row(statement, *miss, ONCE),
        Row(statement, hit_trips, 0, ONCE, statement),
        Row(statement, *refill, TWICE, f"{statement}; cache.invalidate_tags(key)"),
    ]


COSTS = {
    "values": [
        Row("cache.get(key)", 1, 0, 200, STORED),
        Row("cache.get('missing')", 1, 0, 100),
        Row("cache.get_many(keys)", 1, 0, 1100),
        Row("cache.has_key(key)", 1, 0, 200, STORED),
        Row("cache.set(key, 1)", 1, 1, 200),
        Row("cache.set_many(dict.fromkeys(keys, 1))", 1, 1, 600),
        Row("cache.add(key, 1)", 1, 1, 200),
        Row("cache.add('item:0', 1)", 1, 0, 200),
        Row("cache.incr(key, default=0)", 1, 1, 200),
        Row("cache.touch(key)", 2, 1, 300, STORED),
        Row("durable.incr(key, default=0)", 1, 1, 300),
        Row("run(durable.aincr(key))", 1, 1, 300, "durable.set(key, 1)"),
        Row("durable.append(key, '!')", 1, 1, 300, "durable.set(key, large)"),
        Row("durable.touch(key)", 2, 1, 400, "durable.set(key, 1)"),
        Row("durable.hset(key, 'b', 2)", 1, 1, 300, "durable.hset(key, 'a', 1)"),
        Row("with durable.atomic() as block: block.rpush(key, 1)", 1, 1, 300),
        Row("cache.ttl(key)", 2, 0, 300, STORED),
        Row("cache.delete(key)", 1, 1, 200, STORED),
        Row("cache.delete_many([key, 'missing'])", 1, 1, 200, STORED),
        Row("cache.get_or_set('item:0', compute)", 1, 0, 100),
        Row("cache.get_or_set(key, compute)", 2, 1, 300),
        Row("cache.get_or_set(key, large)", 2, 1, ONCE),
        Row("run(cache.aget_or_set(key, large))", 2, 1, ONCE),
        Row("cache.get_or_set(key, lambda: cache.set(key, large))", 4, 2, TWICE),  # a lost race, and the rival's write
        Row("memoized(key)", 2, 1, ONCE),
        Row("cache.list_keys('item:', count=10)", 1, 0, 300),
        Row("cache.count('item:')", 1, 0, 100),
        Row("with cache.batch() as block: block.set(key, 1); block.get('item:0')", 1, 1, 300),
        Row("with cache.batch() as block: block.get('item:0'); block.ttl('item:1')", 1, 0, 400),
        Row("with cache.batch() as block: block.hlen('hash'); block.zrank(key, 1, withscore=True)", 1, 0, 300),
        Row("run(read_in_a_batch())", 1, 0, 300),
        Row("cache.zrank(key, 1, withscore=True)", 1, 0, 300),
        Row("with cache.atomic() as block: block.get('item:0')", 1, 0, 300, logged_reads=1),
        Row("with cache.atomic() as block: block.require_absent(key); block.incr('item:0')", 2, 1, 400),
        Row("cache.rpush('list', 1)", 1, 1, 200),
        Row("cache.lpop('list')", 2, 1, 300),
        Row("cache.hset('hash', key, 1)", 1, 1, 200),
        Row("cache.hget('hash', 'item:0')", 1, 0, 100),
        # Locks
        Row("with cache.lock(key): pass", 2, 2, 1000),
        Row("cache.get_or_set('item:0', compute, lock=True)", 1, 0, 100),
        Row("cache.get_or_set(key, compute, lock=True)", 3, 2, 1100),
        Row("cache.get_or_set(key, large, lock=True)", 3, 2, ONCE),
        Row("run(cache.aget_or_set(key, large, lock=True))", 3, 2, ONCE),
        Row("cache.get_or_set(key, large, stale_timeout=600)", 3, 2, ONCE),
        Row("cache.get_or_set(key, large, stale_timeout=600)", 3, 2, TWICE, "cache.set(key, large, 300)"),
        Row("cache.get_or_set('item:0', compute, stale_timeout=600)", 1, 0, 200),
        Row("run(cache.aget_or_set('item:0', compute, stale_timeout=600))", 1, 0, 200),
        Row("cache.get_or_set(key, compute, stale_timeout=600)", 1, 0, 400, BEING_RECOMPUTED),
        # Tags
        Row(TAGGED, 1, 1, 300),
        Row("cache.get(tagged_key)", 2, 0, 400, f"{TAGGED}; tagged_key = key"),
        Row("cache.invalidate_tags('prices')", 1, 1, 200, TAGGED),
        *hit_miss_and_refill("cache.get_or_set(key, large, tags=key)", (3, 1), 2, (4, 1)),
        *hit_miss_and_refill("run(cache.aget_or_set(key, large, tags=key))", (3, 1), 2, (4, 1)),
        *hit_miss_and_refill("cache.get_or_set(key, large, tags=key, lock=True)", (4, 2), 2, (5, 2)),
        *hit_miss_and_refill("run(cache.aget_or_set(key, large, tags=key, lock=True))", (4, 2), 2, (5, 2)),
        *hit_miss_and_refill("cache.get_or_set(key, large, tags=key, stale_timeout=600)", (4, 2), 2, (5, 2)),
        Row("cache.get_or_set(key, compute)", 4, 1, 1000 + TAG_LOG, INVALIDATED),
        Row("cache.get_or_set(key, compute, lock=True)", 5, 2, 1700 + TAG_LOG, INVALIDATED),
        Row("memoized(key)", 4, 1, ONCE, "cache.set(memoized.cache_key(key), 1, tags=key); cache.invalidate_tags(key)"),
    ],
    "recipes": [
        *hit_miss_and_refill("render_fragment(key)", (3, 1), 2, (4, 1)),
        # Django stores a page as two keys, one of which has the names of its headers.
        *hit_miss_and_refill("request_page(key)", (4, 2), 4, (6, 2)),
        Row("is_allowed(key)", 2, 1, 600),
        Row("note_view(key)", 1, 1, 400),
        Row("run_once(key)", 2, 2, ONCE),
        # A refused add downloads the value to see whether it is readable, and the recipe then gets it.
        Row("run_once(key)", 3, 1, TWICE, "run_once(key)"),
        Row("cache.script('buy', [key])", 1, 1, 400, "cache.set(key, 3)"),
    ],
    "redis_client": [
        Row("client.pipeline(transaction=False).hget('cart', 'pear').hlen('cart').execute()", 1, 0, 300),
        Row("client.pipeline().hget('cart', 'pear').hlen('cart').execute()", 1, 0, 300, logged_reads=1),
        Row("client.pipeline().hincrby('cart', 'pear', 2).expire('cart', 3600).execute()", 1, 1, 300),
    ],
    "sessions": [
        Row("SessionStore().create()", 1, 1, 300),
        Row("run(SessionStore().acreate())", 1, 1, 300),
        Row("session.load()", 1, 0, 300, SESSION),
        Row(
            "session.save()", 1, 1, 300, f"{SESSION}; session = SessionStore(session.session_key); session['user'] = 2"
        ),
        Row("session.cycle_key()", 2, 2, 500, SESSION),
        Row("session.flush()", 1, 1, 200, SESSION),
    ],
    "objects": [
        Row("Visit.objects.get(pk=1)", 1, 0, 200),
        Row("Visit.objects.get(user='1')", 1, 0, 400),
        Row("Visit.objects.count()", 1, 0, 200),
        Row("Visit.objects.filter(pages=0).exists()", 1, 0, 400),
        Row("list(Visit.objects.order_by('pages')[20:40])", 1, 0, 1400),
        Row("list(Visit.objects.values('pages').annotate(Count('pk')))", 1, 0, 300),
        Row("Visit.objects.filter(pk=visit.pk).update(pages=1)", 2, 1, 900, OBJECT),
        Row("Visit.objects.create(user=key)", 2, 2, 1000),
        Row("kv.atomic('jobs', retry=True)(Event.objects.create)()", 2, 2, 1000),
        Row("with kv.atomic('jobs'): Visit.objects.select_for_update().get(pk=1)", 1, 0, 300),
        Row("visit.save()", 1, 1, 800, f"{OBJECT}; visit.pages = 1"),
        Row("visit.save(update_fields=['pages'])", 2, 1, 900, f"{OBJECT}; visit.pages = 1"),
        Row("visit.delete()", 2, 1, 800, OBJECT),
    ],
    "jobs": [
        Row("task.delay()", 1, 1, 1500),
        Row("channel.basic_get('celery')", 2, 1, 1800),
        Row("message.ack()", 1, 1, 200, "message = channel.basic_get('celery')"),
        Row("app.send_task('mail', queue=topic_queue, routing_key='shop3.mail')", 2, 1, 3000),
        Row("events.send('worker-heartbeat')", 2, 1, 4000),
        Row("list(app.backend.get_many(task_ids, interval=0))", 1, 0, 3500, FINISHED_GROUP),
        Row("app.control.revoke(key)", 2, 1, 1700),
        Row("app.backend.mark_as_done(key, 1)", 2, 1, 500),
        Row("app.backend.mark_as_done(key, 1, in_chord)", 3, 2, 1100, "in_chord.id = key"),
        Row("app.AsyncResult(key).get()", 1, 0, 400, "app.backend.mark_as_done(key, 1)"),
    ],
}
"""The rows, by the fixture that stores their data."""
WITH_SENTRY = {"session.save()": {"trips": 2, "bytes_max": 500}}
"""The costs that a wrapped method does raise. The reference of the cache names them."""


class SentryCache(KeyspaceCache):
    """Has Sentry's wrappers, which :func:`sentry_running` keeps out of Django's other caches."""

    def __init__(self, *args: Any) -> None:
        from sentry_sdk.integrations.django.caching import _patch_cache

        super().__init__(*args)
        _patch_cache(self)


@contextlib.contextmanager
def sentry_running() -> Iterator[None]:
    sentry_sdk = pytest.importorskip("sentry_sdk")
    from sentry_sdk.integrations.django import DjangoIntegration

    with mock.patch.object(DjangoIntegration, "setup_once"):  # its patches would stay for all later tests
        sentry_sdk.init(dsn="", default_integrations=False, integrations=[DjangoIntegration(cache_spans=True)])
    try:
        yield
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)


class Site(NamedTuple):
    size: int
    has_sentry: bool = False


@pytest.fixture(scope="module", params=[Site(50), Site(500), Site(50, has_sentry=True)], ids=["50", "500", "sentry"])
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with sentry_running() if request.param.has_sentry else contextlib.nullcontext():
        yield request.param


@pytest.fixture(scope="module")
def size(site: Site) -> int:
    return site.size


@pytest.fixture(scope="module")
def proxy(site: Site) -> Iterator[MeteringProxy]:
    """Puts a cache and the non-evictable alias "jobs" on a new node, behind the proxy."""
    with running_node(durability="none") as node, contextlib.closing(MeteringProxy(node.address)) as proxy:
        aliases = {
            "default": jobs_alias(f"keyspace://{proxy.address}/0", evictable=True, timeout_ms=60_000),
            "jobs": jobs_alias(f"keyspace://{proxy.address}/1", timeout_ms=60_000),
        }
        if site.has_sentry:
            for alias in aliases.values():
                alias["BACKEND"] = f"{__name__}.SentryCache"
        with override_settings(CACHES=aliases, SESSION_CACHE_ALIAS="jobs"):
            yield proxy


@pytest.fixture(scope="module")
def run(proxy: MeteringProxy) -> Iterator[Callable[..., Any]]:
    """Runs coroutines on one event loop, so that they share a connection."""
    with asyncio.Runner() as runner:
        yield runner.run


@pytest.fixture(scope="module")
def values(proxy: MeteringProxy, size: int, run: Callable[..., Any]) -> Names:
    keys = [f"item:{number}" for number in range(size)]
    cache.set_many(dict.fromkeys(keys, 1), None)
    cache.set_many({f"tagged:{key}": 1 for key in keys}, None, tags=["prices"])
    cache.rpush("list", *keys)
    cache.hset("hash", mapping=dict.fromkeys(keys, 1))

    async def read_in_a_batch() -> None:
        async with cache.batch() as block:
            block.get("item:0")
            block.get("item:1")

    return {
        "cache": cache,
        "durable": caches["jobs"],
        "keys": keys[:20],
        "compute": lambda: 1,
        "large": LARGE,
        "memoized": cache.memoize(prefix="memoized")(lambda key: LARGE),
        "run": run,
        "read_in_a_batch": read_in_a_batch,
    }


@pytest.fixture(scope="module")
def recipes(values: Names) -> Names:
    """The recipes of the how-to guides that take more than one statement."""
    libraries = {"cache": "django.templatetags.cache", "keyspace": "django_keyspace.templatetags.keyspace"}
    fragment = Engine(libraries=libraries).from_string(
        "{% load cache keyspace %}{% cache 60 offer key %}{% depends_on key %}{{ large }}{% endcache %}"
    )

    @cache_page(60)
    def page(request: HttpRequest) -> HttpResponse:
        tags.depends_on(request.GET["key"])
        return HttpResponse(LARGE)

    site = tags.TagMiddleware(page)

    def is_allowed(key: str) -> None:
        with cache.atomic() as block:
            block.zremrangebyscore(key, "-inf", 0)
            block.zadd(key, {uuid.uuid4(): 1})
            block.zcard(key)
            block.touch(key, 60)

    def note_view(key: str) -> None:
        with cache.atomic() as block:
            block.lrem(key, 0, 1)
            block.lpush(key, 1)
            block.ltrim(key, 0, 2)

    def run_once(key: str) -> None:
        records = caches["jobs"]
        if records.add(key, "running"):
            records.set(key, LARGE)
        else:
            records.get(key)

    cache.load_script("function buy(key) db:set(key, db:get(key) - 1) end")
    return {
        "cache": cache,
        "render_fragment": lambda key: fragment.render(Context({"key": key, "large": LARGE})),
        "request_page": lambda key: site(RequestFactory().get("/", {"key": key})),
        "is_allowed": is_allowed,
        "note_view": note_view,
        "run_once": run_once,
    }


@pytest.fixture(scope="module")
def redis_client(proxy: MeteringProxy) -> Names:
    pytest.importorskip("redis")
    alias = jobs_alias(f"keyspace://{proxy.address}/2", timeout_ms=60_000)
    client = DjangoRedisCache(alias["LOCATION"], alias).client.get_client()
    client.hset("cart", "pear", 1)
    return {"client": client}


@pytest.fixture(scope="module")
def sessions(proxy: MeteringProxy, size: int, run: Callable[..., Any]) -> Names:
    for _ in range(size):
        SessionStore().create()
    return {"SessionStore": SessionStore, "run": run}


@pytest.fixture(scope="module")
def objects(proxy: MeteringProxy, size: int) -> Iterator[Names]:
    class Visit(kv.Model):
        user = models.TextField(unique=True)
        pages = models.IntegerField(default=0, db_index=True)

        class Meta:
            app_label, using = "costs", "jobs"

    class Event(kv.Model):
        class Meta:
            app_label, using = "costs", "jobs"

    Visit.objects.bulk_create([Visit(user=str(number)) for number in range(size)])
    yield {"Visit": Visit, "Count": models.Count, "Event": Event, "kv": kv}
    registry.forget(Visit)
    registry.forget(Event)


@pytest.fixture(scope="module")
def jobs(proxy: MeteringProxy, size: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Names]:
    pytest.importorskip("celery")
    from celery.app.task import Context as TaskContext
    from kombu import Exchange, Queue

    with make_app(tmp_path_factory.mktemp("jobs")) as app:
        app.conf.broker_transport_options = {"lease": 86_400}  # no renewal falls into a measurement

        @app.task(shared=False)
        def task() -> None:
            """No worker runs it."""

        app.backend.apply_chord(("group", [task.delay() for _ in range(size)]), None)
        app.backend.set_chord_size("group", size)
        with app.connection() as connection:
            app.control.mailbox.Node("worker").listen(channel := connection.default_channel)
            queues = [Queue(f"shop{number}", Exchange("shops", "topic"), f"shop{number}.#") for number in range(12)]
            for queue in queues:
                queue(channel).declare()
            for _ in range(3):  # workers listen to each other's heartbeats
                connection.Consumer(app.events.Receiver(channel).queue, channel, no_ack=True).consume()
            yield {
                "app": app,
                "topic_queue": queues[3],
                "events": app.events.Dispatcher(connection, hostname="worker"),
                "task": task,
                "channel": channel,
                "in_chord": TaskContext(group="group", chord=task.s()),
            }


@pytest.mark.parametrize(
    ("data", "row"), [pytest.param(data, row, id=row.statement) for data, rows in COSTS.items() for row in rows]
)
def test_cost(request: pytest.FixtureRequest, site: Site, proxy: MeteringProxy, data: str, row: Row) -> None:
    if site.has_sentry:
        row = row._replace(**WITH_SENTRY.get(row.statement, {}))
    names, costs = dict(request.getfixturevalue(data)), []
    for _ in range(REPETITIONS):
        names["key"] = uuid.uuid4().hex
        # Once a process has used tags, each miss reads their log. Only a row's own use of them should count.
        with mock.patch.object(computations, "_is_in_use", data == "recipes"):
            exec(row.setup, names)
            costs.append(proxy.measure(lambda: exec(row.statement, names)))
    cost = min(costs)
    sent = [unwrap(call)[0] for call in proxy.calls]
    assert (cost.trips, cost.writes, cost.entries) == (row.trips, row.writes, row.writes + row.logged_reads), sent
    assert cost.traffic_bytes <= row.bytes_max, sent


def test_the_manual_shows_these_costs() -> None:
    pinned = {(row.statement, row.trips, row.writes) for rows in COSTS.values() for row in rows}
    shown = {
        (statement.replace('"', "'"), int(trips), int(writes))
        for calls, trips, writes in table_rows(read("docs/reference/speed.md"), "Call")
        for statement in codes(calls)
    }
    assert shown and shown <= pinned
