"""What a block stores, sends and leaves behind in objects, when it commits and when it fails."""

import asyncio
import io
import logging
import os
import threading
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.core.cache import cache, caches
from django.core.management import call_command
from django.db import IntegrityError, models, transaction
from django.db.models import F
from django.utils.decorators import method_decorator
from django.views import View

from django_keyspace import kv, tags
from django_keyspace.backend.methods.tagger import Aliases
from django_keyspace.exceptions import ConditionFailed, InvalidArgument, MissingKey, NotSupported, UnknownOutcome
from django_keyspace.kv import registry
from tests.kv.conftest import Define
from tests.kv.transactions.shop import Abort, Receipt, Ticket, discarded, outside, receiving
from tests.support.waiting import await_condition

pytestmark = pytest.mark.usefixtures("embedded_alias")

tickets: Any = Ticket.objects
receipts: Any = Receipt.objects


def stored_pks() -> list[int]:
    return outside(lambda: list(tickets.values_list("pk", flat=True)))  # type: ignore[no-any-return]


def on_commit_call(monkeypatch: pytest.MonkeyPatch, replace: Callable[[Callable[[], Any]], Any]) -> None:
    """Pass each commit to ``replace``, as a function that sends it."""
    engine = cache._alias_state.safe_engine
    execute = engine.execute

    def send(name: str, *arguments: Any) -> Any:
        return replace(lambda: execute(name, *arguments)) if name == "atomic" else execute(name, *arguments)

    monkeypatch.setattr(engine, "execute", send)


# ------------------------------------------------------------------------------------------------- outcomes


@pytest.mark.parametrize(
    ("error", "fail"),
    [
        (ZeroDivisionError, lambda block: 1 / 0),
        (MissingKey, lambda block: block.decr("missing")),
        (ConditionFailed, lambda block: block.require_value("left", 99)),
    ],
)
def test_a_failed_block_leaves_no_trace_and_can_be_repeated(error: type[Exception], fail: Any) -> None:
    receipt, ticket, new = receipts.create(), tickets.create(pk=1), Receipt(note="new")
    cache.set("left", 10)
    heard = []
    receipt.note = "paid"

    def sell(last_step: Callable[[Any], object]) -> None:
        with kv.atomic() as block:
            receipt.save()
            receipt.incr("views")
            new.save()
            ticket.delete()
            block.decr("left")
            kv.on_commit(lambda: heard.append("callback"))
            assert stored_pks() == [1]
            last_step(block)

    def receiver(sender: type, **details: Any) -> None:
        heard.append((sender, details.get("created"), stored_pks()))

    with receiving(kv.post_save, receiver), receiving(kv.post_delete, receiver):
        with pytest.raises(error):
            sell(fail)
        assert (heard, stored_pks(), cache.get("left")) == ([], [1], 10)
        assert (receipt.views, receipt.note, new.pk, new._state.adding, ticket._state.adding) == (
            0,
            "paid",
            2,
            True,
            False,
        )
        sell(lambda block: None)
    assert heard == [(Receipt, False, []), (Receipt, True, []), (Ticket, None, []), "callback"]
    assert list(receipts.values_list()) == [(1, 1, "paid"), (2, 0, "new")]
    assert cache.get("left") == 9


def test_an_expression_is_applied_once_after_a_rollback() -> None:
    ticket = tickets.create(pk=1)
    ticket.price = F("price") + 1000
    with discarded():
        ticket.save()
        assert ticket.refresh().price == 1010
    ticket.save()
    assert tickets.get().price == 1010


def test_written_and_loaded_objects_get_their_real_revisions() -> None:
    with kv.atomic():
        written = tickets.create(pk=1)
        loaded = tickets.get(pk=1)
    assert written.revision == loaded.revision == tickets.get().revision


def test_a_duplicate_is_raised_by_its_statement_and_the_block_goes_on() -> None:
    tickets.create(pk=1, code=1)
    with kv.atomic():
        tickets.create(pk=2, code=2)
        for values in ({"pk": 1}, {"pk": 2}, {"pk": 3, "code": 1}, {"pk": 3, "code": 2}):
            with pytest.raises(IntegrityError):
                tickets.bulk_create([Ticket(pk=9), Ticket(**values)], batch_size=1)
        tickets.bulk_create([Ticket(pk=4, code=2), Ticket(pk=5)], ignore_conflicts=True)
    assert stored_pks() == [1, 2, 5]


