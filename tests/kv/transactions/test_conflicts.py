"""A block commits if, and only if, what it has read is unchanged."""

import asyncio
import signal
from collections.abc import Callable
from typing import Any

import pytest
from django.core.cache import cache
from django.db import IntegrityError
from django.db.models import Count, F, Max, Q, Sum

from django_keyspace import kv
from django_keyspace.exceptions import ConditionFailed, InvalidArgument, NotSupported
from django_keyspace.kv.access import view
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.store.writes.key_limit import STORED_KEY_BYTES_MAX
from tests.kv.transactions.shop import Abort, Receipt, Stock, Ticket, discarded, outside
from tests.support.waiting import await_condition

pytestmark = pytest.mark.usefixtures("alias")

tickets: Any = Ticket.objects


@pytest.fixture(autouse=True)
def stock(alias: object) -> None:
    tickets.bulk_create([Ticket(2, "ada", code=20), Ticket(3, "ada", code=30), Ticket(4, "bob"), Ticket(6, "ada")])


def add(pk: int, buyer: str = "eve", **values: object) -> Callable[[], object]:
    return lambda: tickets.create(pk=pk, buyer=buyer, **values)


def change(pk: int, **values: object) -> Callable[[], object]:
    return lambda: tickets.filter(pk=pk).update(**values)


def failed_inner_read() -> None:
    with discarded():
        tickets.get(pk=2)


def count_after_own_writes() -> None:
    tickets.create(pk=7)
    Ticket(pk=4).delete()
    tickets.count()
    tickets.create(pk=8)


def delete_and_find_another() -> None:
    tickets.filter(pk__in=[3, 4, 6]).delete()
    assert tickets.exists()


CONFLICTS = {
    "object": (lambda: tickets.get(pk=2), change(2, price=5)),
    "async object": (lambda: asyncio.run(tickets.aget(pk=2)), change(2, price=5)),
    "refresh": (lambda: Ticket(pk=2).refresh(), change(2, price=5)),
    "ttl": (lambda: Ticket(pk=2).ttl(), lambda: Ticket(pk=2).touch(60)),
    "deleted": (lambda: tickets.get(pk=2), lambda: Ticket(pk=2).delete()),
    "missing key": (lambda: tickets.filter(pk=9).exists(), add(9)),
    "missing unique value": (lambda: tickets.filter(code=9).exists(), add(9, code=9)),
    "count": (lambda: tickets.filter(buyer="ada").count(), add(9, "ada")),
    "count of all objects": (tickets.count, add(9)),
    "count after own writes": (count_after_own_writes, add(9)),
    "count and object": (lambda: (tickets.count(), tickets.get(pk=2)), change(2, price=5)),
    "last match that the block has not deleted": (delete_and_find_another, lambda: Ticket(pk=2).delete()),
    "groups": (lambda: list(tickets.values("buyer").annotate(Count("pk"))), add(9)),
    "distinct": (lambda: list(tickets.values("buyer").distinct()), add(9)),
    "empty result": (lambda: list(tickets.filter(buyer="eve")), change(4, buyer="eve")),
    "residual": (lambda: tickets.filter(buyer="ada", price=5).exists(), change(3, price=5)),
    "sum": (lambda: tickets.aggregate(Sum("price")), add(9)),
    "maximum": (lambda: tickets.aggregate(Max("code")), add(9, code=31)),
    "first": (lambda: tickets.filter(buyer="ada").first(), add(1, "ada")),
    "last": (lambda: tickets.filter(buyer="ada").last(), add(9, "ada")),
    "skipped row": (lambda: list(tickets.order_by("pk")[2:3]), lambda: Ticket(pk=2).delete()),
    "union": (lambda: list(tickets.filter(Q(buyer="eve") | Q(pk=2))), add(9)),
    "subquery": (lambda: Receipt.objects.filter(pk__in=tickets.values("pk")).exists(), add(9)),
    "iterator": (lambda: list(tickets.iterator()), add(9)),
    "inclusive bound": (lambda: list(tickets.filter(pk__lte=5)), add(5)),
    "failed inner block": (failed_inner_read, change(2, price=5)),
    "same key": (add(9), add(9)),
    "same unique value": (add(8, code=9), add(9, code=9)),
    "update of nothing": (change(9, price=5), add(9)),
}
COMMITS = {
    "other object": (lambda: tickets.get(pk=2), change(3, price=5)),
    "neighbouring value": (lambda: tickets.filter(buyer="ada").count(), add(9, "adb")),
    "other field of a count": (lambda: tickets.filter(buyer="ada").count(), change(2, price=5)),
    "other field of exists()": (lambda: tickets.filter(code=20).exists(), change(2, price=5)),
    "other field of all objects": (tickets.count, change(2, price=5)),
    "other field of a key": (lambda: tickets.filter(pk=2).exists(), change(2, price=5)),
    "other field of a residual": (lambda: tickets.filter(buyer="ada", price=10).count(), change(3, code=31)),
    "count after own writes": (count_after_own_writes, change(3, price=5)),
    "longer value": (lambda: tickets.filter(buyer="ada").count(), add(9, "adam")),
    "exclusive end": (lambda: list(tickets.filter(pk__lt=4)), change(4, price=5)),
    "exclusive start": (lambda: list(tickets.filter(pk__gt=3)), change(3, price=5)),
    "exclusive end of an index": (lambda: list(tickets.filter(code__lt=30)), lambda: Ticket(pk=3).delete()),
    "after the first": (lambda: tickets.filter(buyer="ada").first(), lambda: Ticket(pk=3).delete()),
    "before the last": (lambda: tickets.filter(buyer="ada").last(), add(5, "ada")),
    "below the maximum": (lambda: tickets.aggregate(Max("code")), add(9, code=25)),
    "after the ties": (lambda: list(tickets.order_by("-buyer", "price")[:1]), change(2, price=5)),
    "other model": (lambda: list(tickets.all()), Receipt.objects.create),
}


