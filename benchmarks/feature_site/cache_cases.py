"""Cases of Django's cache API, of what Django builds on it, and of locks and tags."""

import random
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from django.conf import settings
from django.http import HttpResponse
from django.template import Context, Template
from django.views.decorators.cache import cache_page

from benchmarks import data
from benchmarks.feature_site.case import CACHES, REDIS, SQL, Case, awaited, write

HOUR_S = 3_600
PAGE = data.html(60_000)
FRAGMENT = PAGE[:4_000]
ROW = data.ROWS["row0"]
MANY_ROWS = {f"many{number}": ROW | {"id": number, "title": f"Article {number}"} for number in range(1_000)}
TAGS = [f"product:{number}" for number in range(50)]


def _value_cases(name: str, value: object, peers: tuple[str, ...] = CACHES) -> Iterator[Case]:
    key = name.replace(" ", "-")

    def overwrite(site: Any) -> None:
        site.cache.set(f"{key}:{site.serial() % 10}", value, HOUR_S)

    def store(site: Any) -> None:
        site.cache.set(key, value, HOUR_S)

    yield Case(f"cache get, {name}", lambda site: len(site.cache.get(key)), peers, setup=store)
    yield Case(f"cache set, {name}", overwrite, peers)


def _rarely_read(name: str, value: object, count: int) -> Case:
    """Read so many keys in a cycle that none of them is in the process's memory."""

    def store(site: Any) -> list[str]:
        keys = data.keys(site.scaled(count), f"rare{count}")
        for chunk in data.chunks(keys, 50):
            site.cache.set_many(dict.fromkeys(chunk, value), HOUR_S)
        return keys

    def read(site: Any) -> int:
        keys = site.prepared
        return len(site.cache.get(keys[site.serial() % len(keys)]))

    return Case(f"cache get, {name}, rarely read", read, CACHES, setup=store)


def _many_cases(rows: dict[str, Any]) -> Iterator[Case]:
    keys = list(rows)
    size = f"{len(rows):,} dicts"

    def store(site: Any) -> None:
        site.cache.set_many(rows, HOUR_S)

    def store_and_delete(site: Any) -> None:
        store(site)
        site.cache.delete_many(keys)

    yield Case(f"cache set_many, {size}", store, CACHES)
    yield Case(f"cache set_many and delete_many, {size}", store_and_delete, CACHES)
    yield Case(f"cache get_many, {size}", lambda site: len(site.cache.get_many(keys)), CACHES, setup=store)
    # The order of the keys differs between the backends.
    yield awaited(
        f"cache aget_many, {size}", lambda site: site.cache.aget_many(keys), CACHES, setup=store, is_compared=False
    )


def _reset_counter(site: Any) -> None:
    site.cache.set("counter", 0, HOUR_S)


def _hold_lock(cache: Any) -> None:
    with cache.lock("report", timeout=60):
        pass


def _memoized(site: Any) -> Any:
    """Return a function whose results are cached. The peers have no ``memoize``, and use ``get_or_set``."""

    def article(number: int) -> object:
        return ROW

    if site.is_keyspace:
        return site.cache.memoize(timeout=HOUR_S, prefix="article")(article)
    return lambda number: site.cache.get_or_set(f"article:{number}", lambda: article(number), HOUR_S)


def _view(site: Any) -> Any:
    return cache_page(HOUR_S)(lambda request: HttpResponse(PAGE))


def _visit(site: Any, path: str) -> int:
    return len(site.prepared(site.requests.get(path)).content)


def _cards(site: Any) -> Template:
    card = "{% cache 3600 card group number %}{{ text }}{% endcache %}"
    return Template("{% load cache %}{% for number in numbers %}" + card + "{% endfor %}")


def _render_cards(site: Any, group: object) -> int:
    return len(site.prepared.render(Context({"group": group, "numbers": range(30), "text": FRAGMENT[:1_000]})))


def _session(key: str | None = None) -> Any:
    return import_module(settings.SESSION_ENGINE).SessionStore(key)


def _create_session(site: Any) -> str:
    site.models  # noqa: B018 - creates the table of sessions
    session = _session()
    session.update(data.SESSION)
    session.save()
    return str(session.session_key)


