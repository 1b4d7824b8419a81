"""Compares a shop's cached pages, fragments and values with uncached ones, after each of many random writes.

    python -m tests.backend.tagging.random_writes {track,register} [--seed N] [--rounds N] [--quick]
                                                  [--postgresql PORT] [--location URL]

A round commits every kind of write once, and rolls some back.
Nothing may be stale, and what a write cannot have touched must stay cached.
"""

import argparse
import contextlib
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import django
from django.apps import apps
from django.conf import settings
from django.core.cache import cache
from django.db import IntegrityError, connection, connections, models, transaction
from django.db.migrations.state import ProjectState
from django.db.models import Count, Exists, F, OuterRef, Subquery, signals
from django.http import HttpResponse
from django.template import Context, Engine
from django.test import RequestFactory
from django.views.decorators.cache import cache_page

from django_keyspace import tags

KEYS = (1, 2, 3)
KINDS = ("page", "fragment", "fragment of a view's rows", "value")
COMMITS, ROLLBACKS = ("autocommit", "autocommit", "commit", "manual commit"), ("rollback", "savepoint", "close")


class Read(NamedTuple):
    name: str
    query: Callable[[], object]
    sources: set[Any]  # models, and pairs of a model and a key
    declared: Any = ()


class Write(NamedTuple):
    name: str
    run: Callable[[int, int, int], object]  # gets two keys and a number
    touched: set[Any]  # the models whose values it may drop
    is_silent: bool = False  # it sends no signal
    is_one_row: bool = False  # it changes only the row with the first key


class Refused(Exception):
    pass


def refuse(instance: Any, **details: object) -> None:
    if getattr(instance, "is_refused", False):
        raise Refused


class Shop:
    """The models and their tables."""

    def __init__(self) -> None:
        def model(name: str, base: type = models.Model, proxy: bool = False, **fields: object) -> Any:
            meta = type("Meta", (), {"app_label": "django_keyspace", "proxy": proxy})
            number = {"n": models.IntegerField(default=0)} if base is models.Model else {}
            setattr(self, name, type(name, (base,), {"__module__": __name__, "Meta": meta, **number, **fields}))
            return getattr(self, name)

        brand, topic, store, shelf, _ = map(model, ["Brand", "Topic", "Store", "Shelf", "News"])
        item = model(
            "Item",
            brand=models.ForeignKey(brand, models.SET_NULL, null=True),
            topics=models.ManyToManyField(topic),
            stores=models.ManyToManyField(store, through="Stock"),
            similar=models.ManyToManyField("self"),
        )
        model("Stock", item=models.ForeignKey(item, models.CASCADE), store=models.ForeignKey(store, models.CASCADE))
        model("Book", item, pages=models.IntegerField(default=0))
        model("Offer", item, proxy=True)
        model("Box", shelf=models.ForeignKey(shelf, models.DB_CASCADE))
        model("Sign", shelf=models.ForeignKey(shelf, models.DB_SET_NULL, null=True))
        self.Link, self.Pair = item.topics.through, item.similar.through
        self.models = [each for each in apps.get_app_config("django_keyspace").get_models() if not each._meta.proxy]
        with connection.schema_editor() as editor:
            for each in self.models:
                editor.create_model(each)
        signals.post_save.connect(refuse, brand)

    def fill(self) -> None:
        """Create the rows that are missing, and relate new ones, so that each write finds something to change."""
        for key in KEYS:
            for each in (self.Brand, self.Topic, self.Store, self.Shelf):
                each.objects.get_or_create(pk=key)
            for each in (self.Box, self.Sign):
                each.objects.get_or_create(pk=key, defaults={"shelf_id": key})
            item, is_new = (self.Book if key == 1 else self.Item).objects.get_or_create(
                pk=key, defaults={"brand_id": key}
            )
            if is_new:
                item.topics.add(key)
                item.stores.add(key)


def sql(text: str) -> object:
    with connection.cursor() as cursor:
        cursor.execute(text.replace("@", "django_keyspace_"))
        return cursor.fetchall() if cursor.description else None