def test_an_inner_block_takes_back_its_objects_keys_signals_and_callbacks() -> None:
    heard = []
    with receiving(kv.post_save, lambda instance, **details: heard.append(instance.pk)), kv.atomic() as block:
        tickets.create(pk=1)
        with discarded() as inner:
            tickets.create(pk=2)
            inner.set("inner", 1)
            block.require_present("missing")
            kv.on_commit(lambda: heard.append("inner"))
        with pytest.raises(Abort), cache.atomic() as joined:
            tickets.create(pk=3)
            joined.set("inner", 1)
            raise Abort
        with cache.atomic() as joined:
            tickets.create(pk=4)
            reply = joined.incr("sold", default=0)
        assert cache.get("sold") is None
    assert (heard, stored_pks(), cache.get("inner"), reply.result) == ([1, 4], [1, 4], None, 1)


def test_a_timeout_begins_at_the_commit_and_covers_all_entries() -> None:
    kept = tickets.create(pk=1)
    kept.touch(600)
    with kv.atomic():
        ticket = Ticket(pk=2, code=2)
        ticket.save(timeout=60)
        estimate_ms = ticket._state.deadline_ms
        ticket.incr("price")
        kept.incr("price")
        assert (ticket.ttl(), round(kept.ttl() / 60), tickets.create(pk=3).ttl()) == (60, 10, None)
        await_condition(
            lambda: (
                outside(lambda: receipts.bulk_create([Receipt()], timeout=60))[0]._state.deadline_ms > estimate_ms + 5
            )
        )
    assert ticket._state.deadline_ms == tickets.get(pk=2)._state.deadline_ms > estimate_ms
    output = io.StringIO()
    call_command("keyspace_check_models", "together.Ticket", stdout=output)
    assert "no problems found" in output.getvalue()


def test_a_failing_receiver_is_logged_and_stops_nothing(caplog: pytest.LogCaptureFixture) -> None:
    heard = []

    def receiver(instance: Any, **details: object) -> None:
        heard.append(instance.pk)
        raise LookupError(instance.pk)

    with receiving(kv.post_save, receiver), kv.atomic():
        tickets.create(pk=1)
        tickets.create(pk=2)
        kv.on_commit(lambda: 1 / 0, robust=True)
        kv.on_commit(lambda: heard.append("callback"))
    assert (heard, stored_pks()) == ([1, 2, "callback"], [1, 2])
    assert [record.exc_info[0] for record in caplog.records] == [LookupError, LookupError, ZeroDivisionError]


def test_the_error_of_a_callback_says_that_the_block_was_committed() -> None:
    with pytest.raises(ZeroDivisionError, match="was committed"), kv.atomic():
        tickets.create(pk=1)
        kv.on_commit(lambda: 1 / 0)
    assert stored_pks() == [1]


def test_an_applied_block_leaves_the_error_of_a_call_to_its_reply() -> None:
    with kv.atomic() as block:
        tickets.create(pk=1)
        reply = block.incr_version("missing")
    assert stored_pks() == [1]
    with pytest.raises(MissingKey):
        bool(reply)


def test_on_commit_runs_at_once_outside_and_refuses_a_coroutine_function() -> None:
    heard: list[object] = []
    kv.on_commit(lambda: heard.append(1))
    assert heard == [1]
    with pytest.raises(InvalidArgument, match="async_to_sync"):
        kv.on_commit(asyncio.sleep)  # type: ignore[arg-type]


@pytest.mark.parametrize("arrives", [False, True])
def test_an_unknown_outcome_invalidates_and_stores_nothing_twice(
    define: Define, monkeypatch: pytest.MonkeyPatch, arrives: bool
) -> None:
    model = tags.register(define())
    model.objects.create().delete()
    cache.set("page", "old", tags=[model])
    obj = model()

    def lose_answer(send: Callable[[], Any]) -> None:
        if arrives:
            send()
        raise UnknownOutcome("No answer.")

    with monkeypatch.context() as patch, pytest.raises(UnknownOutcome):
        on_commit_call(patch, lose_answer)
        with kv.atomic():
            obj.save()
    assert cache.get("page") is None
    if arrives:
        with pytest.raises(kv.DuplicateValue):
            obj.save()
    else:
        obj.save()
    assert model.objects.count() == 1


