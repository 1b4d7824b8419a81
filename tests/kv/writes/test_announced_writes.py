"""A write is announced although its caller has long left, or its outcome is unknown."""

import asyncio
import multiprocessing
import os
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import cache, caches
from django.core.signals import request_started
from django.db import close_old_connections
from django.db import models as f

from django_keyspace import kv, tags
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.backend.outages import pending_deletes
from django_keyspace.backend.outages.bypass import BypassEngine
from django_keyspace.backend.per_request import serving
from django_keyspace.backend.sync_async import shielding
from django_keyspace.exceptions import DeadlineExceeded, LockTimeout, NoSpace, SessionExpired, UnknownOutcome
from django_keyspace.testing import running_node
from tests.backend.outages.folders import failing_writes
from tests.support.cleanup import drop_pending_deletes
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.usefixtures("embedded_alias")

Ask = Callable[..., Any]


@tags.register
class Ticket(kv.Model):
    price = f.IntegerField(default=1)

    class Meta:
        app_label = "announced"


class Stub(kv.Model):
    class Meta:
        app_label = "announced"


@pytest.fixture
def ticket() -> Iterator[Ticket]:
    made = Ticket.objects.create()
    cache.set("page", "old", tags=[made])
    made.price = 2
    yield made
    drop_pending_deletes()


def around_writes(monkeypatch: pytest.MonkeyPatch, model: Any, around: Callable[..., Any]) -> None:
    """Pass a model's async writes through a coroutine function, which gets the real write."""
    storage = model._storage()
    real = storage._asend_operation

    async def send(name: str, *arguments: Any) -> Any:
        if name != "atomic":
            return await real(name, *arguments)
        return await around(lambda: real(name, *arguments))

    monkeypatch.setattr(storage, "_asend_operation", send)


async def cancel_when(is_due: Callable[[], object], call: Any) -> None:
    task = asyncio.create_task(call)
    await until(is_due)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize("server", ["asgi", "asgi with sync middleware", "wsgi"])
def test_a_slow_write_is_announced_after_its_request_has_ended(
    ticket: Ticket, monkeypatch: pytest.MonkeyPatch, server: str
) -> None:
    is_sent = threading.Event()
    has_view_ended = threading.Event()

    async def slowly(write: Callable[[], Any]) -> Any:
        is_sent.set()
        await until(has_view_ended.is_set)
        return await write()

    async def view() -> None:
        await cancel_when(is_sent.is_set, ticket.asave())
        if server == "wsgi":
            has_view_ended.set()

    async def serve() -> None:
        await (view() if server == "asgi" else sync_to_async(async_to_sync(view))())
        has_view_ended.set()
        await until(lambda: not shielding._unattended)

    monkeypatch.setattr(shielding, "GRACE_S", 0.001)
    around_writes(monkeypatch, Ticket, slowly)
    if server == "wsgi":
        async_to_sync(view)()
    else:
        asyncio.run(serve())
    assert (Ticket.objects.get().price, cache.get("page")) == (2, None)


@pytest.mark.parametrize("method", ["asave", "adelete", "ainvalidate"])
def test_a_task_that_outlasts_its_request_invalidates(ticket: Ticket, method: str) -> None:
    """A view may protect its work with ``asyncio.shield()``. Behind sync middleware, the request's thread is then gone."""

    async def work(has_request_ended: asyncio.Event) -> None:
        await has_request_ended.wait()
        await (tags.ainvalidate(ticket) if method == "ainvalidate" else getattr(ticket, method)())

    async def serve() -> None:
        has_request_ended = asyncio.Event()
        tasks = []

        async def view() -> None:
            tasks.append(asyncio.create_task(work(has_request_ended)))

        await sync_to_async(async_to_sync(view))()
        has_request_ended.set()
        await asyncio.gather(*tasks)

    asyncio.run(serve())
    assert cache.get("page") is None


def test_a_receiver_that_raises_a_runtime_error_runs_once(ticket: Ticket) -> None:
    calls = []

    def receiver(instance: Ticket, **details: object) -> None:
        calls.append(instance)
        raise RuntimeError("The receiver has failed.")

    kv.post_save.connect(receiver, Ticket)
    try:
        with pytest.raises(RuntimeError, match="The receiver has failed"):
            asyncio.run(ticket.asave())
    finally:
        kv.post_save.disconnect(receiver, Ticket)
    assert calls == [ticket]


