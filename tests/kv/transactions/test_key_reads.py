"""The keys that a block reads on its alias."""

import asyncio

import pytest
from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches

from django_keyspace import kv
from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import ConditionFailed, NotSupported
from tests.kv.transactions.shop import Ticket, outside

tickets = Ticket.objects


@pytest.fixture(autouse=True)
def durable_alias(alias, settings):
    default = settings.CACHES["default"]
    durable = default | {"OPTIONS": default["OPTIONS"] | {"evictable": False}}
    settings.CACHES = settings.CACHES | {"default": durable}
    cache.prune("")
    cache.set("left", "1", 100)
    cache.hset("small", "field", 1)
    cache.hset("large", mapping={f"field{number}": "x" * 100 for number in range(500)})


def read_in_batch():
    with cache.batch() as batch:
        batch.get("left")


READS = {
    "get": (lambda: cache.get("left"), lambda: cache.set("left", "0")),
    "get of a missing key": (lambda: cache.get("new"), lambda: cache.set("new", 0)),
    "aget": (lambda: asyncio.run(cache.aget("left")), lambda: cache.delete("left")),
    "get_many": (lambda: cache.get_many(["left", "new"]), lambda: cache.set("new", 0)),
    "aget_many": (lambda: asyncio.run(cache.aget_many(["left"])), lambda: cache.delete("left")),
    "in": (lambda: "new" in cache, lambda: cache.set("new", 0)),
    "exists": (lambda: cache.exists("new"), lambda: cache.set("new", 0)),
    "get_with_revision": (lambda: cache.get_with_revision("left"), lambda: cache.delete("left")),
    "length": (lambda: cache.length("left"), lambda: cache.set("left", "10")),
    "ttl": (lambda: cache.ttl("left"), lambda: cache.touch("left", None)),
    "hget": (lambda: cache.hget("small", "field"), lambda: cache.hset("small", "field", 2)),
    "hget of pages": (lambda: cache.hget("large", "field7"), lambda: cache.hset("large", "field7", "y" * 100)),
    "sscan_iter": (lambda: list(cache.sscan_iter("new")), lambda: cache.sadd("new", 1)),
    "get_or_set": (lambda: cache.get_or_set("left", "9"), lambda: cache.set("left", "0")),
    "get_or_set of a missing key": (lambda: cache.get_or_set("new", 9), lambda: cache.decr("new")),
    "aget_or_set": (lambda: asyncio.run(cache.aget_or_set("new", 9)), lambda: cache.decr("new")),
    "batch": (read_in_batch, lambda: cache.delete("left")),
}


@pytest.mark.parametrize("name", READS)
def test_a_block_conflicts_only_if_the_key_has_changed(name):
    read, change = READS[name]
    with kv.atomic():
        read()
        tickets.create(pk=1)
        outside(lambda: cache.set("unrelated", 1))
    with pytest.raises(kv.Conflict, match=r"The key .*, which the block had read"), kv.atomic():
        read()
        tickets.create(pk=2)
        outside(change)
    assert [ticket.pk for ticket in tickets.all()] == [1]


def test_the_last_seat_is_sold_once():
    cache.set("seats", 1)
    rivals = [lambda: sell(1)]

    @kv.atomic(retry=True)
    def sell(pk):
        if cache.get("seats") > 0:
            if rivals:
                outside(rivals.pop())
            tickets.create(pk=pk)
            with cache.atomic() as block:
                block.decr("seats")

    sell(2)
    assert ([ticket.pk for ticket in tickets.all()], cache.get("seats")) == ([1], 0)


def test_a_condition_on_a_key_that_was_read_fails_as_a_condition():
    with pytest.raises(ConditionFailed, match="left"), kv.atomic() as block:
        block.require_absent("new")
        block.require_value("left", cache.get("left"))
        tickets.create(pk=1)
        outside(lambda: cache.set("left", "0"))
    with pytest.raises(kv.Conflict, match="left"), kv.atomic() as block:
        block.require_absent("new")
        cache.get("left")
        outside(lambda: cache.set("left", "1"))
    assert not tickets.exists()


@pytest.mark.parametrize(
    "listing",
    [
        lambda: cache.list_keys("l"),
        lambda: cache.keys("*"),
        lambda: cache.count("l"),
        lambda: list(cache.iter_keys()),
        lambda: list(cache.iter_from("l")),
    ],
)
def test_a_listing_is_refused(listing):
    with kv.atomic(), pytest.raises(NotSupported, match="dirty_list_keys"):
        listing()


