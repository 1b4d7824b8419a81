"""Each kind of async call is cancelled at each of its awaits. It leaves no lock, stale value or broken index behind."""

import asyncio
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from itertools import count
from typing import Any

import pytest
from django.core.cache import caches
from django.db import models as f

from django_keyspace import kv, tags
from django_keyspace.backend import alias_state
from django_keyspace.backend.outages import pending_deletes
from django_keyspace.backend.sync_async import shielding
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.client.replica_engine import LocalReplicaEngine, LocalReplicaLeveledEngine
from django_keyspace.operations import MODELS_BASE
from tests.contract.engines import Place
from tests.kv.drift import drift
from tests.support.cleanup import drop_pending_deletes
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.contract, pytest.mark.filterwarnings("error")]

FOREVER_S = 3600


@tags.register
class Offer(kv.Model):
    code = f.TextField(unique=True)
    price = f.IntegerField(db_index=True)

    class Meta:
        app_label = "cancellation"


class Visitor:
    """Leaves at one await of a view.

    Arguments:
        leaves_at: the number of that await.
        insists: also cancel the view at each later await, which interrupts its clean-up.
    """

    def __init__(self, leaves_at: int, insists: bool) -> None:
        self._leaves_at = leaves_at
        self._insists = insists
        self._awaits = count()
        self.view: asyncio.Task[Any] | None = None
        self.has_left = False

    def note_await(self) -> None:
        if self.view is None or self.view.done():
            return
        if next(self._awaits) == self._leaves_at or (self.has_left and self._insists):
            self.has_left = True
            asyncio.get_running_loop().call_soon(self.view.cancel)

    async def visit(self, view: Coroutine[Any, Any, Any]) -> None:
        """Run a view, and wait for the tasks that it leaves behind."""

        async def run() -> None:
            await self._with_noted_awaits(view)

        self.view = asyncio.create_task(run())
        await asyncio.wait([self.view], timeout=WAIT_S)
        if not self.view.cancelled():
            self.view.result()
        await until(lambda: len(asyncio.all_tasks()) == 1, what="a task is left")

    @types.coroutine
    def _with_noted_awaits(self, view: Coroutine[Any, Any, Any]) -> Generator[Any]:
        error = None
        while True:
            try:
                awaited = view.send(None) if error is None else view.throw(error)
            except StopIteration:
                return
            self.note_await()
            error = None
            try:
                yield awaited
            except BaseException as raised:
                error = raised