@pytest.mark.parametrize("case", CONFLICTS)
def test_a_change_of_the_answer_is_a_conflict(case: str) -> None:
    read, write = CONFLICTS[case]
    with pytest.raises(kv.Conflict, match=r"together\.ticket that the block had read"), kv.atomic() as block:
        read()
        outside(write)
        Receipt.objects.create(note="mine")
        block.set("sold", 1)
    assert not Receipt.objects.filter(note="mine").exists()
    assert cache.get("sold") is None


@pytest.mark.parametrize("case", COMMITS)
def test_another_change_is_none(case: str) -> None:
    read, write = COMMITS[case]
    with kv.atomic():
        read()
        outside(write)
        Receipt.objects.create(note="mine")
    assert Receipt.objects.filter(note="mine").count() == 1


def test_a_block_with_only_keys_is_guarded_and_one_without_writes_is_not() -> None:
    with kv.atomic():
        tickets.get(pk=2)
        outside(change(2, price=5))
    with pytest.raises(kv.Conflict), kv.atomic() as block:
        block.set("price", tickets.get(pk=2).price)
        block.require_present("missing")  # the conflict comes first, since a retry may decide otherwise
        outside(change(2, price=6))


def test_the_next_read_of_a_popular_key_sees_the_commit() -> None:
    cache.set("left", 10)
    assert {cache.get("left") for _ in range(20)} == {10}
    with kv.atomic() as block:
        Receipt.objects.create()
        block.decr("left")
    assert cache.get("left") == 9


def test_an_expired_object_is_a_conflict() -> None:
    ticket = tickets.get(pk=2)
    with pytest.raises(kv.Conflict), kv.atomic():
        outside(lambda: ticket.touch(60))
        tickets.get(pk=2)
        outside(lambda: ticket.touch(0.01))
        await_condition(lambda: not outside(tickets.filter(pk=2).exists))
        Receipt.objects.create()


