"""Subclasses of ``str`` as keys and values of the Kyoto clients."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any

import pytest
from django.utils.safestring import mark_safe

from django_keyspace.kyoto import KT_BINARY, KT_JSON, KT_MSGPACK, KT_NONE, KyotoTycoon, TokyoTyrant, arguments
from django_keyspace.kyoto.scripts import plain_argument
from tests.kyoto.conftest import Make
from tests.support.aliases import DATABASE


class State(str, enum.Enum):  # noqa: UP042 - unlike that of a StrEnum, a member's text is not its value
    PAID = "paid"


@pytest.fixture(autouse=True)
def no_warning_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arguments, "_has_warned_of_member_key", False)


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


@pytest.mark.parametrize(
    ("write", "stored_key"),
    [
        (lambda db: db.set(State.PAID, 1), "State.PAID"),
        (lambda db: db.set_bulk({State.PAID: 1}), "paid"),
    ],
    ids=["single", "bulk"],
)
def test_a_member_as_a_key_keeps_its_record_and_warns_once(
    db: KyotoTycoon, tt: TokyoTyrant, caplog: pytest.LogCaptureFixture, write: Callable[[Any], object], stored_key: str
) -> None:
    write(db)
    write(tt)
    assert db.keys() == [stored_key]
    (message,) = caplog.messages
    assert "'State.PAID'" in message and "'paid'" in message and ".value" in message


def test_a_key_whose_text_is_its_value_works_in_all_calls(db: KyotoTycoon, caplog: pytest.LogCaptureFixture) -> None:
    for key in (mark_safe("k"), enum.StrEnum("Same", ["k"]).k):
        db.set(key, "v")
        assert db.get_bulk([key]) == db.get_bulk([key, 1]) == {"k": "v"}
        assert db.remove(key) == 1
    assert caplog.messages == []