def _change_session(site: Any) -> None:
    session = _session(site.prepared)
    session["visits"] = site.serial()
    session.save()


def _tagged_read(count: int) -> Case:
    def store(site: Any) -> None:
        site.cache.set("tagged", FRAGMENT, HOUR_S, tags=TAGS[:count])

    return Case(f"tags: get 4 kB with {count} tags", lambda site: len(site.cache.get("tagged")), (), setup=store)


def _invalidate_and_refill(site: Any) -> object:
    site.cache.invalidate_tags("prices")
    return site.cache.get_or_set("price-list", FRAGMENT, HOUR_S, tags=["prices"])


CASES = [
    *_value_cases("small dict", data.SESSION),
    *_value_cases("4 kB of HTML", FRAGMENT),
    *_value_cases("60 kB of HTML", PAGE),
    *_value_cases("list of 1,000 dicts", list(MANY_ROWS.values())),
    *_value_cases("2 MB of bytes", random.Random(data.SEED).randbytes(2_000_000), REDIS),  # memcached takes 1 MB
    *_many_cases(data.ROWS),
    *_many_cases(MANY_ROWS),
    Case("cache get, miss", lambda site: site.cache.get("missing"), CACHES),
    Case("cache add, new key", lambda site: site.cache.add(f"added:{site.serial()}", 1, HOUR_S), CACHES),
    Case("cache get_or_set, miss", lambda site: site.cache.get_or_set(f"lazy:{site.serial()}", ROW, HOUR_S), CACHES),
    Case("cache incr", lambda site: site.cache.incr("counter"), CACHES, setup=_reset_counter),
    Case("cache touch", lambda site: site.cache.touch("counter", HOUR_S), CACHES, setup=_reset_counter),
    Case("cache has_key", lambda site: site.cache.has_key("counter"), CACHES, setup=_reset_counter),
    Case("cache delete, missing key", lambda site: bool(site.cache.delete("missing")), CACHES),
    awaited("cache aget", lambda site: site.cache.aget("counter"), CACHES, setup=_reset_counter),
    awaited("cache aincr", lambda site: site.cache.aincr("counter"), CACHES, setup=_reset_counter),
    awaited("cache aset", lambda site: site.cache.aset(f"async:{site.serial()}", ROW), CACHES, is_compared=False),
    Case("memoize, hit", lambda site: site.prepared(-1), REDIS, setup=_memoized),
    Case("memoize, miss", lambda site: site.prepared(site.serial()), REDIS, setup=_memoized),
    Case("cache_page of 60 kB, hit", lambda site: _visit(site, "/"), CACHES, setup=_view),
    Case("cache_page of 60 kB, miss", lambda site: _visit(site, f"/{site.serial()}/"), CACHES, setup=_view),
    Case("template with 30 fragments, hits", lambda site: _render_cards(site, "all"), CACHES, setup=_cards),
    Case("template with 30 fragments, misses", lambda site: _render_cards(site, site.serial()), CACHES, setup=_cards),
    Case("lock", lambda site: _hold_lock(site.cache), REDIS),
    Case("lock of DjangoRedisCache", lambda site: _hold_lock(site.compatible), REDIS),
    _rarely_read("small dict", data.SESSION, 10_000),
    _rarely_read("60 kB of HTML", PAGE, 1_000),
]
SESSION_CASES = [
    write("session create", _create_session, (*SQL, *REDIS)),
    Case("session load", lambda site: _session(site.prepared)["cart"], (*SQL, *REDIS), setup=_create_session),
    Case("session load and save", _change_session, (*SQL, *REDIS), setup=_create_session),
]
TAG_CASES = [
    _tagged_read(5),
    _tagged_read(50),
    write("tags: set 4 kB with 5 tags", lambda site: site.cache.set("retagged", FRAGMENT, tags=TAGS[:5]), ()),
    write("tags: invalidate_tags", lambda site: site.cache.invalidate_tags(f"unused:{site.serial()}"), ()),
    Case("tags: invalidate_tags and get_or_set", _invalidate_and_refill, ()),
]
