"""Each query answers from one state of the store, while another client commits between any two of its reads."""

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Any

import pytest
from django.contrib.sessions.models import Session
from django.core.cache import cache
from django.db import models as f
from django.db.models import Count, F, Max, Min, Q, Sum
from django.db.models.signals import post_init

from django_keyspace import kv
from django_keyspace.exceptions import TooStale
from django_keyspace.kv import registry
from django_keyspace.kv.reads import guarded_reader, query_state
from django_keyspace.store.concurrency import held_states
from tests.kv.conftest import Define
from tests.kv.other_client import between_calls
from tests.kv.scan_limits import READERS, shrink_pages, use_reader
from tests.kv.transactions.shop import outside
from tests.support.waiting import await_condition, until

COUNT = 24


class Account(kv.Model):
    """Transfers keep the total, and the objects swap their seats and cities."""

    balance = f.IntegerField(db_index=True)
    city = f.TextField(db_index=True)
    seat = f.IntegerField(unique=True)
    twin = f.IntegerField(default=0)

    class Meta:
        app_label = "states"


registry.forget(Account)
accounts: Any = Account.objects

QUERIES: dict[str, tuple[Callable[[Any], Any], Any]] = {
    "sum": (lambda ask: ask(accounts, "aggregate", total=Sum("balance"))["total"], 100 * COUNT),
    "sum by an index": (
        lambda ask: ask(accounts.filter(seat__gte=0), "aggregate", total=Sum("balance"))["total"],
        100 * COUNT,
    ),
    "objects": (lambda ask: sum(each.balance for each in ask(accounts, "in_bulk").values()), 100 * COUNT),
    "keys": (lambda ask: sum(each.balance for each in ask(accounts, "in_bulk", range(COUNT)).values()), 100 * COUNT),
    "slice": (
        lambda ask: ask(accounts.order_by("-balance")[:COUNT], "aggregate", total=Sum("balance"))["total"],
        100 * COUNT,
    ),
    "offset": (lambda ask: ask(accounts.order_by("seat")[17:], "first").seat, 17),
    "count": (lambda ask: ask(accounts.filter(city="a"), "count"), COUNT // 2),
    "count by objects": (lambda ask: ask(accounts.filter(twin__lt=5), "count"), 5),
    "union": (lambda ask: ask(accounts.filter(Q(city="a") | Q(city="b", seat__gte=0)), "count"), COUNT),
    "get": (lambda ask: ask(accounts, "get", seat=3).twin, 3),
    "get without an index": (lambda ask: ask(accounts, "get", twin=3).seat, 3),
    "groups": (
        lambda ask: ask(accounts.values("city").annotate(n=Sum("twin")).order_by("city"), "last"),
        {"city": "b", "n": sum(range(1, COUNT, 2))},
    ),
    "shortcuts": (
        lambda ask: sum(ask(accounts, "aggregate", Min("balance"), Max("balance"), Count("pk")).values()),
        200 + COUNT,
    ),
    "subquery": (lambda ask: ask(accounts, "get", pk__in=accounts.filter(seat=3).values("pk")).seat, 3),
}


def open_accounts() -> Callable[[], None]:
    """Create the accounts, and return the function that commits a change of several."""
    accounts.bulk_create(Account(pk=n, balance=100, city="ab"[n % 2], seat=n, twin=n) for n in range(COUNT))
    chance = random.Random(0)

    @kv.atomic
    def shuffle() -> None:
        seats = chance.sample(range(COUNT), COUNT)
        amount = chance.randrange(1, 99)
        balances = chance.sample([100 - amount, 100 + amount] + [100] * (COUNT - 2), COUNT)
        accounts.all().delete()
        accounts.bulk_create(
            Account(pk=pk, balance=balance, city="ab"[seat % 2], seat=seat, twin=seat)
            for pk, (seat, balance) in enumerate(zip(seats, balances, strict=True))
        )

    return shuffle


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_pages(monkeypatch)
    monkeypatch.setattr(guarded_reader, "PAGE_ROWS_MAX", 9)
    monkeypatch.setattr(guarded_reader, "_FIRST_ROWS_MAX", 2)
    monkeypatch.setattr(query_state, "_REPEATED_ROWS_MAX", 5)
    monkeypatch.setattr("django_keyspace.kv.schema.index_status.TRUSTED_S", 3600)


def intercept(monkeypatch: pytest.MonkeyPatch, model: Any, before: Callable[..., object]) -> None:
    """Call a function with each operation that a model is about to send from a thread."""
    send = model._storage()._send_operation

    def sending(*call: Any) -> Any:
        before(*call)
        return send(*call)

    monkeypatch.setattr(model._storage(), "_send_operation", sending)


def states_of(model: Any) -> held_states.HeldStates:
    states: held_states.HeldStates = model._storage().alias_state.safe_engine.store._opened().held_states
    return states


@pytest.mark.slow
@pytest.mark.usefixtures("alias", "small_pages")
@pytest.mark.parametrize("place_of_query", [*READERS, "block"])
def test_each_answer_is_that_of_one_state(monkeypatch: pytest.MonkeyPatch, ask: Any, place_of_query: str) -> None:
    shuffle = open_accounts()
    use_reader(monkeypatch, Account, place_of_query)
    writes_left = 0

    def write() -> None:
        nonlocal writes_left
        writes_left -= 1
        if writes_left >= 0:
            shuffle()

    between_calls(monkeypatch, Account, write)
    for name, (query, expected) in QUERIES.items():
        writes_left = 6
        with kv.atomic() if place_of_query == "block" else contextlib.nullcontext():
            assert query(ask) == expected, name


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_a_sum_is_right_and_leaves_no_state(monkeypatch: pytest.MonkeyPatch) -> None:
    between_calls(monkeypatch, Account, open_accounts())
    assert accounts.aggregate(total=Sum("balance")) == {"total": 100 * COUNT}
    with pytest.raises(ValueError), monkeypatch.context() as patch:
        patch.setattr("django_keyspace.kv.aggregates.Totals.results", lambda totals: int("no number"))
        accounts.aggregate(Sum("balance"))
    assert not len(states_of(Account))


def lose_states(monkeypatch: pytest.MonkeyPatch, number: int, then: Callable[[], object] = lambda: None) -> list[int]:
    """End so many states before their second read. Returns a list with an item for each loss that is still to come."""
    losses = list(range(number))

    def lose(name: str, *arguments: Any) -> None:
        if name == "in_state" and not arguments[1] and losses:
            losses.pop()
            states_of(Account).end(arguments[0])
            outside(then)

    intercept(monkeypatch, Account, lose)
    return losses


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_a_lost_state_restarts_the_query(monkeypatch: pytest.MonkeyPatch) -> None:
    losses = lose_states(monkeypatch, 7, open_accounts())
    assert sum(accounts.values_list("balance", flat=True)) == 100 * COUNT
    assert not losses


@pytest.mark.usefixtures("embedded_alias", "small_pages")
async def test_a_state_that_is_lost_during_a_scan_in_pages_restarts_an_async_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    losses = lose_states(monkeypatch, 3, await asyncio.to_thread(open_accounts))
    use_reader(monkeypatch, Account, "over the limit")
    assert len([account async for account in accounts.filter(city="a")]) == COUNT // 2
    assert not losses


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_a_query_that_keeps_losing_its_state_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    open_accounts()
    lose_states(monkeypatch, 100)
    with pytest.raises(TooStale, match=r"states\.Account .* use iterator\(\)"):
        list(accounts.all())
    assert len(list(accounts.iterator())) == COUNT


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_a_restart_repeats_no_signal_and_no_sql(
    monkeypatch: pytest.MonkeyPatch, db: None, django_assert_num_queries: Any
) -> None:
    open_accounts()
    losses = lose_states(monkeypatch, 2)
    made = []

    def note(instance: Account, **_: object) -> None:
        made.append(instance.pk)

    post_init.connect(note, sender=Account)
    try:
        with django_assert_num_queries(1):
            list(accounts.exclude(city__in=Session.objects.values("pk")))
    finally:
        post_init.disconnect(note, sender=Account)
    assert made == list(range(COUNT)) and not losses


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_an_abandoned_attempt_causes_no_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    losses = lose_states(monkeypatch, 2, open_accounts())
    with kv.atomic() as block:
        block.set("total", accounts.aggregate(total=Sum("balance"))["total"])
    assert cache.get("total") == 100 * COUNT and not losses


@pytest.mark.usefixtures("embedded_alias")
def test_a_subquery_in_a_block_does_not_use_an_outdated_object() -> None:
    open_accounts()
    with kv.atomic():
        accounts.get(pk=1)
        outside(lambda: accounts.filter(pk=1).update(balance=7))
        assert accounts.get(balance__in=accounts.filter(pk=1).values("balance")).pk == 1


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_a_query_waits_for_room_among_the_states(monkeypatch: pytest.MonkeyPatch) -> None:
    open_accounts()
    monkeypatch.setattr(held_states, "STATES_MAX", 1)

    async def sum_at_once() -> list[Any]:
        return await asyncio.gather(*(accounts.aaggregate(total=Sum("balance")) for _ in range(5)))

    assert asyncio.run(sum_at_once()) == [{"total": 100 * COUNT}] * 5


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_a_cancelled_query_ends_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    open_accounts()
    monkeypatch.setattr(held_states, "IDLE_S", 3600)
    send = Account._storage()._asend_operation

    async def stall_when_held(*call: Any) -> Any:
        if call[0] == "in_state" and len(states_of(Account)):
            await asyncio.Event().wait()
        return await send(*call)

    async def cancel() -> None:
        task = asyncio.create_task(accounts.aaggregate(Sum("balance")))
        await until(lambda: len(states_of(Account)))
        task.cancel()
        await until(lambda: task.cancelled() and not len(states_of(Account)))

    monkeypatch.setattr(Account._storage(), "_asend_operation", stall_when_held)
    asyncio.run(cancel())


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_objects_that_expire_together_are_counted_together(monkeypatch: pytest.MonkeyPatch) -> None:
    accounts.bulk_create((Account(balance=1, seat=n) for n in range(COUNT)), timeout=0.5)
    between_calls(monkeypatch, Account, lambda: await_condition(lambda: not accounts.exists()))
    assert len(accounts.all()) in (0, COUNT)


@pytest.mark.usefixtures("embedded_alias", "small_pages")
@pytest.mark.parametrize("reader", READERS)
def test_the_scan_of_an_iterator_sees_one_state(monkeypatch: pytest.MonkeyPatch, reader: str) -> None:
    shuffle = open_accounts()
    use_reader(monkeypatch, Account, reader)
    between_calls(monkeypatch, Account, shuffle)
    seats = accounts.filter(seat__gte=0).order_by("seat").values_list("pk", flat=True)
    assert sorted(seats.iterator()) == list(range(COUNT))
    cities = accounts.values_list("city").annotate(Count("pk"))
    assert dict(cities.iterator()) == {"a": COUNT // 2, "b": COUNT // 2}
    assert not len(states_of(Account))


@pytest.mark.usefixtures("embedded_alias", "small_pages")
def test_an_iterator_whose_scan_keeps_losing_its_state_walks_the_records(monkeypatch: pytest.MonkeyPatch) -> None:
    open_accounts()
    in_a = accounts.filter(city="a")
    queries = [
        in_a.order_by("pk"),
        in_a.order_by("-seat"),
        accounts.order_by("-seat")[3:],
        accounts.order_by("city", "-seat")[9:15],
        accounts.filter(Q(city="a") | Q(seat__gt=20)),
        accounts.values_list("city").annotate(Count("pk")),
    ]
    expected = [list(query.all()) for query in queries]
    use_reader(monkeypatch, Account, "over the limit")
    losses = lose_states(monkeypatch, 1000)
    assert [list(query.iterator()) for query in queries] == expected
    assert len(losses) <= 1000 - 5 * query_state._ATTEMPTS
    assert in_a.in_batches().update(twin=-1) == COUNT // 2
    assert in_a.in_batches().delete()[0] == COUNT // 2


@pytest.mark.slow
@pytest.mark.usefixtures("embedded_alias")
def test_a_large_export_from_a_small_store_beside_a_busy_writer(
    define: Define, settings: Any, store_folder: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"max_bytes": 2 * 2**20, "durability": "interval", "model_prefix": ""}
    settings.CACHES = {
        "default": settings.CACHES["default"] | {"LOCATION": f"{store_folder}-small", "OPTIONS": options}
    }
    model = define(rank=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(pk=n, rank=-n) for n in range(3000))
    use_reader(monkeypatch, model, "over the limit")
    chance = random.Random(0)

    def write_until_the_state_is_lost() -> None:
        model(pk=0).update(rank=chance.randrange(-3000, 0))
        while len(states_of(model)):
            cache.set("page", chance.randbytes(100_000))

    between_calls(monkeypatch, model, write_until_the_state_is_lost)
    by_rank = model.objects.order_by("rank").values_list("pk", flat=True)
    with pytest.raises(TooStale):
        list(by_rank.all())
    exported = list(by_rank.iterator())
    exported.remove(0)
    assert exported == list(range(2999, 0, -1))


@pytest.mark.slow
@pytest.mark.usefixtures("alias")
@pytest.mark.parametrize("reader", READERS)
def test_round_trips_of_a_long_list_of_values(monkeypatch: pytest.MonkeyPatch, reader: str) -> None:
    monkeypatch.setattr("django_keyspace.kv.schema.index_status.TRUSTED_S", 3600)
    accounts.bulk_create(Account(pk=n, balance=n // 2, seat=n) for n in range(2000))
    use_reader(monkeypatch, Account, reader)
    answers = between_calls(monkeypatch, Account, lambda: cache.set("a", 1))
    listed = accounts.filter(balance__in=range(0, 1000, 2))
    for query in (listed.count, lambda: len(listed.all()), lambda: len(list(listed.order_by("-balance").iterator()))):
        answers.clear()
        assert query() == 1000
        assert len(answers) <= 10


@pytest.mark.slow
@pytest.mark.usefixtures("alias")
def test_objects_that_exceed_one_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    class Scan(kv.Model):
        image = f.BinaryField()
        version = f.IntegerField(default=0)

        class Meta:
            app_label = "states"

    registry.forget(Scan)
    scans: Any = Scan.objects
    for pk in range(12):
        scans.create(pk=pk, image=random.Random(pk).randbytes(2**21))
    between_calls(monkeypatch, Scan, lambda: scans.filter(pk__in=[0, 11]).update(version=F("version") + 1))
    versions = dict(scans.filter(pk__in=range(12)).values_list("pk", "version"))
    assert len(versions) == 12 and versions[0] == versions[11]


@pytest.mark.slow
def test_round_trips_beside_a_busy_cache(define: Define, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.kv.schema.index_status.TRUSTED_S", 3600)
    model = define(x=f.IntegerField(db_index=True), y=f.IntegerField())
    objects = model.objects
    objects.bulk_create(model(pk=n, x=n // 5, y=n) for n in range(3000))
    few = objects.filter(pk__lt=300)
    answers = between_calls(monkeypatch, model, lambda: cache.set("a", 1))
    for name, query, trips in [
        ("get", lambda: objects.get(pk=1), 1),
        ("get without an index", lambda: few.get(y=7), 5),
        ("page", lambda: list(objects.order_by("-x")[40:60]), 1),
        ("page with a filter", lambda: list(objects.filter(y__lt=2950).order_by("-x")[:20]), 3),
        ("count", objects.count, 1),
        ("small count", objects.filter(x=1).count, 2),
        ("300 objects", lambda: list(objects.filter(pk__gte=2700)), 1),
        ("3,000 objects", lambda: list(objects.all()), 5),
        ("3,000 by an index", lambda: list(objects.filter(x__gte=0)), 4),
        ("page in a block", kv.atomic(lambda: list(objects.order_by("-x")[:20])), 1),
    ]:
        answers.clear()
        query()
        assert len(answers) <= trips, name