def test_dirty_reads_and_other_aliases_are_not_guarded():
    with kv.atomic():
        cache.dirty_get("left")
        cache.dirty_list_keys("l")
        cache.dirty_count("l")
        caches["other"].get("new")
        tickets.create(pk=1)
        outside(lambda: cache.delete("left"))
        caches["other"].set("new", 1)
    assert tickets.count() == 1


def test_an_evictable_alias_is_not_guarded():
    other = caches["other"]
    with kv.atomic(using="other"):
        other.get("unguarded")
        other.keys("*")
        tickets.using("other").create(pk=1)
        outside(lambda: other.set("unguarded", 1))
    assert tickets.using("other").count() == 1


def double(number):
    return 2 * number


def test_a_block_does_not_conflict_with_what_takes_effect_at_once():
    doubled = cache.memoize()(double)
    session = SessionStore()
    session.create()
    with kv.atomic():
        tickets.create(pk=1)
        assert cache.get_or_set("filled", 1) == asyncio.run(cache.aget_or_set("afilled", 1)) == 1
        assert doubled(2) == doubled(2) == 4
        doubled.invalidate(2)
        reloaded = SessionStore(session.session_key)
        reloaded["cart"] = []
        reloaded.save()
        with cache.lock("sale"):
            pass
    assert tickets.count() == 1


FILLS = {
    "computed": lambda: cache.get_or_set("rate", lambda: 7),
    "plain": lambda: cache.get_or_set("rate", 7),
    "async": lambda: asyncio.run(cache.aget_or_set("rate", sync_to_async(lambda: 7))),
}
FLIGHTS = {
    "sync": lambda: cache.get_or_set("rate", lambda: 7, 10, stale_timeout=100),
    "async": lambda: asyncio.run(cache.aget_or_set("rate", sync_to_async(lambda: 7), 10, stale_timeout=100)),
}


@pytest.mark.parametrize("fill", FLIGHTS.values(), ids=FLIGHTS)
def test_a_block_fills_a_missed_key_by_a_single_flight_if_it_asks_for_one(fill):
    with kv.atomic():
        assert cache.get("rate") is None
        assert fill() == 7
        tickets.create(pk=1)
    assert cache.ttl("rate") > 100

    cache.delete("rate")
    with pytest.raises(kv.Conflict), kv.atomic():
        assert cache.get("rate") is None
        outside(fill)
        fill()
        tickets.create(pk=2)


@pytest.mark.parametrize("fill", FILLS.values(), ids=FILLS)
def test_a_block_can_fill_a_key_that_it_has_missed(fill):
    with kv.atomic():
        assert cache.get("rate") is None
        assert fill() == 7
        tickets.create(pk=1)
    assert (tickets.count(), cache.get("rate")) == (1, 7)


@pytest.mark.parametrize("fill", FILLS.values(), ids=FILLS)
@pytest.mark.parametrize("is_rival_first", [False, True])
def test_a_rivals_write_of_a_filled_key_is_a_conflict(fill, is_rival_first):
    steps = [fill, lambda: outside(lambda: cache.set("rate", 7))]
    with pytest.raises(kv.Conflict), kv.atomic():
        assert cache.get("rate") is None
        for step in reversed(steps) if is_rival_first else steps:
            step()
        tickets.create(pk=1)
    assert not tickets.exists()


def test_a_subclass_that_reads_with_its_own_default_can_fill_a_key(monkeypatch):
    own = caches["default"]
    get = own.get

    def get_with_own_default(key, default=None, version=None):
        value = get(key, "missing", version)
        return default if value == "missing" else value

    monkeypatch.setattr(own, "get", get_with_own_default)
    with kv.atomic():
        tickets.create(pk=1, price=own.get_or_set("rate", lambda: 7))
    assert tickets.get().price == 7


class CacheWithOwnGet(KeyspaceCache):
    def get(self, *args, **kwargs):
        return super().get(*args, **kwargs)


def test_a_block_can_invalidate_what_a_subclass_has_just_memoized(settings):
    settings.CACHES = settings.CACHES | {
        "default": settings.CACHES["default"] | {"BACKEND": f"{__name__}.CacheWithOwnGet"}
    }
    doubled = cache.memoize()(double)
    with kv.atomic():
        tickets.create(pk=doubled(2))
        assert asyncio.run(cache.aget_or_set(doubled.cache_key(3), lambda: 6)) == 6
        doubled.invalidate(2)
        doubled.invalidate(3)
    assert tickets.count() == 1