def rows(query: Any, *fields: str) -> Callable[[], object]:
    return lambda: sorted(map(str, query.all().values_list(*fields)))


def tracked_reads(s: Shop) -> list[Read]:
    """Return queries that declare nothing."""
    items = s.Item.objects
    dearest = items.filter(brand=OuterRef("pk")).order_by("-n").values("n")[:1]
    stocked = s.Store.objects.filter(
        Exists(s.Stock.objects.filter(store=OuterRef("pk"), item__in=items.filter(n__gt=9)))
    )

    def prefetched() -> object:
        return [
            sorted(topic.n for topic in item.topics.all()) for item in items.order_by("pk").prefetch_related("topics")
        ]

    return [
        *(Read(each.__name__, rows(each.objects), {each}) for each in (s.Brand, s.Box, s.Sign, s.Stock, s.Pair)),
        Read("proxy", rows(s.Offer.objects), {s.Item}),
        Read("child", rows(s.Book.objects), {s.Item, s.Book}),
        Read("join", rows(items, "pk", "brand__n"), {s.Item, s.Brand}),
        Read("prefetch", prefetched, {s.Item, s.Link, s.Topic}),
        Read("count", rows(s.Topic.objects.annotate(used=Count("item")), "pk", "used"), {s.Topic, s.Link}),
        Read("subquery", rows(s.Brand.objects.annotate(top=Subquery(dearest)), "top"), {s.Brand, s.Item}),
        Read("nested subquery", rows(stocked), {s.Store, s.Stock, s.Item}),
        Read("union", rows(s.Shelf.objects.union(s.Topic.objects.all())), {s.Shelf, s.Topic}),
        Read("iterator", lambda: sorted(each.n for each in s.Store.objects.iterator()), {s.Store}),
        Read("raw", lambda: sql("WITH every AS (SELECT n FROM @news) SELECT count(*), sum(n) FROM every"), {s.News}),
    ]


def registered_reads(s: Shop) -> list[Read]:
    """Return each object with the keys of its many-to-many relations, and each model's list."""

    def shown(model: Any, **filters: int) -> Callable[[], object]:
        relations = [each.name for each in model._meta.get_fields() if each.many_to_many]
        parts = [rows(model.objects.filter(**filters), *names) for names in [(), *(("pk", each) for each in relations)]]
        return lambda: [part() for part in parts]

    reads = []
    for model in (s.Item, s.Book, s.Brand, s.Topic, s.Store, s.Box, s.Sign, s.News):
        tables = {model, *model._meta.all_parents}
        reads.append(Read(model.__name__, shown(model), tables | {(t, key) for t in tables for key in KEYS}, [model]))
        for key in {s.Book: KEYS[:1], s.News: ()}.get(model, KEYS[:2]):
            sources = tables | {(table, key) for table in tables}
            reads.append(Read(f"{model.__name__} {key}", shown(model, pk=key), sources, [model(id=key, pk=key)]))
    return reads


