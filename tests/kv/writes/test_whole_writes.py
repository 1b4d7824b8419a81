"""A bulk write is one commit, or is refused. Only ``in_batches()`` and a large ``delete()`` go in parts."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from django.db import models as f
from django.db.models import F

from django_keyspace import kv
from django_keyspace.exceptions import InvalidArgument, NoSpace
from django_keyspace.kv.writes import commit_size, expiring
from django_keyspace.kv.writes.turns import Turns
from tests.kv.transactions.shop import Abort, outside, receiving
from tests.support.waiting import await_condition, until

pytestmark = pytest.mark.usefixtures("alias")
Ask = Callable[..., Any]


class Item(kv.Model):
    price = f.IntegerField(default=0, db_index=True)
    code = f.IntegerField(null=True, unique=True)
    text = f.TextField(default="")

    class Meta:
        app_label = "whole"


items: Any = Item.objects

CALLS: dict[str, Callable[..., Any]] = {
    "update": lambda ask, query, text="": ask(query, "update", price=F("price") + 1, text=text),
    "bulk_update": lambda ask, query, text="": ask(
        query, "bulk_update", [Item(pk, price=1, text=text) for pk in range(1, 8)], ["price", "text"], batch_size=2
    ),
    "bulk_create": lambda ask, query, text="": ask(
        query, "bulk_create", [Item(price=1, text=text) for _ in range(7)], batch_size=2
    ),
    "ignore_conflicts": lambda ask, query, text="": ask(
        query, "bulk_create", [Item(price=1, text=text) for _ in range(7)], ignore_conflicts=True
    ),
}
LIMITS = {"OBJECTS_MAX": 6, "KEYS_MAX": 13, "BYTES_MAX": 690}


@pytest.fixture(autouse=True)
def seven_items(alias: object, monkeypatch: pytest.MonkeyPatch) -> None:
    items.bulk_create(Item(pk) for pk in range(1, 8))
    monkeypatch.setattr(commit_size, "PART_OBJECTS", 2)


def before_commits(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object] = lambda: None) -> list[bool]:
    """Call a function before each commit of the items. Returns a list that collects whether they were applied."""
    storage = Item._storage()
    send = storage._send_operation
    outcomes: list[bool] = []

    def sending(name: str, *arguments: Any) -> Any:
        if name != "atomic":
            return send(name, *arguments)
        storage._send_operation = send
        try:
            outside(action)
        finally:
            storage._send_operation = sending
        result = send(name, *arguments)
        outcomes.append(result[0])
        return result

    async def asending(name: str, *arguments: Any) -> Any:
        return sending(name, *arguments)

    monkeypatch.setattr(storage, "_send_operation", sending)
    monkeypatch.setattr(storage, "_asend_operation", asending)
    return outcomes


@pytest.mark.parametrize("call", CALLS)
def test_a_call_is_one_commit_whatever_its_batch_size(ask: Ask, call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_size, "OBJECTS_MAX", 7)
    commits = before_commits(monkeypatch)
    CALLS[call](ask, items)
    assert (commits, items.filter(price=1).count()) == ([True], 7)


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("call", CALLS)
def test_a_larger_call_needs_in_batches(ask: Ask, call: str, limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_size, limit, LIMITS[limit])
    commits = before_commits(monkeypatch)
    with pytest.raises(InvalidArgument, match=r"whole\.Item.*Nothing was changed.*in_batches\(\)"):
        CALLS[call](ask, items, "x" * 100)
    assert commits == []
    CALLS[call](ask, items.in_batches().filter(pk__gt=0), "x" * 100)
    assert (len(commits), items.filter(price=1).count()) == (4, 7)


def test_in_batches_leaves_its_origin_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    query = items.all()
    query.in_batches()
    commits = before_commits(monkeypatch)
    query.update(price=1)
    assert commits == [True]


def test_a_single_object_may_be_larger_than_a_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_size, "BYTES_MAX", 10)
    assert items.filter(pk=1).update(text="x" * 100) == 1
    items.bulk_create([Item(text="x" * 100)])
    assert items.filter(text="x" * 100).count() == 2


@pytest.mark.parametrize("call", CALLS)
def test_a_block_has_its_own_limits_and_no_parts(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_size, "OBJECTS_MAX", 3)
    for query in (items, items.in_batches()):
        with pytest.raises(Abort), kv.atomic():
            CALLS[call](lambda target, name, *args, **kwargs: getattr(target, name)(*args, **kwargs), query)
            assert items.filter(price=1).count() == 7
            raise Abort
    assert not items.filter(price=1).exists()


def test_a_rival_that_causes_an_error_leaves_no_part_behind(ask: Ask, monkeypatch: pytest.MonkeyPatch) -> None:
    before_commits(monkeypatch, lambda: Item(pk=7).update(code=101))
    with pytest.raises(kv.DuplicateValue):
        ask(items.filter(pk__lt=7), "update", code=F("pk") + 100)
    assert list(items.filter(code__isnull=False).values_list("pk", flat=True)) == [7]


@pytest.mark.slow
def test_the_real_limit() -> None:
    with pytest.raises(InvalidArgument, match="more than 10,000 objects"):
        items.bulk_create(Item() for _ in range(10_001))
    items.bulk_create(Item(price=5) for _ in range(10_000))
    with pytest.raises(InvalidArgument, match="more than 10,000 objects"):
        items.update(price=6)
    assert items.filter(price=5).update(price=F("price") + 2) == 10_000
    with pytest.raises(InvalidArgument, match="more than 8 MiB"):
        items.filter(price=7).update(text="x" * 900)
    assert items.filter(price=7).delete()[0] == 10_000


# ------------------------------------------------------------------------------------------------- deletions


@pytest.mark.parametrize("has_receiver", [False, True])
@pytest.mark.parametrize("condition", [{}, {"price": 0}])
@pytest.mark.parametrize(
    ("limit", "value", "commit_count"),
    [("OBJECTS_MAX", 7, 1), ("OBJECTS_MAX", 6, 4), ("KEYS_MAX", 14, 1), ("KEYS_MAX", 13, 4)],
)
def test_a_deletion_is_one_commit_if_it_fits(
    ask: Ask,
    limit: str,
    value: int,
    commit_count: int,
    condition: Any,
    has_receiver: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(commit_size, limit, value)
    commits = before_commits(monkeypatch)
    with receiving(kv.post_delete if has_receiver else kv.post_save, lambda **details: None):
        assert ask(items.filter(**condition), "delete") == (7, {"whole.Item": 7})
    assert (len(commits), items.count()) == (commit_count, 0)


def test_every_pre_delete_precedes_the_commit_and_every_post_delete_follows_it(ask: Ask) -> None:
    events = []

    def note(signal: Any, instance: Item, origin: object, **details: object) -> None:
        events.append((signal, instance.pk, items.count(), origin is query))

    query = items.filter(pk__lte=2)
    with receiving(kv.pre_delete, note), receiving(kv.post_delete, note):
        ask(query, "delete")
    assert events == [
        (kv.pre_delete, 1, 7, True),
        (kv.pre_delete, 2, 7, True),
        (kv.post_delete, 1, 5, True),
        (kv.post_delete, 2, 5, True),
    ]


def test_a_pre_delete_that_refuses_one_object_saves_all(ask: Ask) -> None:
    def protect(instance: Item, **details: object) -> None:
        if instance.pk == 7:
            raise Abort

    with receiving(kv.pre_delete, protect), pytest.raises(Abort):
        ask(items.all(), "delete")
    assert items.count() == 7


def test_a_pre_delete_may_change_and_delete_the_objects(ask: Ask) -> None:
    def meddle(instance: Item, **details: object) -> None:
        if instance.pk == 1:
            instance.update(price=9, code=9)
            Item(pk=2).delete()

    with receiving(kv.pre_delete, meddle):
        assert ask(items.filter(price=0), "delete")[0] == 6
    assert [key for page in Item._storage().pages(b"") for key, _ in page if key[:1] in b"riu" or b"turn" in key] == []


@pytest.mark.parametrize("is_receiver_async", [False, True])
def test_a_failing_post_delete_does_not_silence_the_other_objects(ask: Ask, is_receiver_async: bool) -> None:
    announced = []

    def fail(instance: Item, **details: object) -> None:
        announced.append(instance.pk)
        raise NoSpace(f"No room for {instance.pk}. Nothing was written.")

    async def afail(**details: Any) -> None:
        fail(**details)

    receiver = afail if is_receiver_async else fail
    with receiving(kv.post_delete, receiver), pytest.raises(NoSpace, match=r"for 1\. .* before this error: 7\.$"):
        ask(items.all(), "delete")
    assert (announced, items.count()) == (list(range(1, 8)), 0)


def test_a_cancelled_deletion_sends_every_post_delete() -> None:
    announced = []

    async def main() -> None:
        async def cancel(instance: Item, **details: object) -> None:
            loop.call_soon_threadsafe(task.cancel)
            announced.append(instance.pk)

        loop = asyncio.get_running_loop()
        with receiving(kv.post_delete, cancel):
            task = asyncio.create_task(items.all().adelete())
            await asyncio.wait([task])
            assert task.cancelled()
            await until(lambda: len(announced) == 7)

    asyncio.run(main())
    assert (announced, items.count()) == (list(range(1, 8)), 0)


@pytest.mark.parametrize("method", ["update", "delete"])
def test_objects_that_keep_expiring_do_not_hold_up_a_write(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    monkeypatch.setattr(expiring, "SOON_MS", 60_000)
    with kv.atomic():
        for number in range(1, 151):
            Item(100 + number).save(timeout=0.2 * number)

    def await_an_expiry() -> None:
        if items.filter(pk=1, price=0).exists():
            count = items.count()
            await_condition(lambda: items.count() < count)

    before_commits(monkeypatch, await_an_expiry)
    written_count = items.update(price=1) if method == "update" else items.all().delete()[0]
    assert written_count > 50
    assert not items.filter(price=0).exists()


def test_a_rival_does_not_split_a_write_of_expiring_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiring, "SOON_MS", 1_000_000)
    Item(8).save(timeout=500)
    rivals = [lambda: items.filter(pk=1).update(text="rival")]
    updated_counts = []

    def interfere() -> None:
        updated_counts.append(items.filter(price=1).count())
        if rivals:
            rivals.pop()()

    before_commits(monkeypatch, interfere)
    assert items.update(price=1) == 8
    assert set(updated_counts) == {0}


def test_a_write_gives_up_its_turn_before_it_writes_expiring_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiring, "SOON_MS", 1_000_000)
    items.bulk_create([Item(8), Item(9)], timeout=500)
    Item(10).save(timeout=1)
    waited_for = []
    wait_for = Turns.wait_for
    monkeypatch.setattr(Turns, "wait_for", lambda self, key: waited_for.append(key) or wait_for(self, key))
    before_commits(monkeypatch, lambda: await_condition(lambda: not items.filter(pk=10).exists()))
    assert items.filter(pk__gte=8).update(price=1) == 2
    assert waited_for == []
