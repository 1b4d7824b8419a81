"""The models of a bank, and the rules that hold in every state of its store."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

ACCOUNTS = 2_100
"""More than a page of a query, and more than one part of ``in_batches()``."""
VOUCHERS_PER_SERIES = 2_100
OPENING_BALANCE = 100
TOTAL = ACCOUNTS * OPENING_BALANCE

DONE, FAILED, UNKNOWN = "done", "failed", "unknown"
"""What a worker knows of one of its writes."""


class Violation(AssertionError):
    """The store has shown a state that no sequence of whole writes leads to."""


class Books(NamedTuple):
    """The managers of the bank's models."""

    accounts: Any
    transfers: Any
    vouchers: Any


def open_books(alias: Mapping[str, Any]) -> Books:
    """Set Django up in a process of the bank."""
    import django
    from django.conf import settings

    settings.configure(SECRET_KEY="k" * 50, INSTALLED_APPS=["django_keyspace"], CACHES={"default": dict(alias)})
    django.setup()
    from django.db import models

    from django_keyspace import kv

    class Account(kv.Model):
        number = models.IntegerField(primary_key=True)
        balance = models.IntegerField(default=OPENING_BALANCE, db_index=True)
        year = models.IntegerField(default=0)  # update() raises it in all accounts
        terms = models.TextField(default="")  # bulk_update() replaces them in all accounts

        class Meta:
            app_label = "bank"

    class Transfer(kv.Model):
        name = models.TextField(primary_key=True)
        source = models.IntegerField()
        target = models.IntegerField()
        amount = models.IntegerField()

        class Meta:
            app_label = "bank"

    class Voucher(kv.Model):
        series = models.TextField(db_index=True)  # a series is created by one call, and deleted by one

        class Meta:
            app_label = "bank"

    return Books(Account.objects, Transfer.objects, Voucher.objects)


def require(holds: bool, message: str) -> None:
    if not holds:
        raise Violation(message)


def check_accounts(rows: Iterable[tuple[int, int, int, str]]) -> None:
    """Check the number, balance, year and terms of all accounts, as one query has returned them."""
    numbers, balances, years, terms = zip(*rows, strict=True)
    require(sorted(numbers) == list(range(ACCOUNTS)), f"A list has {len(numbers)} rows of {len(set(numbers))} accounts")
    require(sum(balances) == TOTAL, f"The listed balances add up to {sum(balances)}, and not to {TOTAL}")
    require(len(set(years)) == 1, f"Part of an update() is visible: {Counter(years)}")
    require(len(set(terms)) == 1, f"Part of a bulk_update() is visible: {Counter(terms)}")


def check_series(sizes: Mapping[str, int]) -> None:
    """Check the number of vouchers in each series."""
    for series, size in sizes.items():
        require(size == VOUCHERS_PER_SERIES, f"Part of a bulk_create() or delete() is visible: {size} of {series}")


def check_history(state: Mapping[str, Any], outcomes: Mapping[str, Mapping[str, str]]) -> None:
    """Compare the last state of the store with what the workers were told.

    Arguments:
        outcomes: for each kind of write, the outcome of each write by its name.
    """
    check_accounts(state["accounts"])
    check_series(state["series"])

    balances = dict.fromkeys(range(ACCOUNTS), OPENING_BALANCE)
    for _, source, target, amount in state["transfers"]:
        balances[source] -= amount
        balances[target] += amount
    wrong = [number for number, balance, _, _ in state["accounts"] if balance != balances[number]]
    require(not wrong, f"The balances of the accounts {wrong[:10]} do not follow from the transfers")

    recorded = {name for name, *_ in state["transfers"]}
    for name, outcome in {**outcomes["transfer"], **outcomes["async transfer"]}.items():
        require(outcome != DONE or name in recorded, f"The transfer {name} was acknowledged, and is lost")
        require(outcome != FAILED or name not in recorded, f"The transfer {name} has failed, and is stored")

    _, _, year, terms = state["accounts"][0]
    updates = Counter(outcomes["update"].values())
    require(updates[DONE] <= year <= updates[DONE] + updates[UNKNOWN], f"The year is {year} after {updates}")
    require(outcomes["bulk_update"].get(terms) != FAILED, f"The bulk_update() {terms} has failed, and is stored")
    require(bool(terms) or DONE not in outcomes["bulk_update"].values(), "A bulk_update() is lost")

    for series, creation in outcomes["bulk_create"].items():
        deletion = outcomes["delete"].get(series, FAILED)
        if series in state["series"]:
            require(creation != FAILED and deletion != DONE, f"The series {series} should not exist")
        else:
            require(creation != DONE or deletion != FAILED, f"The series {series} is lost")