def object_writes(s: Shop) -> list[Write]:
    old = ProjectState.from_apps(apps).apps.get_model("django_keyspace.Brand")
    item_and_relations = {s.Item, s.Book, s.Link, s.Pair, s.Stock, s.Topic, s.Store}

    def save_refused(key: int, other: int, n: int) -> None:
        brand = s.Brand(pk=key, n=n)
        brand.is_refused = True
        if not connection.in_atomic_block:
            with contextlib.suppress(Refused):
                brand.save()

    def delete(model: Any) -> Callable[[int, int, int], object]:
        return lambda a, b, n: model.objects.get(pk=a).delete()

    return [
        Write("create", lambda a, b, n: s.News.objects.create(n=n), {s.News}),
        Write("save", lambda a, b, n: s.Brand(pk=a, n=n).save(), {s.Brand}, is_one_row=True),
        Write("key as text", lambda a, b, n: s.Topic(pk=f"0{a}", n=n).save(), {s.Topic}, is_one_row=True),
        Write("update_fields", lambda a, b, n: s.Item(pk=a, n=n).save(update_fields=["n"]), {s.Item}, is_one_row=True),
        Write("save a proxy", lambda a, b, n: s.Offer(pk=a, n=n, brand_id=b).save(), {s.Item}),
        Write("save a child", lambda a, b, n: s.Book(pk=1, n=n, pages=n).save(), {s.Item, s.Book}),
        Write("update_or_create", lambda a, b, n: s.Store.objects.update_or_create({"n": n}, pk=a), {s.Store}),
        Write("data migration", lambda a, b, n: old(pk=a, n=n).save(), {s.Brand}),
        Write("failing receiver", save_refused, {s.Brand}),
        Write("delete", delete(s.Item), item_and_relations),
        Write("delete a query", lambda a, b, n: s.Item.objects.filter(pk__gte=a).delete(), item_and_relations),
        Write("SET_NULL", delete(s.Brand), {s.Brand, s.Item}),
        Write("delete a related object", delete(s.Topic), {s.Topic, s.Link, s.Item}),
        Write("CASCADE", delete(s.Store), {s.Store, s.Stock, s.Item}),
        Write("database cascade", delete(s.Shelf), {s.Shelf, s.Box, s.Sign}),
    ]


def relation_writes(s: Shop) -> list[Write]:
    topics, stock = {s.Item, s.Link, s.Topic}, {s.Item, s.Stock, s.Store}

    def move_stock(key: int, other: int, n: int) -> None:
        for each in s.Stock.objects.order_by("pk")[:1]:
            each.item_id, each.store_id = key, other
            each.save()

    return [
        Write("add", lambda a, b, n: s.Item(pk=a).topics.add(b), topics),
        Write("remove", lambda a, b, n: s.Topic(pk=a).item_set.remove(a, b), topics),
        Write("set", lambda a, b, n: s.Item(pk=a).topics.set({a, b}), topics),
        Write("clear", lambda a, b, n: s.Topic(pk=a).item_set.clear(), topics),
        Write("symmetrical add", lambda a, b, n: s.Item(pk=a).similar.add(b), {s.Item, s.Pair}),
        Write("symmetrical clear", lambda a, b, n: s.Item(pk=a).similar.clear(), {s.Item, s.Pair}),
        Write("add with through", lambda a, b, n: s.Item(pk=a).stores.add(b, through_defaults={"n": n}), stock),
        Write("create a through row", lambda a, b, n: s.Stock.objects.create(item_id=a, store_id=b), stock),
        Write("move a through row", move_stock, stock),
        Write("delete through rows", lambda a, b, n: s.Stock.objects.filter(store=a).delete(), stock),
        Write(
            "automatic through row", lambda a, b, n: s.Link.objects.get_or_create(item_id=a, topic_id=b), topics, True
        ),
        Write("delete automatic through rows", lambda a, b, n: s.Link.objects.filter(item=a).delete(), topics, True),
        Write(
            "reverse add",
            lambda a, b, n: s.Brand.objects.get(pk=a).item_set.add(s.Item.objects.get(pk=b)),
            {s.Item},
            True,
        ),
    ]


