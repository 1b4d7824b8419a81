"""Expressions keep all digits of decimals that are longer than the 28 digits of Python's default context."""

import pickle
from decimal import Decimal
from typing import Any

import pytest
from django.db import models
from django.db.models import F
from django.db.models import functions as db

from django_keyspace import kv
from tests.kv.conftest import Define

BALANCE = Decimal("123456789012.123456789012345678")


@pytest.fixture
def wallets(define: Define) -> Any:
    return define(balance=models.DecimalField(max_digits=36, decimal_places=18)).objects


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        (F("balance") + 1, "123456789013.123456789012345678"),
        (F("balance") - Decimal("1e-18"), "123456789012.123456789012345677"),
        (F("balance") * 2, "246913578024.246913578024691356"),
        (F("balance") / 2, "61728394506.061728394506172839"),
        (F("balance") % 10, "2.123456789012345678"),
        (-F("balance") % 10, "-2.123456789012345678"),
        (db.Abs(-F("balance")), "123456789012.123456789012345678"),
        (db.Round("balance", 17), "123456789012.12345678901234568"),
    ],
    ids=["add", "subtract", "multiply", "divide", "remainder", "negative remainder", "Abs", "Round"],
)
def test_no_digit_is_lost(wallets: Any, expression: Any, expected: str) -> None:
    wallets.create(balance=BALANCE)
    results = wallets.annotate(result=expression)
    assert results.get().result == Decimal(expected)
    unpickled_term = pickle.loads(pickle.dumps(results.query.annotations["result"]))
    assert unpickled_term.evaluate({"balance": BALANCE}) == Decimal(expected)
    wallets.update(balance=expression)
    assert wallets.get().balance == Decimal(expected)


def test_a_quotient_of_short_decimals_has_the_usual_length(wallets: Any) -> None:
    wallets.create(balance=1)
    assert wallets.values_list(F("balance") / 3, flat=True).get() == Decimal(1) / 3
    assert wallets.values_list(kv.F("balance") / 3, flat=True).get() == Decimal(1) / 3


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        (kv.F("balance") + 1, "123456789013.123456789012345678"),
        (1 - kv.F("balance"), "-123456789011.123456789012345678"),
        (-kv.F("balance"), "-123456789012.123456789012345678"),
        (kv.F("balance") * 2, "246913578024.246913578024691356"),
        (kv.F("balance") / 2, "61728394506.061728394506172839"),
        (kv.F("balance") // Decimal("1e-18") / 10**18, "123456789012.123456789012345678"),
        (kv.F("balance") % 10**11, "23456789012.123456789012345678"),
        ((kv.F("balance") - kv.F("balance") % Decimal("1e-9")) ** 2 / 10**6, "15241578753183967.093647359246514750"),
    ],
    ids=["add", "subtract", "negate", "multiply", "divide", "floor division", "remainder", "power"],
)
def test_expressions_of_kv_lose_no_digit(wallets: Any, expression: Any, expected: str) -> None:
    wallets.create(balance=BALANCE)
    wallets.update(balance=expression)
    assert wallets.get().balance == Decimal(expected)


@pytest.mark.parametrize("field", [F, kv.F], ids=["Django", "kv"])
def test_a_quotient_that_is_longer_than_its_operands_keeps_its_places(wallets: Any, field: Any) -> None:
    wallets.create(balance=Decimal("3e-18"))
    wallets.update(balance=1 / field("balance"))
    assert wallets.get().balance == Decimal("333333333333333333.333333333333333333")


@pytest.mark.parametrize("source", [models, kv], ids=["Django", "kv"])
def test_aggregates_lose_no_digit(wallets: Any, source: Any) -> None:
    wallets.create(balance=BALANCE)
    wallets.create(balance=2)
    assert wallets.aggregate(total=source.Sum("balance"), mean=source.Avg("balance")) == {
        "total": Decimal("123456789014.123456789012345678"),
        "mean": Decimal("61728394507.061728394506172839"),
    }
