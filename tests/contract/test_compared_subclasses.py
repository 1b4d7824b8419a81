"""An instance of a subclass of a native type, such as a member of ``TextChoices``, matches its plain value."""

from decimal import Decimal
from enum import Enum
from typing import Any

import pytest
from django.db.models import IntegerChoices, TextChoices
from django.utils.safestring import SafeString

from django_keyspace.exceptions import ConditionFailed, NotSupported
from tests.contract.faces import Face


class State(TextChoices):
    FREE = "free"
    HELD = "held"


class Level(IntegerChoices):
    LOW = 1


class Rate(float, Enum):
    HALF = 0.5


class Magic(bytes, Enum):
    GIF = b"GIF"


class Counted:
    loads = 0

    def __reduce__(self) -> Any:
        return count_load, ()


def count_load() -> None:
    Counted.loads += 1


PAGE = "<p>page</p>" * 1000
EQUAL = [(State.FREE, "free"), (Level.LOW, 1), (Rate.HALF, 0.5), (Magic.GIF, b"GIF"), (SafeString(PAGE), PAGE)]
DIFFERENT = [(State.FREE, "held"), (State.FREE, b"free"), (Level.LOW, True), (Level.LOW, 1.0), (Level.LOW, "1")]
DIFFERENT += [(True, 1), (1, 1.0), (Decimal(1), 1), (["free"], "free")]


def comparisons(face: Face, stored: object, expected: object, **options: Any) -> list[bool]:
    """Return whether each way to compare finds a match."""

    def in_batch() -> bool:
        with face.block("batch") as block:
            reply = block.cas("seat", expected, "booked")
        return bool(reply.result)

    def as_condition() -> bool:
        try:
            with face.block("atomic") as block:
                block.require_value("seat", expected)
                block.set("seat", "booked")
        except ConditionFailed:
            return False
        return True

    results = []
    for compare in (lambda: face.test_and_set("seat", expected, "booked") is not None, in_batch, as_condition):
        face.set("seat", stored, **options)
        results.append(compare())
        assert face.get("seat") == ("booked" if results[-1] else stored)
    return results


@pytest.mark.parametrize(("compressor", "tags"), [(None, None), ("zlib", "seats")])
def test_a_member_and_its_plain_value_match(make_face: Any, compressor: str | None, tags: str | None) -> None:
    face = make_face(compressor=compressor)
    for member, plain in EQUAL:
        for stored, expected in [(member, plain), (plain, member), (member, member)]:
            assert comparisons(face, stored, expected, tags=tags) == [True] * 3, (stored, expected)


@pytest.mark.parametrize("serializer", ["json", "msgpack"])
def test_a_member_matches_with_other_serializers(make_face: Any, serializer: str) -> None:
    assert comparisons(make_face(serializer=serializer), State.FREE, "free") == [True] * 3


def test_other_values_and_types_do_not_match(face: Face) -> None:
    for stored, expected in DIFFERENT:
        assert comparisons(face, stored, expected) == [False] * 3, (stored, expected)


def test_a_stored_member_stays_a_member_and_an_expected_one_is_compared_in_python(face: Face) -> None:
    face.set("level", Level.LOW)
    assert face.get("level") is Level.LOW
    face.set("level", Decimal(1))
    assert face.cas("level", Level.LOW, 2)
    with pytest.raises(NotSupported), face.block("batch") as block:
        block.cas("level", Decimal(2), 3)


@pytest.mark.parametrize("kind", ["batch", "atomic"])
def test_a_block_compares_the_members_that_it_has_written_or_moved(face: Face, kind: str) -> None:
    face.set("spare", Level.LOW)
    with face.block(kind) as block:
        block.set("seat", State.FREE)
        swaps = [block.cas("seat", "free", State.HELD), block.cas("seat", "free", 0), block.cas("seat", "held", 0)]
        block.rename("spare", "seat")
        swaps.append(block.cas("seat", 1, "done"))
    assert [swap.result for swap in swaps] == [True, False, True, True]


def test_a_block_loads_no_value_that_it_does_not_compare(face: Face) -> None:
    with face.block("batch") as block:
        block.set("other", Counted())
        block.cas("seat", "free", "booked")
    assert Counted.loads == 0