def test_reads_by_key_repeat_so_that_a_rival_causes_no_error_before_the_end() -> None:
    statements = []
    with pytest.raises(kv.Conflict), kv.atomic():
        ticket = tickets.get(pk=2)
        next_code = tickets.aggregate(Max("code"))["code__max"] + 1
        outside(change(2, price=5))
        outside(add(9, code=next_code))
        assert tickets.get(pk=2).price == 10
        ticket.save()
        tickets.create(pk=8, code=next_code)
        assert tickets.filter(pk__gt=8).exists()
        statements.append("done")
    assert statements == ["done"]


def test_a_function_that_fails_after_it_has_seen_a_change_runs_again() -> None:
    rivals = [lambda: tickets.filter(buyer="bob").delete()]

    @kv.atomic(retry=True)
    def price_of_bobs_ticket() -> int | None:
        if not tickets.filter(buyer="bob").exists():
            return None
        outside(rivals.pop())
        return int(tickets.get(buyer="bob").price)

    assert price_of_bobs_ticket() is None


@pytest.mark.parametrize("is_async", [False, True])
def test_a_duplicate_request_is_not_refused_for_the_stock_that_its_twin_has_taken(is_async: bool) -> None:
    stocks: Any = Stock.objects
    stocks.create(pk=1)

    def buy() -> str:
        if tickets.filter(buyer="eve").exists():
            return "bought before"
        if rivals:
            outside(rivals.pop())
        stock = stocks.get(pk=1)
        if not stock.left:
            raise LookupError("sold out")
        stock.update(left=0)
        tickets.create(pk=9, buyer="eve")
        return "bought"

    async def abuy() -> str:
        return buy()

    rivals = [kv.atomic(buy)]
    repeated = kv.atomic(retry=True)
    assert (asyncio.run(repeated(abuy)()) if is_async else repeated(buy)()) == "bought before"


@pytest.mark.parametrize(("keys", "has_rival", "run_count"), [([2, 3], True, 2), ([2, 3], False, 1), ([2], True, 1)])
def test_an_error_that_no_rival_has_caused_reaches_the_caller(keys: list[int], has_rival: bool, run_count: int) -> None:
    runs = []

    @kv.atomic(retry=True)
    def pay() -> None:
        runs.append([tickets.get(pk=key) for key in keys])
        if has_rival:
            outside(change(2, price=len(runs)))
        raise LookupError("card declined")

    with pytest.raises(LookupError, match="card declined"):
        pay()
    assert len(runs) == run_count


@pytest.mark.parametrize("order", ["pk", "-pk", "buyer", "-buyer"])
def test_a_walk_over_several_pages_sees_own_writes_and_guards_every_gap(order: str) -> None:
    tickets.all().delete()
    tickets.bulk_create(Ticket(pk, f"{pk:04}") for pk in range(0, 800, 2))
    expected = sorted({*range(0, 800, 2), 499, 501, 901} - {498, 0}, reverse=order.startswith("-"))
    for rival in (1, 299, 497, 799):
        with pytest.raises(kv.Conflict), kv.atomic():
            tickets.bulk_create(Ticket(pk, f"{pk:04}") for pk in (499, 501, 901))
            tickets.filter(pk__in=[0, 498]).delete()
            assert list(tickets.order_by(order).values_list("pk", flat=True)) == expected
            outside(add(rival, f"{rival:04}"))
        Ticket(pk=rival).delete()


@pytest.mark.skipif(STORED_KEY_BYTES_MAX < 1024, reason="a store on Windows has shorter keys")
def test_long_index_values_keep_their_order_in_a_slice() -> None:
    tickets.bulk_create(Ticket(pk, "x" * 1500 + str(pk)) for pk in range(10, 20))
    with kv.atomic():
        add(20, "x" * 1500 + "115")()
        matches = tickets.filter(buyer__startswith="x" * 1200).order_by("buyer")
        assert [ticket.pk for ticket in matches[:4]] == [10, 11, 20, 12]
    assert tickets.filter(pk=20).exists()


