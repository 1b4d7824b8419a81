"""A writer that has lost goes next, and the others wait for it, but never for long."""

import asyncio
import contextlib
import itertools
import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.core.cache import caches
from django.db import models as f
from django.db.models import F, Max, Sum

from django_keyspace import kv
from django_keyspace.exceptions import NoSpace, UnknownOutcome
from django_keyspace.kv.transactions import retries
from django_keyspace.kv.writes import turns
from tests.kv.transactions.shop import Abort, outside
from tests.support.waiting import await_condition

pytestmark = pytest.mark.usefixtures("alias")
Ask = Callable[..., Any]


class Product(kv.Model):
    left = f.IntegerField(default=100)
    views = f.IntegerField(default=0)

    class Meta:
        app_label = "turns"


products: Any = Product.objects
MODEL_TURN = b"mturns.product\0turn"


@pytest.fixture(autouse=True)
def forty_products(alias: object, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """No turn expires by itself, however busy the machine is, and none may be left behind."""
    products.bulk_create(Product(pk) for pk in range(1, 41))
    retries._recent_conflicts.clear()
    for name in ("TURN_S_MIN", "TURN_S_MAX", "_WAIT_S_MAX", "_QUEUE_S_MAX"):
        monkeypatch.setattr(turns, name, 600)
    monkeypatch.setattr("django_keyspace.kv.transactions.retries.TURN_S_MAX", 600)
    monkeypatch.setattr("django_keyspace.kv.attempts._RETRY_S_MAX", 600)
    yield
    assert held_turns() == []


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Collects the pauses of the writers that wait for a turn."""
    collected: list[float] = []

    def pause_s(longest_s: float) -> float:
        collected.append(longest_s)
        return longest_s

    monkeypatch.setattr(turns, "random_pause_s", pause_s)
    return collected


def held_turns() -> list[bytes]:
    return [key for page in Product._storage().pages(MODEL_TURN) for key, _ in page]


def turn_of(pk: int) -> bytes:
    return turns.object_turn(Product._meta.record_key(Product(pk=pk).key_bytes()))


def view(pk: int) -> None:
    outside(lambda: Product(pk=pk).incr("views"))


@contextlib.contextmanager
def held_elsewhere(turn_key: bytes, losses: int = 1) -> Iterator[None]:
    storage = Product._storage()
    holder = turns.Turns(storage.database)
    with ThreadPoolExecutor(1) as thread:
        for _ in range(losses):
            assert thread.submit(storage._run, holder.take([turn_key], 0)).result()
    try:
        yield
    finally:
        storage._run(holder.release())


def intercept(monkeypatch: pytest.MonkeyPatch, before_call: Callable[..., object]) -> None:
    """Call a function before each operation of the products, except for those that it causes itself."""
    storage = Product._storage()
    send = storage._send_operation

    def sending(*call: Any) -> Any:
        storage._send_operation = send
        try:
            before_call(*call)
        finally:
            storage._send_operation = sending
        return send(*call)

    async def asending(*call: Any) -> Any:
        return sending(*call)

    monkeypatch.setattr(storage, "_send_operation", sending)
    monkeypatch.setattr(storage, "_asend_operation", asending)


# ------------------------------------------------------------------------------------------------- those who wait


@kv.atomic
def sell_in_a_block() -> None:
    products.filter(pk=1).update(left=0)


WRITES: dict[str, Callable[[], object]] = {
    "save of a field": lambda: products.get(pk=1).save(update_fields=["left"]),
    "incr": lambda: Product(pk=1).incr("views"),
    "async incr": lambda: asyncio.run(Product(pk=1).aincr("views")),
    "delete": lambda: Product(pk=1).delete(),
    "delete by query": lambda: products.filter(pk__lte=2).delete(),
    "update": lambda: products.filter(pk__lte=2).update(left=0),
    "in batches": lambda: products.in_batches().filter(pk__lte=2).update(left=0),
    "function": kv.atomic(retry=True)(sell_in_a_block),
}
WRITES_WITHOUT_RETRY: dict[str, Callable[[], object]] = {
    "save": lambda: products.get(pk=1).save(),
    "block": sell_in_a_block,
}


def assert_waits(
    write: Callable[[], object], turn: contextlib.AbstractContextManager[None], pauses: list[float]
) -> None:
    record = products.get(pk=1)._state.record
    with ThreadPoolExecutor(1) as thread:
        with turn:
            writing = thread.submit(write)
            await_condition(lambda: len(pauses) > 1)
            assert products.get(pk=1)._state.record == record
        writing.result()
    assert [product._state.record for product in products.filter(pk=1)] != [record]


@pytest.mark.parametrize("is_of_model", [False, True])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_waits_for_the_holder(write: str, is_of_model: bool, pauses: list[float]) -> None:
    assert_waits(WRITES[write], held_elsewhere(MODEL_TURN if is_of_model else turn_of(1)), pauses)


def test_a_merged_save_waits_for_the_holder(pauses: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Product._storage().meta, "merge_saves", True)
    assert_waits(WRITES_WITHOUT_RETRY["save"], held_elsewhere(turn_of(1)), pauses)


@pytest.mark.parametrize("write", WRITES_WITHOUT_RETRY)
def test_a_write_that_cannot_retry_goes_before_a_holder(write: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "random_pause_s", lambda longest_s: pytest.fail("it has waited"))
    record = products.get(pk=1)._state.record
    with held_elsewhere(turn_of(1), losses=2):
        WRITES_WITHOUT_RETRY[write]()
    assert products.get(pk=1)._state.record != record


@pytest.mark.parametrize("is_of_model", [False, True], ids=["third of an object", "first of the model"])
@pytest.mark.parametrize("write", WRITES_WITHOUT_RETRY)
def test_a_write_that_cannot_retry_waits_for_some_turns(write: str, is_of_model: bool, pauses: list[float]) -> None:
    turn = held_elsewhere(MODEL_TURN) if is_of_model else held_elsewhere(turn_of(1), losses=3)
    assert_waits(WRITES_WITHOUT_RETRY[write], turn, pauses)


def test_the_turn_of_an_object_holds_up_no_other(pauses: list[float]) -> None:
    with held_elsewhere(turn_of(1)):
        view(2)
        products.create()
    assert pauses == []


def test_a_write_goes_ahead_if_a_turn_does_not_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "_WAIT_S_MAX", 0.15)
    monkeypatch.setattr(turns, "steady_s", lambda: 0)
    with held_elsewhere(MODEL_TURN):
        view(1)
    assert products.get(pk=1).views == 1


def test_the_turn_of_a_killed_holder_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "TURN_S_MIN", 0.1)
    with held_elsewhere(MODEL_TURN):
        view(1)
        assert held_turns() == []


# ------------------------------------------------------------------------------------------------- bulk writes

BULK_WRITES: dict[str, Callable[[Ask, int], object]] = {
    "update": lambda ask, count: ask(products.filter(pk__lte=count), "update", left=F("left") - 1),
    "bulk_update": lambda ask, count: ask(
        products, "bulk_update", [Product(pk + 1, 99) for pk in range(count)], ["left"]
    ),
    "delete": lambda ask, count: ask(products.filter(pk__lte=count), "delete")[0],
}


@pytest.mark.parametrize("count", [2, 40])
@pytest.mark.parametrize("write", BULK_WRITES)
def test_a_bulk_write_finishes_beside_a_busy_writer(ask: Ask, write: str, count: int, monkeypatch: Any) -> None:
    seen_turns = set()

    def view_unless_it_would_wait(*call: Any) -> None:
        seen_turns.update(held := held_turns())
        if not held:
            view(1)

    with monkeypatch.context() as patch:
        intercept(patch, view_unless_it_would_wait)
        assert BULK_WRITES[write](ask, count) == count
    assert products.filter(left=100).count() == 40 - count
    assert seen_turns == ({MODEL_TURN} if count == 40 else {turn_of(1), turn_of(2)})


def test_ignore_conflicts_finishes_beside_a_writer_of_the_same_objects(ask: Ask, monkeypatch: Any) -> None:
    rival_keys = itertools.count(100)

    def create_unless_it_would_wait(name: str, *arguments: Any) -> None:
        if name == "atomic" and not held_turns():
            products.create(pk=next(rival_keys), left=0)

    intercept(monkeypatch, create_unless_it_would_wait)
    ask(products, "bulk_create", [Product(pk) for pk in range(100, 300)], ignore_conflicts=True)
    assert (products.filter(left=0).count(), products.count()) == (2, 240)


@pytest.mark.parametrize("error", [NoSpace, UnknownOutcome])
def test_a_deletion_goes_on_if_its_turn_cannot_be_stored(error: type[Exception], monkeypatch: Any) -> None:
    views_left = [1, 1]

    def refuse_turns(name: str, *arguments: Any) -> None:
        if name == "atomic" and arguments[1][-1][0] == "set_many":
            raise error("No turn.")
        if name == "atomic" and views_left:
            view(views_left.pop())

    intercept(monkeypatch, refuse_turns)
    assert products.all().delete()[0] == 40


@pytest.mark.parametrize("error", [Abort, asyncio.CancelledError])
def test_a_bulk_write_that_fails_ends_its_turn(error: type[BaseException], monkeypatch: Any) -> None:
    def fail_with_the_turn(name: str, *arguments: Any) -> None:
        if not held_turns():
            view(1)
        elif name == "get_many":
            raise error

    intercept(monkeypatch, fail_with_the_turn)
    with pytest.raises(error):
        asyncio.run(products.aupdate(left=0))
    assert not products.filter(left=0).exists()


# ------------------------------------------------------------------------------------------------- functions


def repeated(function: Callable[[], object], is_async: bool) -> object:
    async def afunction() -> object:
        return function()

    return asyncio.run(kv.atomic(retry=True)(afunction)()) if is_async else kv.atomic(retry=True)(function)()


READS: dict[str, tuple[Callable[[], object], Callable[[], list[bytes]]]] = {
    "object": (lambda: products.get(pk=1), lambda: [turn_of(1), turn_of(2)]),
    "range": (lambda: products.aggregate(Max("views")), lambda: [MODEL_TURN]),
    "many objects": (lambda: [products.get(pk=pk) for pk in range(1, 30)], lambda: [MODEL_TURN]),
}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("read", READS)
def test_a_function_runs_again_with_the_turns_that_it_needs(read: str, is_async: bool) -> None:
    read_products, expected_turns = READS[read]
    seen_turns = []

    def sell() -> None:
        seen_turns.append(held_turns())
        read_products()
        Product(pk=2).incr("left", -1)
        kv.on_commit(lambda: seen_turns.append(held_turns()))
        if len(seen_turns) == 1:
            view(1)

    repeated(sell, is_async)
    assert seen_turns == [[], sorted(expected_turns()), []]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("error", [None, Abort, asyncio.CancelledError])
def test_a_function_that_writes_nothing_after_all_ends_its_turn(error: Any, is_async: bool) -> None:
    def sell() -> None:
        if not products.get(pk=1).views:
            Product(pk=1).incr("left", -1)
            view(1)
        elif error:
            raise error

    with pytest.raises(error) if error else contextlib.nullcontext():
        repeated(sell, is_async)
    assert products.get(pk=1).left == 100


@pytest.mark.parametrize("is_async", [False, True])
def test_a_rival_in_the_own_thread_does_not_wait_and_a_loser_stops_taking_turns(is_async: bool) -> None:
    turn_counts = []

    def sell() -> None:
        turn_counts.append(len(held_turns()))
        Product(pk=1).incr("left", -1)
        if len(turn_counts) < 7:
            view(1)

    repeated(sell, is_async)
    assert turn_counts == [0, 1, 1, 2, 2, 0, 0]  # from the third on, a turn has its insisting key


def test_a_holder_that_has_to_wait_gives_up_its_turn() -> None:
    has_turn = threading.Event()

    @kv.atomic(retry=True)
    def sell() -> None:
        if products.get(pk=1).views:
            has_turn.set()
            Product(pk=2).incr("left", -1)
        else:
            Product(pk=1).incr("left", -1)
            view(1)

    with ThreadPoolExecutor(1) as thread:
        with held_elsewhere(turn_of(2)):
            selling = thread.submit(sell)
            await_condition(lambda: has_turn.is_set() and held_turns() == [turn_of(2)])
        selling.result()
    assert products.get(pk=2).left == 99


def test_the_time_in_the_queue_leaves_the_attempts_alone(monkeypatch: pytest.MonkeyPatch, pauses: list[float]) -> None:
    """The first two pauses take a minute each here."""
    monkeypatch.setattr("django_keyspace.kv.attempts._RETRY_S_MAX", 20)
    monkeypatch.setattr(turns, "_QUEUE_S_MAX", math.inf)
    for module in ("attempts", "writes.turns"):
        monkeypatch.setattr(f"django_keyspace.kv.{module}.steady_s", lambda: 60 * min(len(pauses), 2))
    runs: list[None] = []

    @kv.atomic(retry=True)
    def sell() -> None:
        runs.append(None)
        products.get(pk=2)
        Product(pk=1).incr("left", -1)
        if len(runs) < 5:
            view(2)

    with ThreadPoolExecutor(1) as thread:
        with held_elsewhere(turn_of(1)):
            selling = thread.submit(sell)
            await_condition(lambda: len(pauses) > 1)
        selling.result()
    assert len(runs) == 5


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_buyers_of_one_product_run_about_twice(is_async: bool) -> None:
    runs: list[None] = []
    all_have_read = threading.Barrier(12)

    @kv.atomic(retry=True)
    def buy() -> None:
        runs.append(None)
        product = products.get(pk=1)
        if product.left == 100 and len(runs) <= 12:
            all_have_read.wait()
        product.left -= 1
        product.save()

    @kv.atomic(retry=True)
    async def abuy() -> None:
        runs.append(None)
        product = await products.aget(pk=1)
        await asyncio.sleep(0.01)
        product.left -= 1
        await product.asave()

    async def abuy_all() -> None:
        await asyncio.gather(*(abuy() for _ in range(12)))

    if is_async:
        asyncio.run(abuy_all())
    else:
        with ThreadPoolExecutor(12) as threads:
            list(threads.map(lambda _: buy(), range(12)))
    assert products.aggregate(Sum("left")) == {"left__sum": 4000 - 12}
    assert len(runs) <= 26


def test_scattered_conflicts_take_a_turn_only_after_a_second_loss() -> None:
    def attempts_with_a_turn(pk: int, losses: int) -> list[bool]:
        has_turn: list[bool] = []

        @kv.atomic(retry=True)
        def buy() -> None:
            has_turn.append(bool(outside(held_turns)))
            product = products.get(pk=pk)
            if len(has_turn) <= losses:
                view(pk)
            product.save()

        buy()
        return has_turn

    assert [attempts_with_a_turn(pk, losses=1) for pk in (1, 2, 3, 4)] == [[False, True]] * 4
    assert attempts_with_a_turn(5, losses=1) == [False, False]
    assert attempts_with_a_turn(5, losses=1) == [False, True]
    assert attempts_with_a_turn(6, losses=2) == [False, False, True]


# ------------------------------------------------------------------------------------------------- keys


@pytest.fixture
def records(alias: Any, settings: Any) -> Iterator[Any]:
    """The alias "default" is durable, so that blocks depend on the keys that they read."""
    entry = settings.CACHES["default"]
    settings.CACHES = {"default": entry | {"OPTIONS": entry["OPTIONS"] | {"evictable": False}}}
    caches["default"].set_many({"tax": 20, "tea": 100, "jam": 100}, None)
    yield caches["default"]
    assert held_key_turns() == []


def held_key_turns() -> list[bytes]:
    return [key for page in Product._storage().pages(b"tkeys") for key, _ in page]


def turn_of_key(key: str) -> bytes:
    return turns.key_turn(caches["default"]._key(key, None))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("lost", ["tea", "tax", "product"])
def test_a_function_takes_the_turns_of_what_it_has_lost_and_changes(records: Any, lost: str, is_async: bool) -> None:
    seen_turns = []

    def sell() -> None:
        seen_turns.append({*held_key_turns(), *held_turns()})
        records.get("tax")
        Product(pk=1).incr("left", -1)
        with records.atomic() as block:
            block.set("tea", records.get("tea") - 1, None)
            block.incr("jam")
        if len(seen_turns) == 1:
            view(1) if lost == "product" else outside(lambda: records.incr(lost))

    repeated(sell, is_async)
    lost_turns = {turn_of_key("tax")} if lost == "tax" else set()
    assert seen_turns == [set(), {turn_of(1), turn_of_key("tea"), *lost_turns}]
    assert records.get("jam") == 101


def sell_key(key: str, reads: bool) -> None:
    with kv.atomic() as block:
        if reads:
            caches["default"].get_many(["tax", key])
        block.decr(key)


@pytest.mark.parametrize(
    ("retry", "reads", "losses"),
    [(True, True, 1), (False, False, 1), (False, True, 3)],
    ids=["function", "blind", "third"],
)
def test_a_block_waits_for_the_turn_of_a_key_that_it_writes(
    records: Any, retry: bool, reads: bool, losses: int, pauses: list[float]
) -> None:
    with ThreadPoolExecutor(1) as thread:
        with held_elsewhere(turn_of_key("tea"), losses):
            selling = thread.submit(kv.atomic(retry=retry)(sell_key), "tea", reads)
            await_condition(lambda: len(pauses) > 1)
            assert records.get("tea") == 100
        selling.result()
    assert records.get("tea") == 99


def test_the_turn_of_a_key_holds_up_neither_its_readers_nor_a_block_that_it_would_outdate(
    records: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "random_pause_s", lambda longest_s: pytest.fail("it has waited"))
    with held_elsewhere(turn_of_key("tax"), losses=3), held_elsewhere(turn_of_key("tea")):
        kv.atomic(retry=True)(sell_key)("jam", reads=True)
        sell_key("tea", reads=True)
    assert records.get_many(["tea", "jam"]) == {"tea": 99, "jam": 99}
