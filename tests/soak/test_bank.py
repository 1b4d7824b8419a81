"""Runs of the bank, and tests that its rules notice faults."""

import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from .bank.books import ACCOUNTS, DONE, FAILED, OPENING_BALANCE, UNKNOWN, VOUCHERS_PER_SERIES, Violation, check_history
from .bank.run import run_bank

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no clusters")

PLACES = ["folder", pytest.param("cluster", marks=pytest.mark.node)]


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("place", PLACES)
def test_books_are_right_after_kills(place: str, tmp_path: Path) -> None:
    counts = run_bank(1, tmp_path, on_cluster=place == "cluster")
    assert counts["killed worker"] >= 2
    assert counts["killed leader"] == (place == "cluster")


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.parametrize("place", PLACES)
def test_books_are_right_after_minutes_of_kills(place: str, tmp_path: Path) -> None:
    counts = run_bank(2, tmp_path, on_cluster=place == "cluster", rounds=10, seconds=180)
    assert counts["killed worker"] >= 10


def account(number: int, change: int = 0, year: int = 1, terms: str = "new") -> list[Any]:
    return [number, OPENING_BALANCE + change, year, terms]


@pytest.fixture
def history() -> tuple[dict[str, Any], Any]:
    """The state and the outcomes after one write of each kind, except for a deletion."""
    state = {
        "accounts": [account(0, -5), account(1, 5), *map(account, range(2, ACCOUNTS))],
        "transfers": [["rent", 0, 1, 5]],
        "series": {"spring": VOUCHERS_PER_SERIES},
    }
    outcomes = defaultdict(
        dict, transfer={"rent": DONE}, update={"first": DONE}, bulk_update={"new": DONE}, bulk_create={"spring": DONE}
    )
    check_history(state, outcomes)
    return state, outcomes


@pytest.mark.parametrize(
    ("part", "position", "value", "message"),
    [
        ("accounts", 1, account(1), "add up to"),
        ("accounts", 3, account(2), "rows of"),
        ("accounts", 2, account(2, year=0), r"Part of an update\(\)"),
        ("accounts", 2, account(2, terms=""), r"Part of a bulk_update\(\)"),
        ("transfers", 0, ["rent", 0, 2, 5], "do not follow from the transfers"),
        ("series", "spring", 2_000, r"Part of a bulk_create\(\)"),
    ],
)
def test_wrong_state_is_noticed(history: Any, part: str, position: Any, value: Any, message: str) -> None:
    state, outcomes = history
    state[part][position] = value
    with pytest.raises(Violation, match=message):
        check_history(state, outcomes)


@pytest.mark.parametrize(
    ("kind", "name", "outcome", "message"),
    [
        ("transfer", "rent", FAILED, "has failed, and is stored"),
        ("async transfer", "tip", DONE, "is lost"),
        ("update", "second", DONE, "The year is 1"),
        ("update", "first", FAILED, "The year is 1"),
        ("bulk_update", "new", FAILED, "has failed, and is stored"),
        ("bulk_create", "autumn", DONE, "is lost"),
        ("delete", "spring", DONE, "should not exist"),
    ],
)
def test_wrong_outcome_is_noticed(history: Any, kind: str, name: str, outcome: str, message: str) -> None:
    state, outcomes = history
    outcomes[kind][name] = outcome
    with pytest.raises(Violation, match=message):
        check_history(state, outcomes)
    outcomes[kind][name] = UNKNOWN
    check_history(state, outcomes)