def test_a_block_is_refused_beyond_its_limits_and_stays_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view, "READ_KEYS_MAX", 3)
    monkeypatch.setattr(view, "WRITTEN_KEYS_MAX", 10)
    with kv.atomic():
        with pytest.raises(InvalidArgument, match="read at most 3 objects"):
            tickets.count()
        with pytest.raises(InvalidArgument, match="write at most 10 objects"):
            tickets.bulk_create(Ticket(pk) for pk in range(10, 16))
        tickets.bulk_create((Ticket(pk) for pk in range(20, 25)), batch_size=1)
    assert list(tickets.filter(pk__gte=10).values_list("pk", flat=True)) == [20, 21, 22, 23, 24]


@pytest.mark.exhaustive
def test_the_largest_block_commits() -> None:
    tickets.in_batches().bulk_create(Ticket(pk, "many") for pk in range(10, 12_000))
    with kv.atomic():
        assert tickets.filter(buyer="many").count() == 11_990
        tickets.bulk_create(Ticket(pk, code=pk) for pk in range(20_000, 35_000))
    assert tickets.count() == 4 + 11_990 + 15_000


# ------------------------------------------------------------------------------------------------- retries


@pytest.mark.parametrize("is_async", [False, True])
def test_a_function_is_repeated_and_changes_everything_once(is_async: bool) -> None:
    prices = []
    receipt = Receipt.objects.create()

    def discount() -> int:
        ticket = tickets.select_for_update().get(pk=2)
        prices.append(ticket.price)
        ticket.price -= 1
        ticket.save()
        receipt.incr("views")
        with cache.atomic() as block:
            block.incr("discounts", default=0)
        if len(prices) < 4:
            outside(change(2, price=F("price") + 10))
        return int(ticket.price)

    async def adiscount() -> int:
        return discount()

    result = asyncio.run(kv.atomic(retry=True)(adiscount)()) if is_async else kv.atomic(retry=True)(discount)()
    assert (prices, result, tickets.get(pk=2).price) == ([10, 20, 30, 40], 39, 39)
    assert (cache.get("discounts"), receipt.views, receipt.refresh().views) == (1, 1, 1)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("rule", ["unique", "check", "positive"])
def test_an_integrity_error_after_outdated_reads_is_a_conflict(rule: str, is_async: bool) -> None:
    stocks: Any = Stock.objects
    stocks.create()
    take: Callable[[], object] = {
        "unique": add(9),
        "check": lambda: stocks.update(left=F("left") - 1),
        "positive": lambda: stocks.update(free=F("free") - 1),
    }[rule]

    def sell(has_rival: bool) -> bool:
        if tickets.get(pk=2).buyer == "eve":
            return False
        if has_rival:
            outside(kv.atomic(lambda: sell(has_rival=False)))
        change(2, buyer="eve")()
        take()
        return True

    async def asell(has_rival: bool) -> bool:
        return sell(has_rival)

    def run(has_rival: bool) -> bool:
        if is_async:
            return asyncio.run(kv.atomic(retry=True)(asell)(has_rival))
        return kv.atomic(retry=True)(sell)(has_rival)

    assert run(has_rival=True) is False
    change(2, buyer="ada")()
    with pytest.raises(IntegrityError):  # no rival is to blame now
        run(has_rival=False)
    assert tickets.get(pk=2).buyer == "ada"


def test_a_value_that_a_rival_takes_after_the_search_for_it_is_a_conflict() -> None:
    with pytest.raises(kv.Conflict) as raised, kv.atomic():
        assert not tickets.filter(buyer="eve").exists()
        outside(add(9, code=9))
        add(8, code=9)()
    assert isinstance(raised.value.__context__, kv.DuplicateValue)


@pytest.mark.parametrize(
    ("attempt_s", "attempts"), [pytest.param(0.1, 100, marks=pytest.mark.slow), (1, 20), (1000, 3)]
)
def test_retries_end_after_many_attempts_or_a_long_time(
    monkeypatch: pytest.MonkeyPatch, attempt_s: float, attempts: int
) -> None:
    runs: list[None] = []
    monkeypatch.setattr("django_keyspace.kv.attempts.steady_s", lambda: len(runs) * attempt_s)
    monkeypatch.setattr("django_keyspace.kv.attempts._PAUSE_S_MAX", 0)

    @kv.atomic(retry=True)
    def always_loses() -> None:
        change(2, price=1)()
        outside(change(2, price=F("price") + 1))
        runs.append(None)

    with pytest.raises(kv.Conflict, match=f"each of {attempts} attempts"):
        always_loses()