def silent_writes(s: Shop) -> list[Write]:
    upsert = {"update_conflicts": True, "update_fields": ["n"], "unique_fields": ["id"]}

    def insert_many(key: int, other: int, n: int) -> None:
        """On SQLite in autocommit mode, the first row stays although the second fails."""
        is_alone = not connection.in_atomic_block
        with connection.cursor() as cursor, contextlib.suppress(IntegrityError):
            cursor.executemany("insert into django_keyspace_news (n) values (%s)", [[n], [None if is_alone else 1]])

    writes: list[tuple[str, Callable[[int, int, int], object], set[Any]]] = [
        ("update", lambda a, b, n: s.Item.objects.filter(brand__n__lt=n).update(n=F("n") + 1), {s.Item}),
        ("update a child", lambda a, b, n: s.Book.objects.update(n=n, pages=n), {s.Item, s.Book}),
        ("bulk_create", lambda a, b, n: s.News.objects.bulk_create([s.News(n=n), s.News()]), {s.News}),
        ("bulk_update", lambda a, b, n: s.Brand.objects.bulk_update([s.Brand(pk=a, n=n)], ["n"]), {s.Brand}),
        ("upsert", lambda a, b, n: s.Topic.objects.bulk_create([s.Topic(pk=a, n=n)], **upsert), {s.Topic}),
        ("raw", lambda a, b, n: sql(f"/* it's raw */ UPDATE @STORE SET n = {n} RETURNING n"), {s.Store}),
        ("insert a query", lambda a, b, n: sql("insert into @news (n) select n from @brand"), {s.News}),
        ("CTE", lambda a, b, n: sql(f"WITH x AS (SELECT {n} AS n) DELETE FROM @news WHERE n < (SELECT n FROM x)"), {s.News}),
        ("executemany", insert_many, {s.News}),
    ]  # fmt: skip
    if connection.vendor == "postgresql":
        writes += [
            ("TRUNCATE", lambda a, b, n: sql("TRUNCATE public.@news"), {s.News}),
            ("writing CTE", lambda a, b, n: sql(f"WITH x AS (UPDATE @box SET n = {n} RETURNING n) TABLE x"), {s.Box}),
            ("two statements", lambda a, b, n: sql(f"SELECT 1; UPDATE @sign SET n = {n}"), {s.Sign}),
            ("DO", lambda a, b, n: sql(f"DO $$ BEGIN EXECUTE 'UPDATE @store SET n = {n}'; END $$"), {s.Store}),
        ]
    return [Write(*write, is_silent=True) for write in writes]


class Site:
    """Serves each read in each kind of cache entry, and notes what it had to render."""

    def __init__(self, reads: list[Read], is_quick: bool) -> None:
        self.reads = reads
        self.places = [(kind, at) for at in range(len(reads)) for kind in range(len(KINDS))]
        if is_quick:
            self.places = [(kind, at) for kind, at in self.places if kind == at % len(KINDS)]
        self.rendered: list[tuple[int, int]] = []
        engine = Engine(libraries={"cache": "django.templatetags.cache"})
        self.template = engine.from_string("{% load cache %}{% cache 600 part place %}{{ text|safe }}{% endcache %}")
        self.handlers = [tags.TagMiddleware(cache_page(600)(self.view)), tags.TagMiddleware(self.view)]
        self.requests = RequestFactory()

    def view(self, request: Any) -> HttpResponse:
        kind, at = request.place
        read = self.reads[at]
        loaded = read.query() if KINDS[kind] == "fragment of a view's rows" else None

        def text() -> str:
            self.rendered.append(request.place)
            tags.depends_on(read.declared)
            return str(read.query() if loaded is None else loaded)

        if KINDS[kind] in ("page", "value"):
            return HttpResponse(text() if KINDS[kind] == "page" else cache.get_or_set(f"value{at}", text, 600))
        return HttpResponse(self.template.render(Context({"place": request.place, "text": text})))

    def compare(self, places: list[tuple[int, int]], touched: set[Any] | None = None) -> Counter[str]:
        """Assert that nothing is stale, and that only what was touched is rendered again."""
        self.rendered.clear()
        fresh = {at: str(self.reads[at].query()) for at in {at for _, at in places}}
        for kind, at in places:
            request = self.requests.get(f"/{kind}/{at}")
            request.place = kind, at
            found = self.handlers[KINDS[kind] != "page"](request).content.decode()
            what = f"The {KINDS[kind]} of {self.reads[at].name!r}"
            assert found == fresh[at], f"{what} is stale: {found}, not {fresh[at]}"
            if touched is not None and request.place in self.rendered:
                assert touched & self.reads[at].sources, f"{what} was dropped by an unrelated write"
        return Counter(rendered=len(self.rendered), cached=len(places) - len(self.rendered))