def test_no_tagged_value_shows_writes_that_are_rolled_back(define: Define) -> None:
    model = tags.register(define())

    def page() -> object:
        return cache.get_or_set("page", model.objects.count, tags=[model])

    def preview() -> object:
        with discarded():
            model.objects.create()
            return model.objects.count()

    with discarded():
        assert page() == 0
        assert cache.get("page") == 0
        model.objects.create()
        assert page() == 1
        assert outside(page) == 0
    assert cache.get_or_set("preview", preview, tags=[model]) == 1
    assert cache.get("preview") is None
    with kv.atomic():
        model.objects.create()
    assert page() == 1


@pytest.mark.parametrize("by", ["tags", "cache"])
def test_an_invalidation_is_repeated_after_the_commit(by: str) -> None:
    invalidate: Any = tags.invalidate if by == "tags" else cache.invalidate_tags

    def page() -> object:
        return cache.get_or_set("page", tickets.count, tags=["tickets"])

    with kv.atomic():
        tickets.create(pk=1)
        invalidate("tickets")
        assert outside(page) == 0
    assert page() == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_a_commit_invalidates_with_one_write_before_its_signals(define: Define, is_async: bool) -> None:
    model = tags.register(define())
    objects = {name: model.objects.create() for name in ("first", "discarded", "second", "last")}
    for name, obj in objects.items():
        cache.set(name, "old", tags=[obj])
    seen = []

    def read_value_of_last(**details: Any) -> None:
        seen.append(cache.get("last"))

    def write() -> None:
        objects["first"].save()
        with discarded():
            objects["discarded"].delete()
        objects["second"].delete()
        objects["last"].delete()

    async def awrite() -> None:
        async with kv.atomic():
            await sync_to_async(write)()

    kv.post_save.connect(read_value_of_last, sender=model)
    with counting_invalidations() as counted:
        if is_async:
            asyncio.run(awrite())
        else:
            kv.atomic()(write)()
    assert counted.call_count == 1
    assert seen == [None]
    assert cache.get_many(objects) == {"discarded": "old"}


@pytest.mark.parametrize("by", ["tags", "cache"])
def test_invalidations_are_repeated_with_one_write(by: str) -> None:
    invalidate: Any = tags.invalidate if by == "tags" else cache.invalidate_tags
    names = ["menu", "prices", "stock"]
    with counting_invalidations() as counted, kv.atomic():
        for name in names:
            invalidate(name)
            outside(partial(cache.set, name, "old", tags=[name]))
        assert len(cache.get_many(names)) == len(names)
        counted.reset_mock()
    assert counted.call_count == 1
    assert cache.get_many(names) == {}


def counting_invalidations() -> Any:
    return mock.patch.object(Aliases, "__call__", autospec=True, side_effect=Aliases.__call__)


def test_no_tagged_value_shows_a_repeated_read(define: Define) -> None:
    model = tags.register(define())
    with kv.atomic():
        model.objects.filter(pk=1).count()
        outside(lambda: model.objects.create(pk=1))
        assert cache.get_or_set("page", model.objects.filter(pk=1).count, tags=[model]) == 0
    assert cache.get("page") is None


