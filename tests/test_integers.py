"""Integers that callers give are checked by one function."""

from enum import IntEnum
from typing import Any

import pytest

from django_keyspace._utils.units import checked_int64, checked_integer
from django_keyspace.exceptions import ConfigurationError, InvalidArgument


class Size(IntEnum):
    SMALL = 3


@pytest.mark.parametrize(("number", "least", "most"), [(0, None, None), (1, 1, None), (5, 1, 5), (Size.SMALL, 3, 3)])
def test_an_integer_within_its_bounds(number: int, least: int | None, most: int | None) -> None:
    found = checked_integer("n", number, least, most)
    assert found == number and type(found) is int


@pytest.mark.parametrize(
    ("number", "least", "most", "wanted"),
    [
        (True, None, None, "n must be an integer, not True. Nothing was changed."),
        (1.0, 1, None, "n must be an integer from 1 on, not 1.0. Nothing was changed."),
        (0, 1, None, "n must be an integer from 1 on, not 0. Nothing was changed."),
        (5000, 1, 4000, "n must be an integer from 1 to 4,000, not 5000. Nothing was changed."),
        ("3", 1, 4, "n must be an integer from 1 to 4, not '3'. Nothing was changed."),
    ],
)
def test_anything_else_is_refused_with_its_bounds(
    number: Any, least: int | None, most: int | None, wanted: str
) -> None:
    with pytest.raises(InvalidArgument) as caught:
        checked_integer("n", number, least, most)
    assert str(caught.value) == wanted


def test_the_error_of_a_setting() -> None:
    with pytest.raises(ConfigurationError, match=r"not None\.$"):
        checked_integer("Option x", None, 1, 2, error=ConfigurationError, then=".")


@pytest.mark.parametrize("number", [2**63, -(2**63) - 1, False, 1.5, None])
def test_integers_beyond_64_bits(number: Any) -> None:
    assert checked_int64("delta", 2**63 - 1) == 2**63 - 1 and checked_int64("delta", -(2**63)) == -(2**63)
    with pytest.raises(InvalidArgument, match="delta must be an integer within 64 bits"):
        checked_int64("delta", number)