def test_only_the_conflict_of_the_own_commit_is_repeated() -> None:
    runs = []

    def conflict() -> None:
        raise kv.Conflict("of a callback")

    @kv.atomic(retry=True)
    def sell(condition_fails: bool) -> None:
        runs.append(1)
        Receipt.objects.create()
        kv.on_commit(conflict)
        if condition_fails:
            with cache.atomic() as block:
                block.require_present("missing")

    with pytest.raises(ConditionFailed):
        sell(True)
    with pytest.raises(kv.Conflict, match="of a callback"):
        sell(False)
    assert (len(runs), Receipt.objects.count()) == (2, 1)


def test_without_retry_a_decorated_function_raises() -> None:
    @kv.atomic
    def sell() -> None:
        change(2, price=1)()
        outside(change(2, price=5))

    with pytest.raises(kv.Conflict, match="retry=True"):
        sell()


@pytest.mark.parametrize(
    "write",
    [
        lambda ticket: ticket.save(),
        lambda ticket: ticket.save(update_fields=["price"]),
        lambda ticket: (ticket.incr("price"), ticket.save()),
        lambda ticket: tickets.bulk_update([ticket], ["price"]),
    ],
)
def test_a_repeated_function_refuses_an_object_from_before(write: Callable[[Any], object]) -> None:
    ticket = tickets.get(pk=2)
    with pytest.raises(NotSupported, match="a retry would change it twice"):
        kv.atomic(retry=True)(write)(ticket)
    kv.atomic(retry=True)(lambda: write(ticket.refresh()))()


def test_a_with_statement_cannot_be_repeated() -> None:
    with pytest.raises(NotSupported, match="cannot be repeated"), kv.atomic(retry=True):
        pass


@pytest.mark.parametrize("retry", [False, True])
def test_a_block_skips_automatic_ids_that_are_taken(retry: bool) -> None:
    taken_ids = [Receipt.objects.create().pk for _ in range(3)]
    storage = storage_of(Receipt)
    storage._execute(("delete", storage.database, storage.meta.sequence_key))  # it has fallen behind
    receipt = kv.atomic(retry=retry)(Receipt.objects.create)()
    assert receipt.pk > max(taken_ids)
    assert Receipt.objects.count() == 4


@pytest.fixture
def time_limit():
    """A function that ends the caller as Celery's soft time limit does: by an exception from a signal handler."""

    def handler(number, frame):
        raise Abort

    former_handler = signal.signal(signal.SIGTERM, handler)
    yield lambda **arguments: signal.raise_signal(signal.SIGTERM)
    signal.signal(signal.SIGTERM, former_handler)


def test_an_interrupt_in_a_receiver_reaches_the_caller_after_all_that_follows_the_commit(time_limit):
    called = []
    kv.signals.post_save.connect(time_limit, Ticket)
    try:
        with pytest.raises(Abort), kv.atomic():
            Ticket.objects.create(pk=101)
            kv.on_commit(lambda: called.append("callback"))
    finally:
        kv.signals.post_save.disconnect(time_limit, Ticket)
    assert Ticket.objects.filter(pk=101).exists()
    assert called == ["callback"]


def test_an_interrupt_in_a_callback_skips_the_later_ones(time_limit):
    called = []
    with pytest.raises(Abort), kv.atomic():
        kv.on_commit(time_limit)
        kv.on_commit(lambda: called.append("ship"))
    assert called == []


def test_an_interrupt_does_not_make_a_function_run_again(time_limit):
    @kv.atomic(retry=True)
    def sell():
        if not any(Ticket.objects.filter(pk=pk).exists() for pk in (101, 102)):
            outside(lambda: Ticket.objects.create(pk=101))
            time_limit()

    with pytest.raises(Abort):
        sell()
