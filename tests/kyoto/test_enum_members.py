"""Subclasses of ``str`` as keys and values of the Kyoto clients."""

import enum
from collections.abc import Callable
from typing import Any

import pytest
from django.utils.safestring import mark_safe

from django_keyspace.kyoto import KT_BINARY, KT_JSON, KT_MSGPACK, KT_NONE, KyotoTycoon, TokyoTyrant
from django_keyspace.kyoto.scripts import plain_argument
from tests.kyoto.conftest import Make
from tests.support.aliases import DATABASE


class State(str, enum.Enum):  # noqa: UP042 - unlike that of a StrEnum, a member's text is not its value
    PAID = "paid"


@pytest.mark.parametrize("serializer", [KT_BINARY, KT_NONE, KT_JSON, KT_MSGPACK])
def test_a_member_is_stored_as_its_value(tycoon: Make, tyrant: Make, serializer: str) -> None:
    db, tt = tycoon(serializer=serializer), tyrant(serializer=serializer)
    db.set("plain", "paid")
    db.set("set", State.PAID)
    db.add("add", State.PAID)
    db.cas("cas", None, State.PAID)
    db.set_bulk({"bulk": State.PAID})
    db.set_bulk({"mixed": State.PAID, "number": 1})
    db.set_bulk_raw([(DATABASE, "raw", State.PAID, None)])
    tt.set("tyrant", State.PAID)
    tt.misc("putlist", data={"misc": State.PAID})
    keys = ["set", "add", "cas", "bulk", "mixed", "raw", "tyrant", "misc"]
    assert db.get_bulk(keys) == dict.fromkeys(keys, db.get("plain"))
    assert db.cas("plain", State.PAID, None) is True


def test_a_member_is_its_value_without_a_serializer_too(db: KyotoTycoon) -> None:
    db.set_bytes("k", State.PAID)
    db.append("k", State.PAID)
    assert db.get("k") == "paidpaid"
    assert plain_argument(db._serializer, State.PAID, encode_value=False) == b"paid"


def test_a_new_record_of_a_member_is_where_earlier_releases_look_for_it(db: KyotoTycoon) -> None:
    db.set(State.PAID, 1)
    assert db.keys() == ["State.PAID"]
    db.clear()
    db.set_bulk({State.PAID: 1})
    assert db.keys() == ["paid"]


@pytest.mark.parametrize("names", [["paid"], ["State.PAID"], ["paid", "State.PAID"], ["State.PAID", "paid"]])
@pytest.mark.parametrize(
    ("change", "value"),
    [
        (lambda db, tt: db.set(State.PAID, 9), "9"),
        (lambda db, tt: db.set_bulk({State.PAID: 9}), "9"),
        (lambda db, tt: db.set_bulk_raw([(DATABASE, State.PAID, 9, None)]), "9"),
        (lambda db, tt: db.add(State.PAID, 9), "5"),
        (lambda db, tt: db.replace(State.PAID, 9), "9"),
        (lambda db, tt: db.cas(State.PAID, 5, 9), "9"),
        (lambda db, tt: db.append(State.PAID, "0"), "50"),
        (lambda db, tt: db.incr(State.PAID), "6"),
        (lambda db, tt: tt.incr(State.PAID), "6"),
        (lambda db, tt: tt.misc("putlist", data={State.PAID: 9}), "9"),
        (lambda db, tt: db.touch(State.PAID, -1), None),
        (lambda db, tt: db.remove(State.PAID), None),
        (lambda db, tt: db.seize(State.PAID), None),
        (lambda db, tt: db.remove_bulk([State.PAID, 7]), None),
        (lambda db, tt: db.remove_bulk_raw([(DATABASE, State.PAID)]), None),
        (lambda db, tt: tt.misc("outlist", [State.PAID]), None),
    ],
)
def test_a_member_means_the_latest_record_under_either_name(
    db: KyotoTycoon, tt: TokyoTyrant, names: list[str], change: Callable[[Any, Any], object], value: str | None
) -> None:
    for name in names:
        db.set(name, 5 if name == names[-1] else 0)
    assert db.get(State.PAID) == "5"
    assert db.count() == len(names)  # a read changes nothing

    change(db, tt)
    expected = {} if value is None else {"paid": value}
    assert db.get(State.PAID) == value
    assert db.get_bulk([State.PAID]) == db.get_bulk([State.PAID, 7]) == expected
    assert db.get_bulk_raw([(DATABASE, State.PAID)]) == expected
    assert db.exists(State.PAID) is (db.ttl(State.PAID) is not None) is bool(expected)
    assert db.keys() == (names[-1:] if expected else [])


def test_a_key_whose_text_is_its_value_works_in_all_calls(db: KyotoTycoon) -> None:
    for key in (mark_safe("k"), enum.StrEnum("Same", ["k"]).k):
        db.set(key, "v")
        assert db.get_bulk([key]) == db.get_bulk([key, 1]) == {"k": "v"}
        assert db.remove(key) == 1