@contextlib.contextmanager
def ended_by(ending: str) -> Iterator[None]:
    if ending == "autocommit":
        yield
    elif ending in ("manual commit", "close"):
        transaction.set_autocommit(False)
        if connection.vendor == "sqlite":  # its driver begins no transaction for a savepoint, or for WITH
            connection.cursor().execute("BEGIN")
        yield
        (connection.close if ending == "close" else transaction.commit)()
        transaction.set_autocommit(True)
    else:
        with transaction.atomic(), transaction.atomic() if ending == "savepoint" else contextlib.nullcontext():
            yield
            transaction.set_rollback(ending != "commit")


def run(way: str, seed: int, rounds: int, is_quick: bool, other_thread: ThreadPoolExecutor) -> Counter[str]:
    shop, draw, counts = Shop(), random.Random(seed), Counter[str]()
    if way == "track":
        tags.track()
    else:
        tags.register(*(each for each in shop.models if each is not shop.Stock))
    site = Site((tracked_reads if way == "track" else registered_reads)(shop), is_quick)
    writes = object_writes(shop) + relation_writes(shop) + silent_writes(shop)
    shop.fill()
    site.compare(site.places)
    steps = [(write, draw.choice(COMMITS)) for write in writes * rounds]
    steps += [(write, draw.choice(ROLLBACKS)) for write in draw.choices(writes, k=len(steps) // 3)]
    for step, (write, ending) in enumerate(draw.sample(steps, len(steps))):
        key = draw.choice(KEYS)
        is_exact = way == "register" and write.is_one_row
        touched = {(model, key) for model in write.touched} if is_exact else write.touched
        try:
            with ended_by(ending):
                write.run(key, draw.choice(KEYS), draw.randrange(20))
                if way == "register" and write.is_silent:
                    tags.invalidate(write.touched, [model(id=pk, pk=pk) for model in write.touched for pk in KEYS])
                if ending != "autocommit":
                    related = [place for place in site.places if touched & site.reads[place[1]].sources]
                    some = draw.sample(related, min(4, len(related)))
                    site.compare(some)
                    if write.name != "TRUNCATE":  # its lock blocks readers
                        other_thread.submit(site.compare, some).result()
            # A read in the transaction drops its value, which the other thread has then cached again.
            was_invalidated = ending not in ("rollback", "savepoint") or (way == "register" and write.is_silent)
            is_intact = not was_invalidated and write.name != "TRUNCATE"
            counts += site.compare(site.places, set() if is_intact else touched)
            if any(word in write.name.lower() for word in ("delete", "null", "cascade")):
                shop.fill()
                site.compare(site.places)
        except Exception as error:
            error.add_note(f"Seed {seed}, step {step}: {write.name}, {ending}")
            raise
        counts["writes"] += 1
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way", choices=["track", "register"])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--quick", action="store_true", help="cache each read in only one kind of entry")
    parser.add_argument(
        "--postgresql", type=int, metavar="PORT", help="a server on 127.0.0.1 without the shop's tables"
    )
    parser.add_argument("--location", help="an empty cache; by default a temporary folder")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, ThreadPoolExecutor(1) as other_thread:
        pragmas = {"init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF"}
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(folder, "db"), "OPTIONS": pragmas}
        if options.postgresql:
            database = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": options.postgresql}
            database |= {"NAME": "postgres", "USER": "postgres"}
        location = options.location or Path(folder, "cache")
        settings.configure(
            SECRET_KEY="only for this test",
            ALLOWED_HOSTS=["testserver"],
            INSTALLED_APPS=["django_keyspace"],
            DATABASES={"default": database},
            CACHES={"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": location}},
        )
        django.setup()
        try:
            counts = run(options.way, options.seed, options.rounds, options.quick, other_thread)
        finally:
            other_thread.submit(connections.close_all).result()
            connections.close_all()
            cache.shutdown()
    print(
        f"{counts['writes']} writes: nothing stale, {counts['cached']} still cached, {counts['rendered']} rendered again"
    )


if __name__ == "__main__":
    main()
