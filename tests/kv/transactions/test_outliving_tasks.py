"""Tasks and threads that go on after the block in which they were started."""

import asyncio
import contextlib
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.cache import cache, caches

from django_keyspace import kv
from django_keyspace.exceptions import InvalidArgument
from tests.kv.transactions.shop import Abort, Ticket, discarded, outside

pytestmark = pytest.mark.usefixtures("embedded_alias")

tickets = Ticket.objects


def in_block(block):
    with block() as keys:
        keys.set("key", 1)


def in_new_block():
    with kv.atomic():
        tickets.create(pk=1)


WRITES = {
    "create": lambda: tickets.create(pk=1),
    "bulk_create": lambda: tickets.bulk_create([Ticket(pk=1)]),
    "update": lambda: tickets.filter(pk=9).update(price=1),
    "delete": lambda: tickets.all().delete(),
    "another alias": lambda: tickets.using("other").create(pk=1),
    "set": lambda: cache.set("key", 1),
    "incr": lambda: cache.incr("key", default=0),
    "rpush": lambda: cache.rpush("key", 1),
    "batch": lambda: in_block(cache.batch),
    "cache.atomic": lambda: in_block(cache.atomic),
    "kv.atomic": in_new_block,
    "on_commit": lambda: kv.on_commit(lambda: outside(lambda: cache.set("key", 1))),
}


def stored():
    return list(tickets.values_list("pk", "price")), tickets.using("other").count(), cache.exists("key")


@pytest.mark.parametrize("failing", ["outer", "inner"])
@pytest.mark.parametrize("write", WRITES)
def test_what_has_inherited_a_failed_block_cannot_write(write, failing):
    tickets.create(pk=9)
    before = stored()
    with kv.atomic() if failing == "inner" else contextlib.nullcontext(), discarded():
        inherited = contextvars.copy_context()
    for _ in range(2):  # a refused block must not take the guard with it
        with pytest.raises(InvalidArgument, match="block that has failed"):
            inherited.run(WRITES[write])
    assert inherited.run(stored) == before


@pytest.mark.parametrize("write", WRITES)
def test_what_has_inherited_a_committed_block_writes_on_its_own(write):
    with kv.atomic():
        tickets.create(pk=9)
        inherited = contextvars.copy_context()
    before = stored()
    inherited.run(WRITES[write])
    assert stored() != before


def test_a_task_of_a_failed_inner_block_adds_nothing_to_the_outer_one():
    with kv.atomic():
        tickets.create(pk=1)
        with discarded():
            inherited = contextvars.copy_context()
        with pytest.raises(InvalidArgument, match="block that has failed"):
            inherited.run(tickets.create, pk=2)
    assert [ticket.pk for ticket in tickets.all()] == [1]


def test_fills_and_other_caches_work_after_a_failed_block():
    with discarded():
        inherited = contextvars.copy_context()
    assert inherited.run(cache.get_or_set, "key", 1) == 1
    assert inherited.run(caches["other"].set, "key", 2)


async def in_async_block():
    async with kv.atomic():
        await tickets.acreate(pk=1)


@pytest.mark.parametrize("has_rival", [False, True])
@pytest.mark.parametrize("write", [lambda: tickets.acreate(pk=1), lambda: cache.aset("key", 1), in_async_block])
def test_a_task_waits_for_the_commit(write, has_rival):
    async def main():
        with contextlib.suppress(kv.Conflict):
            async with kv.atomic():
                await tickets.acreate(pk=9)
                if has_rival:
                    outside(lambda: tickets.create(pk=9))
                task = asyncio.create_task(write())  # it begins while the block is committing
        return await asyncio.gather(task, return_exceptions=True)

    (outcome,) = asyncio.run(main())
    assert isinstance(outcome, InvalidArgument) is has_rival
    assert (tickets.filter(pk=1).exists() or cache.exists("key")) is not has_rival


@pytest.mark.parametrize("fails", [False, True])
def test_a_thread_waits_for_the_commit(monkeypatch, fails):
    engine = cache._alias_state.safe_engine
    execute = engine.execute
    writes = []

    def commit_slowly(name, *arguments):
        if name == "atomic" and threading.current_thread() is threading.main_thread():
            writes.append(pool.submit(inherited.run, cache.set, "key", 1))
            with pytest.raises(TimeoutError):
                writes[0].result(0.05)
            if fails:
                raise Abort
        return execute(name, *arguments)

    tickets.create(pk=8)
    monkeypatch.setattr(engine, "execute", commit_slowly)
    with ThreadPoolExecutor() as pool, contextlib.suppress(Abort), kv.atomic():
        tickets.create(pk=9)
        inherited = contextvars.copy_context()
    assert isinstance(writes[0].exception(), InvalidArgument) is fails
    assert cache.exists("key") is not fails
