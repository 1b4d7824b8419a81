"""A process of the bank: ``python -m tests.soak.bank.workers ROLE NAME ALIAS_AS_JSON``.

It reports in lines of JSON. A write is reported as unknown before it begins, so that this stands if the process is killed.
Its name is the seed of its choices. It ends when its input is closed.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import sys
import threading
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.db.models import Count, F, Max, Min, Sum

from django_keyspace.exceptions import OUTAGES, UnknownOutcome

from .books import (
    ACCOUNTS,
    DONE,
    FAILED,
    TOTAL,
    UNKNOWN,
    VOUCHERS_PER_SERIES,
    Books,
    check_accounts,
    check_series,
    open_books,
    require,
)

_COLUMNS = ("number", "balance", "year", "terms")
_BUSY_ACCOUNTS = (0, 1, ACCOUNTS - 2, ACCOUNTS - 1)
"""Transfers often meet in these. They lie on the first and the last page of a query."""
_CONCURRENT_TRANSFERS = 3
_PAUSE_S_MAX = 0.03


class Declined(Exception):
    """Ends a transfer halfway."""


def report(*words: Any) -> None:
    os.write(sys.stdout.fileno(), json.dumps(words).encode() + b"\n")


@contextlib.contextmanager
def reported(kind: str, name: str) -> Iterator[None]:
    """Report the outcome of a write. Any error but UnknownOutcome claims that nothing was changed."""
    from django_keyspace.kv import Conflict

    report("write", kind, name, UNKNOWN)
    try:
        yield
    except UnknownOutcome:
        pass
    except (Declined, Conflict, *OUTAGES):
        report("write", kind, name, FAILED)
    else:
        report("write", kind, name, DONE)


def choose_transfer(chance: random.Random) -> tuple[int, int, int]:
    """Return a source, a target and an amount."""
    source, target = chance.sample(_BUSY_ACCOUNTS if chance.random() < 0.5 else range(ACCOUNTS), 2)
    return source, target, chance.randint(1, 50)


def transfer_in_threads(books: Books, worker_name: str) -> None:
    from django_keyspace import kv

    @kv.atomic(retry=True)
    def transfer(name: str, source: int, target: int, amount: int, is_declined: bool) -> None:
        account = books.accounts.get(pk=source)
        account.balance -= amount
        account.save()
        if is_declined:
            raise Declined
        books.accounts.filter(pk=target).update(balance=F("balance") + amount)
        books.transfers.create(name=name, source=source, target=target, amount=amount)

    def keep_transferring(thread_name: str) -> None:
        chance = random.Random(thread_name)
        for number in itertools.count():
            name = f"{thread_name}.{number}"
            with reported("transfer", name):
                transfer(name, *choose_transfer(chance), is_declined=chance.random() < 0.1)
            time.sleep(chance.uniform(0, _PAUSE_S_MAX))

    for number in range(_CONCURRENT_TRANSFERS):
        threading.Thread(target=run_or_exit, args=(keep_transferring, f"{worker_name}.{number}")).start()


def transfer_in_tasks(books: Books, worker_name: str) -> None:
    """Transfer in async blocks, of which many are cancelled while a thread of theirs is still at work."""
    from django_keyspace import kv

    def credit(target: int, amount: int, delay_s: float) -> None:
        time.sleep(delay_s)
        books.accounts.filter(pk=target).update(balance=F("balance") + amount)

    @kv.atomic(retry=True)
    async def transfer(name: str, source: int, target: int, amount: int, delay_s: float, ends: list[bool]) -> None:
        ends.append(False)
        await books.accounts.filter(pk=source).aupdate(balance=F("balance") - amount)
        await sync_to_async(credit, thread_sensitive=False)(target, amount, delay_s)
        await books.transfers.acreate(name=name, source=source, target=target, amount=amount)
        ends[-1] = True

    async def transfer_or_cancel(name: str, chance: random.Random) -> None:
        ends: list[bool] = []  # for each run, whether it has reached its commit
        patience_s = chance.uniform(0, _PAUSE_S_MAX) if chance.random() < 0.5 else None
        task = asyncio.create_task(transfer(name, *choose_transfer(chance), chance.uniform(0, _PAUSE_S_MAX), ends))
        await asyncio.wait([task], timeout=patience_s)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            report("event", "cancellation")
            if ends and ends[-1]:
                raise UnknownOutcome("Cancelled during the commit.") from None
            raise Declined from None

    async def keep_transferring(task_name: str) -> None:
        chance = random.Random(task_name)
        for number in itertools.count():
            name = f"{task_name}.{number}"
            with reported("async transfer", name):
                await transfer_or_cancel(name, chance)
            await asyncio.sleep(chance.uniform(0, _PAUSE_S_MAX))

    async def main() -> None:
        await asyncio.gather(*(keep_transferring(f"{worker_name}.{n}") for n in range(_CONCURRENT_TRANSFERS)))

    asyncio.run(main())


def write_in_bulk(books: Books, worker_name: str) -> None:
    chance = random.Random(worker_name)

    def either_form(target: Any, method: str) -> Callable[..., Any]:
        return getattr(target, method) if chance.random() < 0.5 else async_to_sync(getattr(target.all(), f"a{method}"))

    def update(name: str) -> None:
        with reported("update", name):
            either_form(books.accounts, "update")(year=F("year") + 1)

    def bulk_update(name: str) -> None:
        accounts = [books.accounts.model(number=number, terms=name) for number in range(ACCOUNTS)]
        with reported("bulk_update", name):
            either_form(books.accounts, "bulk_update")(accounts, ["terms"], batch_size=chance.choice([None, 500]))

    def create_and_delete(name: str) -> None:
        vouchers = [books.vouchers.model(series=name) for _ in range(VOUCHERS_PER_SERIES)]
        with reported("bulk_create", name):
            either_form(books.vouchers, "bulk_create")(vouchers, batch_size=chance.choice([None, 500]))
        # This includes the series of killed workers, so that the store does not grow.
        with contextlib.suppress(*OUTAGES):
            for series in books.vouchers.values_list("series", flat=True).distinct():
                with reported("delete", series):
                    either_form(books.vouchers.filter(series=series), "delete")()

    numbers = itertools.count()
    while True:
        for write in chance.sample([update, bulk_update, create_and_delete], 3):
            write(f"{worker_name}.{next(numbers)}")
            time.sleep(chance.uniform(0, 10 * _PAUSE_S_MAX))


def audit(books: Books, worker_name: str) -> None:
    from django_keyspace import kv

    accounts = books.accounts
    totals = {"total": Sum("balance"), "count": Count("*"), "first_year": Min("year"), "last_year": Max("year")}

    def check_totals(result: dict[str, int]) -> None:
        require((result["total"], result["count"]) == (TOTAL, ACCOUNTS), f"The totals are {result}")
        require(result["first_year"] == result["last_year"], f"Part of an update() is visible: {result}")

    async def list_async() -> list[Any]:
        return [row async for row in accounts.values_list(*_COLUMNS)]

    def check_subquery() -> None:
        # Whichever accounts are rich, the rich and the others are all accounts, if both are read from one state.
        rich = accounts.filter(balance__gt=100).values("pk")
        count = (accounts.filter(pk__in=rich) | accounts.filter(balance__lte=100)).count()
        require(count == ACCOUNTS, f"A query with a subquery has counted {count} accounts")

    audits = [
        lambda: check_totals(accounts.aggregate(**totals)),
        lambda: check_totals(async_to_sync(accounts.all().aaggregate)(**totals)),
        lambda: check_totals(kv.atomic(accounts.aggregate)(**totals)),
        lambda: check_accounts(accounts.values_list(*_COLUMNS)),
        lambda: check_accounts(async_to_sync(list_async)()),
        lambda: check_accounts(accounts.order_by("-balance").values_list(*_COLUMNS)[: ACCOUNTS + 1]),
        lambda: check_accounts(kv.atomic(lambda: list(accounts.order_by("balance").values_list(*_COLUMNS)))()),
        lambda: check_series(dict(books.vouchers.values_list("series").annotate(Count("pk")))),
        check_subquery,
    ]
    chance = random.Random(worker_name)
    while True:
        for check in chance.sample(audits, len(audits)):
            with contextlib.suppress(*OUTAGES):
                check()
                report("event", "audit")
            time.sleep(chance.uniform(0, _PAUSE_S_MAX))


def open_accounts(books: Books, worker_name: str) -> None:
    books.accounts.bulk_create(books.accounts.model(number=number) for number in range(ACCOUNTS))


def read_last_state(books: Books, worker_name: str) -> None:
    state = {
        "accounts": list(books.accounts.values_list(*_COLUMNS)),
        "transfers": list(books.transfers.values_list("name", "source", "target", "amount")),
        "series": Counter(books.vouchers.values_list("series", flat=True)),
    }
    check_accounts(books.accounts.order_by("balance").values_list(*_COLUMNS))
    print(json.dumps(state))


LASTING_ROLES = {role.__name__: role for role in (transfer_in_threads, transfer_in_tasks, write_in_bulk, audit)}
_SINGLE_JOBS = {job.__name__: job for job in (open_accounts, read_last_state)}


def run_or_exit(function: Callable[..., None], *arguments: Any) -> None:
    try:
        function(*arguments)
    except Exception:
        report("violation", traceback.format_exc(limit=-4))
        os._exit(1)


def main(role: str, name: str, alias: str) -> None:
    books = open_books(json.loads(alias))
    from django_keyspace.kv import ScanWarning

    warnings.simplefilter("ignore", ScanWarning)
    if role in _SINGLE_JOBS:
        _SINGLE_JOBS[role](books, name)
        return
    threading.Thread(target=run_or_exit, args=(LASTING_ROLES[role], books, name)).start()
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