def test_an_error_after_the_cancellation_is_logged(
    ticket: Ticket, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def refuse(write: Callable[[], Any]) -> None:
        view.cancel()
        raise NoSpace("The store is full.")

    async def main() -> None:
        nonlocal view
        view = asyncio.create_task(ticket.asave())
        await asyncio.wait([view])

    view: Any = None
    monkeypatch.setattr(shielding, "GRACE_S", WAIT_S)
    around_writes(monkeypatch, Ticket, refuse)
    asyncio.run(main())
    assert view.cancelled()
    assert "after its caller was cancelled: NoSpace" in caplog.text
    assert cache.get("page") == "old"


def test_the_caller_sees_the_context_that_the_work_has_changed() -> None:
    variable = ContextVar[str]("variable")

    async def work() -> None:
        variable.set(variable.get() + " and back")

    async def main() -> str:
        variable.set("there")
        await shielding.run_to_completion(work())
        return variable.get()

    assert asyncio.run(main()) == "there and back"


def test_a_cancelled_invalidation_takes_place(ticket: Ticket) -> None:
    async def main() -> None:
        is_free = threading.Event()
        busy = asyncio.create_task(sync_to_async(is_free.wait)())  # the invalidation has to queue for this thread
        view = asyncio.create_task(tags.ainvalidate(ticket))
        await asyncio.sleep(0)
        view.cancel()
        await asyncio.wait([view])
        is_free.set()
        await busy

    asyncio.run(main())
    assert cache.get("page") is None


def test_a_cancelled_save_without_receivers_leaves_its_id(monkeypatch: pytest.MonkeyPatch) -> None:
    async def without_answer(write: Callable[[], Any]) -> None:
        await write()
        await asyncio.Event().wait()

    Stub.objects.create().delete()  # the first write also stores the schema
    stub = Stub()
    around_writes(monkeypatch, Stub, without_answer)
    asyncio.run(cancel_when(Stub.objects.exists, stub.asave()))
    assert stub.pk == Stub.objects.get().pk


def lose_answers(monkeypatch: pytest.MonkeyPatch, cause: Exception | None = None) -> None:
    """Give each write of a ticket an unknown outcome, and start no thread that repairs it."""

    def send(name: str, *arguments: Any) -> Any:
        if name == "atomic":
            raise UnknownOutcome("No answer.") from cause
        return real_send(name, *arguments)

    async def asend(name: str, *arguments: Any) -> Any:
        return send(name, *arguments)

    storage = Ticket._storage()
    real_send = storage._send_operation
    monkeypatch.setattr(storage, "_send_operation", send)
    monkeypatch.setattr(storage, "_asend_operation", asend)
    monkeypatch.setattr(pending_deletes.InvalidatingEngine, "_start_thread", lambda engine: None)


@pytest.mark.parametrize("method", ["save", "delete"])
def test_an_unknown_outcome_invalidates_now_and_once_the_store_is_back(
    ticket: Ticket, ask: Ask, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    lose_answers(monkeypatch)
    with pytest.raises(UnknownOutcome):
        ask(ticket, method)
    assert cache.get("page") is None

    cache.set("page", "computed before the write has arrived", tags=[ticket])
    pending = Ticket._storage().alias_state.pending
    with failing_writes(cache), pytest.raises(LockTimeout):  # type: ignore[arg-type]
        pending._send_everything()
    assert cache.get("page") is not None
    pending._send_everything()
    assert cache.get("page") is None


def test_an_unknown_outcome_before_the_object_has_an_id_keeps_its_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def send(name: str, *arguments: Any) -> Any:
        raise UnknownOutcome("No answer.")

    monkeypatch.setattr(Ticket._storage(), "_send_operation", send)
    with pytest.raises(UnknownOutcome):
        Ticket().save()


@pytest.mark.node
@pytest.mark.parametrize("sender", ["_send_everything", "_send_before_exit"])
@pytest.mark.parametrize("cause", [DeadlineExceeded("No answer."), SessionExpired("Restarted."), None], ids=repr)
def test_aliases_on_a_node_that_has_not_answered_only_queue_the_invalidation(
    settings: Any, store_folder: Path, ask: Ask, monkeypatch: pytest.MonkeyPatch, cause: Exception | None, sender: str
) -> None:
    def stale_aliases() -> set[str]:
        return {alias for alias in settings.CACHES if caches[alias].get("page")}

    backend = "django_keyspace.backend.KeyspaceCache"
    with running_node() as node:
        settings.CACHES = {
            "default": {"BACKEND": backend, "LOCATION": f"keyspace://{node.address}/0"},
            "pages": {"BACKEND": backend, "LOCATION": f"keyspace://{node.address}/1"},
            "lenient": {"BACKEND": backend, "LOCATION": f"{node.address}/2", "OPTIONS": {"on_error": "miss"}},
            "folder": {"BACKEND": backend, "LOCATION": str(store_folder)},
        }
        ticket = Ticket.objects.create()
        for alias in settings.CACHES:
            caches[alias].set("page", "old", tags=[ticket])
        lose_answers(monkeypatch, cause)
        with pytest.raises(UnknownOutcome):
            ask(ticket, "delete")
        # With "miss", an alias sends what it has queued before it reads.
        assert stale_aliases() == ({"default", "pages"} if isinstance(cause, DeadlineExceeded) else set())
        for alias in ("default", "pages"):
            getattr(caches[alias]._alias_state.pending, sender)()
        assert stale_aliases() == set()
        drop_pending_deletes()


@pytest.mark.node
@pytest.mark.skipif(IS_WINDOWS, reason="Windows cannot fork")
@pytest.mark.parametrize("on_error", ["raise", "miss"])
@pytest.mark.parametrize("server", ["neither", "parent", "child"])
def test_a_child_that_has_served_no_request_invalidates_before_it_ends(
    settings: Any, monkeypatch: pytest.MonkeyPatch, server: str, on_error: str
) -> None:
    def job() -> None:
        if server == "child":
            # An earlier test may have left a connection to the database, which this one may not use.
            request_started.disconnect(close_old_connections)
            request_started.send(None)
        lose_answers(monkeypatch, DeadlineExceeded("No answer."))
        if on_error == "miss":  # as after a call that has timed out
            monkeypatch.setattr(BypassEngine, "_start_prober", lambda engine: True)
            cache._alias_state.pending._bypass._available = 0
        with pytest.raises(UnknownOutcome):
            ticket.delete()

    with running_node() as node:
        alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": f"keyspace://{node.address}/0"}
        settings.CACHES = {"default": alias | {"OPTIONS": {"on_error": on_error}}}
        ticket = Ticket.objects.create()
        cache.set("page", "old", tags=[ticket])
        if server == "parent":
            monkeypatch.setattr(serving, "_serving_process", os.getpid())
        child = multiprocessing.get_context("fork").Process(target=job)
        child.start()
        child.join(WAIT_S)
        assert child.exitcode == 0
        # A web server's worker lives on, so it leaves the invalidation to its thread, which this test has disabled.
        assert cache.get("page") == ("old" if server == "child" else None)
