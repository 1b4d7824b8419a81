"""Expressions keep all digits of decimals that are longer than the 28 digits of Python's default context."""

from __future__ import annotations

import pickle
from decimal import Decimal
from typing import Any

import pytest
from django.db import models
from django.db.models import F
from django.db.models import functions as db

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