def test_only_a_committed_block_warns_of_an_sql_rollback(
    transactional_db: None, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_keyspace.kv.access.rollbacks.sandboxes", [])
    caplog.set_level(logging.WARNING, "django_keyspace.kv")
    with pytest.raises(Abort), transaction.atomic(), kv.atomic():
        tickets.create(pk=1)
        raise Abort
    assert not caplog.messages
    with pytest.raises(Abort), transaction.atomic():
        with kv.atomic():
            tickets.create(pk=1)
        raise Abort
    assert "together.Ticket stay" in caplog.text


# ------------------------------------------------------------------------------------------------- changed classes


def test_a_rewritten_field_record_is_no_conflict() -> None:
    storage = Ticket._storage()
    with kv.atomic():
        tickets.create(pk=1)
        storage._run(storage.schema.fields.store(()))
    assert stored_pks() == [1]


def test_a_withdrawn_index_is_a_conflict_if_a_query_has_used_it(define: Define) -> None:
    former = define(n=models.IntegerField(default=0))
    registry.forget(former)
    current = define(n=models.IntegerField(default=0, unique=True))
    obj = current.objects.create()
    with pytest.raises(kv.Conflict, match="indexes or fields"), kv.atomic():
        assert not current.objects.filter(n=1).exists()
        obj.save()
        outside(lambda: former.objects.create(n=1))


def test_a_deletion_leaves_an_entry_to_its_owner_after_the_index_was_withdrawn(define: Define) -> None:
    former = define(n=models.IntegerField(default=0))
    registry.forget(former)
    current = define(n=models.IntegerField(default=0, unique=True))
    current.objects.create()
    duplicate = former.objects.create()
    with kv.atomic():
        current(pk=duplicate.pk).delete()
    with pytest.raises(kv.DuplicateValue):
        current.objects.create()


@pytest.mark.parametrize("read", [lambda model: model.objects.get(), lambda model: model(pk=1).refresh()])
def test_a_computed_default_is_stored_outside_the_block(define: Define, read: Callable[[Any], Any]) -> None:
    former = define()
    former.objects.create()
    registry.forget(former)
    model = define(token=models.UUIDField(default=uuid.uuid4))
    with kv.atomic():
        token = read(model).token
        assert outside(model.objects.get).token == token
        model.objects.create()
    assert model.objects.count() == 2


# ------------------------------------------------------------------------------------------------- refusals


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (lambda block: tickets.using("other").create(pk=2), "would be written to 'other'"),
        (lambda block: tickets.using("other").all().delete(), "would be written to 'other'"),
        (lambda block: kv.atomic("other").__enter__(), "covers one alias"),
        (lambda block: kv.atomic(lambda: (yield)), "generator"),
        (lambda block: cache.set("left", 3), "atomic block"),
        (lambda block: cache.decr("left"), "atomic block"),
        (lambda block: asyncio.run(cache.adelete("left")), "atomic block"),
        (lambda block: block.pop("left"), "cannot pop"),
        (lambda block: block.lpop("list"), "cannot pop"),
        (lambda block: tickets.select_for_update(nowait=True), "nowait"),
        (lambda block: tickets.select_for_update(skip_locked=True), "skip_locked"),
    ],
)
def test_a_write_that_cannot_join_is_refused(write: Callable[[Any], object], message: str) -> None:
    cache.set("left", 10)
    tickets.using("other").create(pk=1)
    with kv.atomic() as block:
        with pytest.raises((NotSupported, kv.NotSupported), match=message):
            write(block)
        tickets.create(pk=3)
    assert (cache.get("left"), [ticket.pk for ticket in tickets.using("other")], stored_pks()) == (10, [1], [3])


def test_a_block_of_the_cache_refuses_objects_of_its_alias() -> None:
    ticket = tickets.create(pk=1)

    async def save_with_receiver() -> None:
        async with cache.atomic():
            await ticket.asave()

    with cache.atomic():
        for write in (ticket.save, ticket.delete, tickets.all().delete, lambda: tickets.update(price=1)):
            with pytest.raises(NotSupported, match=r"inside cache\.atomic"):
                write()
        with pytest.raises(NotSupported, match="the outer block"), kv.atomic():
            pass
        tickets.using("other").create(pk=1)
    with receiving(kv.post_save, lambda **details: None), pytest.raises(NotSupported, match=r"inside cache\.atomic"):
        asyncio.run(save_with_receiver())


def test_locks_fills_and_other_aliases_work_inside() -> None:
    with discarded(), cache.lock("seat"):
        cache.get_or_set("price", lambda: 25)
        caches["other"].set("banner", "few left")
    assert (cache.get("price"), caches["other"].get("banner")) == (25, "few left")


def test_select_for_update_needs_a_block() -> None:
    assert not hasattr(tickets.all(), "select_for_update")
    with pytest.raises(kv.NotSupported, match=r"kv\.atomic"):
        tickets.select_for_update()


# ------------------------------------------------------------------------------------------------- tasks and threads


