"""The error of a receiver is only logged after a block's commit, unless it has broken the SQL transaction around it."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.contrib.contenttypes.models import ContentType
from django.db import DatabaseError, IntegrityError, connection, connections, transaction

from django_keyspace import kv
from tests.kv.transactions.shop import Ticket, receiving

pytestmark = [pytest.mark.usefixtures("embedded_alias"), pytest.mark.django_db(transaction=True)]
tickets: Any = Ticket.objects


def add_invoice(**details: object) -> None:
    ContentType.objects.create(app_label="shop", model="invoice")


def has_invoice() -> bool:
    return ContentType.objects.filter(app_label="shop").exists()


def add_invoice_in_savepoint(**details: object) -> None:
    with transaction.atomic():
        add_invoice()


def send_mail(**details: object) -> None:
    raise ConnectionRefusedError


def sell(callbacks: list[str]) -> None:
    tickets.create(pk=1)
    tickets.create(pk=2)
    kv.on_commit(lambda: callbacks.append("called"))


async def asell(callbacks: list[str]) -> None:
    async with kv.atomic():
        await tickets.acreate(pk=1)
        await tickets.acreate(pk=2)
        kv.on_commit(lambda: callbacks.append("called"))


each_sale = pytest.mark.parametrize(
    "sale", [kv.atomic(sell), kv.atomic(retry=True)(sell), async_to_sync(asell)], ids=["block", "retry", "async"]
)


@contextlib.contextmanager
def invoiced(receiver: Callable[..., None]) -> Iterator[None]:
    with receiving(kv.post_save, receiver, Ticket), transaction.atomic():
        add_invoice()
        yield


@each_sale
def test_an_error_that_breaks_the_transaction_is_raised_after_the_callbacks(sale: Any) -> None:
    callbacks: list[str] = []
    with pytest.raises(IntegrityError) as raised, invoiced(add_invoice):
        sale(callbacks)
    assert raised.value.__notes__ == ["The kv.atomic() block was committed before this error."]
    assert (tickets.count(), callbacks, has_invoice()) == (2, ["called"], False)


def test_so_is_one_after_which_the_database_refuses_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL does so after any failed query, of which Django takes no note."""

    def query_and_abort(**details: object) -> None:
        patch.setattr(type(connections["default"]), "is_usable", lambda self: False)
        connection.cursor().execute("SELECT nonsense")

    with monkeypatch.context() as patch, pytest.raises(DatabaseError, match="nonsense"), invoiced(query_and_abort):
        kv.atomic(sell)([])


@each_sale
@pytest.mark.parametrize("receiver", [send_mail, add_invoice_in_savepoint])
def test_any_other_error_spares_the_transaction(sale: Any, receiver: Any, caplog: pytest.LogCaptureFixture) -> None:
    with invoiced(receiver):
        sale([])
    assert (tickets.count(), has_invoice()) == (2, True)
    assert caplog.text.count("whose writes stay") == 2


@pytest.mark.parametrize("block", [kv.atomic, contextlib.nullcontext], ids=["in a block", "at once"])
def test_a_robust_callback_that_breaks_the_transaction_raises(block: Any) -> None:
    with pytest.raises(IntegrityError), transaction.atomic(), block():
        add_invoice()
        kv.on_commit(add_invoice, robust=True)


def test_later_callbacks_still_run_after_it() -> None:
    callbacks: list[str] = []
    with pytest.raises(IntegrityError) as raised, transaction.atomic(), kv.atomic():
        add_invoice()
        kv.on_commit(add_invoice, robust=True)
        sell(callbacks)
    assert raised.value.__notes__ == ["The kv.atomic() block was committed before this error."]
    assert (tickets.count(), callbacks) == (2, ["called"])


@pytest.mark.parametrize("callback", [send_mail, add_invoice_in_savepoint])
def test_any_other_error_of_a_robust_callback_is_only_logged(callback: Any, caplog: pytest.LogCaptureFixture) -> None:
    with transaction.atomic(), kv.atomic():
        add_invoice()
        kv.on_commit(callback, robust=True)
    assert has_invoice()
    assert caplog.text.count("has failed in kv.on_commit()") == 1