class Site:
    """Two aliases and one model on a place, and the visitor of the moment."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.cache: Any = caches["default"]
        self.redis: Any = caches["redis"]
        self.visitor = Visitor(leaves_at=-1, insists=False)
        self.announcements = 0

    def note_signal(self, **details: object) -> None:
        self.announcements += 1

    async def reset(self) -> None:
        """Store two offers, and a page for each of them and for their list."""
        await self.cache.aclear()
        await Offer.objects.all().adelete()
        self.offers = await Offer.objects.abulk_create([Offer(code=code, price=1) for code in "ab"])
        self.offer = self.offers[0]
        self.prices = await self.stored_prices()
        for offer in self.offers:
            await self.cache.aset(f"page:{offer.code}", "old", None, tags=[offer])
        await self.cache.aset("list", "old", None, tags=[Offer])
        await self.cache.aset("stale", "old", FOREVER_S)
        self.announcements = 0

    async def stored_prices(self) -> dict[str, int]:
        return {offer.code: offer.price async for offer in Offer.objects.all()}

    async def check(self, sends_signals: bool) -> None:
        cache = self.cache
        await cache.aset("last", 1)  # the cancelled ones come before it

        def leases() -> list[str]:
            keys = [*cache.keys(), *self.redis.keys("*")]
            return [key for key in keys if key.startswith(("lock:", "flight:"))]

        await until(lambda: not leases(), what="a lock or lease is left")
        assert drift(self.place.engine, Offer) == []
        assert len(set((await cache.aget_many(["left", "right"])).items())) in (0, 2), "half of a block was applied"

        prices = await self.stored_prices()
        changed = {code for code, _ in prices.items() ^ self.prices.items()}
        if sends_signals:
            assert self.announcements == len(changed)
            outdated = [f"page:{code}" for code in changed] + ["list"] * bool(changed)
            assert await cache.aget_many(outdated) == {}

        await tags.ainvalidate("prices")
        assert await cache.aget("tagged") is None
        assert await cache.aget_or_set("tagged", "next", lock=FOREVER_S) == "next"
        assert await cache.aget("tagged") == "next"
        assert await cache.aget_or_set("value", compute, lock=FOREVER_S) == "new"
        assert await cache.aget("value") == "new"


@pytest.fixture
def site(place: Place, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    def with_awaits(aexecute: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        """Let the visitor leave before, during and after each operation, even one that never waits or has its own task."""

        async def pause() -> None:
            note_await_of_other_task()
            await asyncio.sleep(0)

        async def replacement(engine: object, *call: Any) -> Any:
            await pause()
            note_await_of_other_task()
            answer = await aexecute(engine, *call)
            await pause()
            return answer

        return replacement

    def note_await_of_other_task() -> None:
        if asyncio.current_task() is not made.visitor.view:
            made.visitor.note_await()

    for engine_class in (EmbeddedEngine, RemoteEngine, LocalReplicaEngine, LocalReplicaLeveledEngine):
        monkeypatch.setattr(engine_class, "aexecute", with_awaits(engine_class.aexecute))
    monkeypatch.setattr(alias_state, "_states", {})  # an alias keeps the methods that it has found
    monkeypatch.setattr(alias_state, "_by_identity", {})
    monkeypatch.setattr(pending_deletes, "RETRY_S", 0.002)
    monkeypatch.setattr(shielding, "GRACE_S", WAIT_S)
    settings.CACHES = {
        alias: {
            "BACKEND": f"django_keyspace.backend.{backend}",
            "LOCATION": place.location(database),
            "OPTIONS": place.options_of(database),
        }
        for database, (alias, backend) in enumerate([("default", "KeyspaceCache"), ("redis", "DjangoRedisCache")])
    }
    place.engine.execute("clear", MODELS_BASE, True)
    made = Site(place)
    for signal in (kv.post_save, kv.post_delete):
        signal.connect(made.note_signal, Offer)
    yield made
    for signal in (kv.post_save, kv.post_delete):
        signal.disconnect(made.note_signal, Offer)
    drop_pending_deletes()


async def compute() -> str:
    await asyncio.sleep(0)
    return "new"


async def fail() -> str:
    await asyncio.sleep(0)
    raise LookupError


async def in_block(lock: Any) -> None:
    async with lock:
        await asyncio.sleep(0)


async def acquire_and_release(lock: Any) -> None:
    assert await lock.aacquire()
    try:
        await lock.aextend(FOREVER_S)
    finally:
        await lock.arelease()


async def write_pair(block: Any) -> None:
    async with block:
        block.set("left", 1)
        block.set("right", 1)
        block.get("list")


async def memoized(site: Site, **options: Any) -> None:
    assert await site.cache.memoize(60, prefix="memoized", **options)(compute)() == "new"


async def failed_computation(site: Site) -> None:
    with pytest.raises(LookupError):
        await site.cache.aget_or_set("value", fail, lock=FOREVER_S)


async def set_in_computation(site: Site) -> None:
    async with tags.computation():
        await site.cache.aset("tagged", "new", tags=["prices"])


def changed(offer: Offer) -> Offer:
    offer.price += 1
    return offer


View = Callable[[Site], Coroutine[Any, Any, Any]]

WITH_SIGNALS: dict[str, View] = {
    "save": lambda site: changed(site.offer).asave(),
    "save fields": lambda site: changed(site.offer).asave(update_fields=["price"]),
    "save with force": lambda site: changed(site.offer).asave(force=True),
    "create": lambda site: Offer.objects.acreate(code="c", price=1),
    "get_or_create": lambda site: Offer.objects.aget_or_create(code="c", defaults={"price": 1}),
    "update_or_create": lambda site: Offer.objects.aupdate_or_create(code="a", defaults={"price": 2}),
    "delete an object": lambda site: site.offer.adelete(),
    "delete a query": lambda site: Offer.objects.filter(price=1).adelete(),
}
OTHERS: dict[str, View] = {
    "get_many": lambda site: site.cache.aget_many(["list", "stale"]),
    "set_many": lambda site: site.cache.aset_many({"left": 1, "right": 1}),
    "add": lambda site: site.cache.aadd("value", "new"),
    "tagged set": set_in_computation,
    "invalidate_tags": lambda site: site.cache.ainvalidate_tags(Offer),
    "invalidate": lambda site: tags.ainvalidate(Offer),
    "batch": lambda site: write_pair(site.cache.batch()),
    "atomic": lambda site: write_pair(site.cache.atomic()),
    "lock": lambda site: in_block(site.cache.lock("job", FOREVER_S)),
    "acquire": lambda site: acquire_and_release(site.cache.lock("job", FOREVER_S)),
    "redis lock": lambda site: in_block(site.redis.lock("lock:job")),
    "redis acquire": lambda site: acquire_and_release(site.redis.lock("lock:job", timeout=FOREVER_S)),
    "get_or_set": lambda site: site.cache.aget_or_set("value", compute),
    "tagged get_or_set": lambda site: site.cache.aget_or_set("tagged", compute, tags=["prices"]),
    "memoize": memoized,
    "single flight": lambda site: site.cache.aget_or_set("value", compute, lock=FOREVER_S),
    "tagged single flight": lambda site: site.cache.aget_or_set("tagged", compute, lock=FOREVER_S, tags=["prices"]),
    "failed single flight": failed_computation,
    "stale_timeout": lambda site: site.cache.aget_or_set("stale", compute, lock=FOREVER_S, stale_timeout=FOREVER_S),
    "memoize with a lock": lambda site: memoized(site, lock=FOREVER_S, tags=["prices"]),
    "bulk_create": lambda site: Offer.objects.abulk_create([Offer(code=code, price=2) for code in "cd"], batch_size=1),
    "bulk_update": lambda site: Offer.objects.abulk_update(map(changed, site.offers), ["price"], batch_size=1),
    "update": lambda site: Offer.objects.aupdate(price=2),
    "incr": lambda site: site.offer.aincr("price"),
}


def cases() -> Iterator[Any]:
    for name in WITH_SIGNALS | OTHERS:
        yield pytest.param(name, False, id=f"{name}-once")
        has_clean_up = name == "save" or any(word in name for word in ("lock", "acquire", "flight", "stale"))
        yield pytest.param(name, True, id=f"{name}-repeatedly", marks=() if has_clean_up else pytest.mark.exhaustive)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "insists"), list(cases()))
def test_a_call_is_cancelled_at_each_await(site: Site, name: str, insists: bool) -> None:
    view = (WITH_SIGNALS | OTHERS)[name]

    async def main() -> None:
        for number in count():
            await site.reset()
            site.visitor = Visitor(number, insists)
            await site.visitor.visit(view(site))
            try:
                await site.check(sends_signals=name in WITH_SIGNALS)
            except AssertionError as error:
                error.add_note(f"The call was cancelled at its await number {number}.")
                raise
            if not site.visitor.has_left:
                assert number > 0, "the call never waited"
                return

    asyncio.run(main())
