"""A block that finds its write already done returns only once that write is on the disk."""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace import kv
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.exceptions import DiskFailed, UnknownOutcome
from tests.kv.transactions.shop import Ticket, outside

tickets: Any = Ticket.objects


def durable(folder: Path) -> dict[str, Any]:
    return {"default": {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": str(folder)}}


@pytest.fixture
def syncs(settings: Any, store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Has an item for each wait for the disk since a ticket was stored."""
    settings.CACHES = durable(store_folder)
    tickets.create(pk=1, code=7)
    waits: list[None] = []
    monkeypatch.setattr(EmbeddedEngine, "_sync", lambda engine: waits.append(None))
    return waits


def create_in_vain() -> None:
    with contextlib.suppress(kv.DuplicateValue):
        tickets.create(pk=2, code=7)


def find_beside_a_condition() -> None:
    tickets.get_or_create(pk=1)
    with caches["default"].atomic() as block:
        block.require_absent("closed")


CONFIRMATIONS: dict[str, Callable[[], object]] = {
    "by key": lambda: tickets.get_or_create(pk=1),
    "by a unique field": lambda: tickets.get_or_create(code=7),
    "caught duplicate": create_in_vain,
    "ignored duplicate": lambda: tickets.bulk_create([Ticket(pk=1)], ignore_conflicts=True),
    "beside a condition": find_beside_a_condition,
}


@pytest.mark.parametrize("confirm", CONFIRMATIONS)
def test_a_block_that_finds_its_object_waits_before_its_callbacks(confirm: str, syncs: list[None]) -> None:
    syncs_before_callback = []
    with kv.atomic():
        CONFIRMATIONS[confirm]()
        kv.on_commit(lambda: syncs_before_callback.append(len(syncs)))
    assert syncs_before_callback == [1]


def test_so_does_an_async_block(syncs: list[None]) -> None:
    @kv.atomic(retry=True)
    async def find() -> None:
        await tickets.aget_or_create(pk=1)

    asyncio.run(find())
    assert len(syncs) == 1


def test_a_failed_sync_confirms_nothing(settings: Any, store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise DiskFailed("The disk is gone.")

    settings.CACHES = durable(store_folder)
    tickets.create(pk=1)
    with monkeypatch.context() as patch, pytest.raises(UnknownOutcome), kv.atomic():
        tickets.get_or_create(pk=1)
        patch.setattr("django_keyspace.store.Store.require_files", lambda store: fail())


def test_readers_do_not_wait(syncs: list[None]) -> None:
    tickets.get_or_create(pk=1)
    with kv.atomic():
        tickets.get(pk=1)
    assert syncs == []


def test_a_block_that_only_finds_its_object_has_no_conflict(alias: object, settings: Any) -> None:
    entry = settings.CACHES["default"]
    settings.CACHES = {"default": entry | {"OPTIONS": entry["OPTIONS"] | {"evictable": False}}}
    tickets.create(pk=1)
    with kv.atomic():
        ticket, is_new = tickets.get_or_create(pk=1)
        outside(lambda: tickets.update(price=11))
    assert (ticket.price, is_new, tickets.get().price) == (10, False, 11)