def test_tasks_and_sync_to_async_join_and_lose_no_increment() -> None:
    ticket = tickets.create(pk=1)
    heard = []

    async def receiver(instance: Any, **details: object) -> None:
        heard.append(instance.pk)

    async def sell(fails: bool) -> None:
        async with kv.atomic() as block:
            increments = [Ticket(pk=1).aincr("price") for _ in range(5)]
            await asyncio.gather(*increments, tickets.acreate(pk=2), sync_to_async(tickets.create)(pk=3))
            block.incr("sold", default=0)
            kv.on_commit(lambda: heard.append("callback"))
            if fails:
                raise Abort

    with receiving(kv.post_save, receiver):
        with pytest.raises(Abort):
            asyncio.run(sell(True))
        assert (stored_pks(), heard) == ([1], [])
        asyncio.run(sell(False))
    assert (stored_pks(), ticket.refresh().price, cache.get("sold")) == ([1, 2, 3], 15, 1)
    assert heard in ([2, 3, "callback"], [3, 2, "callback"])


def test_overlapping_inner_blocks_never_commit_in_part() -> None:
    @kv.atomic
    async def inner(pk: int, go_on: asyncio.Event, fails: bool = False) -> None:
        await tickets.acreate(pk=pk)
        await go_on.wait()
        if fails:
            raise Abort
        await tickets.acreate(pk=pk + 1)

    async def start(*arguments: Any) -> asyncio.Task[None]:
        task = asyncio.create_task(inner(*arguments))
        while not await tickets.filter(pk=arguments[0]).aexists():
            await asyncio.sleep(0)
        return task

    async def main() -> None:
        go_on = asyncio.Event()
        with pytest.raises(InvalidArgument, match="another task"):
            async with kv.atomic():
                unfinished = await start(1, go_on)
        go_on.set()
        with pytest.raises(InvalidArgument, match="block that has failed"):
            await unfinished
        go_on.clear()
        with pytest.raises(InvalidArgument, match="another task"):
            async with kv.atomic():
                failing = await start(1, go_on, True)
                await tickets.acreate(pk=5)
                go_on.set()
                await asyncio.gather(failing, return_exceptions=True)

    asyncio.run(main())
    assert stored_pks() == []


def test_cancellation_stops_neither_a_sent_commit_nor_its_signals(monkeypatch: pytest.MonkeyPatch) -> None:
    tickets.create(pk=1)
    heard = []
    engine = cache._alias_state.safe_engine
    aexecute = engine.aexecute

    async def main() -> None:
        caller = asyncio.current_task()
        assert caller is not None

        async def cancel_and_send(*call: Any) -> Any:
            caller.cancel()
            await asyncio.sleep(0)
            return await aexecute(*call)

        monkeypatch.setattr(engine, "aexecute", cancel_and_send)
        async with kv.atomic():
            tickets.create(pk=2)

    with receiving(kv.post_save, lambda instance, **details: heard.append(instance.pk)):
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
    assert (stored_pks(), heard) == ([1, 2], [2])


def test_a_plain_thread_is_outside() -> None:
    with discarded():
        thread = threading.Thread(target=lambda: tickets.create(pk=1))
        thread.start()
        thread.join()
    assert stored_pks() == [1]


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork()")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_is_outside() -> None:
    tickets.count()
    with discarded():
        if (child := os.fork()) == 0:
            try:
                tickets.create(pk=1)
                cache.set("child", 1)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
    assert (stored_pks(), cache.get("child")) == ([1], 1)


def test_the_dispatch_of_an_async_view_cannot_be_decorated(rf: Any) -> None:
    @method_decorator(kv.atomic(), name="dispatch")
    class Sale(View):
        async def post(self, request: Any) -> None:
            await Receipt.objects.acreate()
            raise Abort

    with pytest.raises(NotSupported, match="has returned a coroutine"):
        asyncio.run(Sale.as_view()(rf.post("/")))  # type: ignore[arg-type]
    assert not Receipt.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_a_block_does_not_commit_inside_a_broken_sql_transaction() -> None:
    with pytest.raises(transaction.TransactionManagementError, match="nothing"), transaction.atomic(), kv.atomic():
        tickets.create(pk=1)
        transaction.set_rollback(True)
    with transaction.atomic(), kv.atomic():
        assert tickets.count() == 0
        transaction.set_rollback(True)


def test_one_class_catches_each_refusal_inside_a_block() -> None:
    with kv.atomic():
        with pytest.raises(NotSupported):
            caches["default"].set("key", 1)
        with pytest.raises(NotSupported) as raised:
            tickets.select_for_update(nowait=True)
    assert isinstance(raised.value, kv.NotSupported)
