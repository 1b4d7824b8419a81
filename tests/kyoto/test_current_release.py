"""Calls that kt 0.9.6 takes beyond its documentation: the arguments by name, and what they do."""

import inspect
import pickle
import uuid
from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.backend.values import plain_pickles
from django_keyspace.exceptions import CannotSerialize, WrongType
from django_keyspace.kyoto import KT_JSON, KT_PICKLE, KyotoTycoon, ProtocolError, TokyoTyrant
from django_keyspace.kyoto.cursor import Cursor
from tests.support.aliases import DATABASE

Make = Callable[..., Any]

KYOTO = {
    "__init__": "host port serializer decode_keys timeout connection_pool default_db",
    "open": "", "close": "allow_reuse", "close_all": "", "close_idle": "cutoff",
    "get": "key db", "get_bytes": "key db", "remove": "key db no_reply", "exists": "key db", "length": "key db",
    "get_bulk": "keys db decode_values", "get_bulk_details": "keys db decode_values",
    "get_bulk_raw": "db_key_list decode_values", "get_bulk_raw_details": "db_key_list decode_values",
    "set": "key value db expire_time no_reply", "set_bytes": "key value db expire_time no_reply",
    "set_bulk": "db expire_time no_reply encode_values", "set_bulk_raw": "data no_reply encode_values",
    "remove_bulk": "keys db no_reply", "remove_bulk_raw": "db_key_list no_reply",
    "script": "no_reply encode_values decode_values", "clear": "db", "status": "db", "report": "",
    "ulog_list": "", "ulog_remove": "max_dt", "synchronize": "hard command db", "vacuum": "step db",
    "add": "key value db expire_time encode_value", "replace": "key value db expire_time encode_value",
    "append": "key value db expire_time encode_value", "seize": "key db decode_value", "pop": "key db decode_value",
    "cas": "key old_val new_val db expire_time encode_value", "incr": "key n orig db expire_time",
    "incr_double": "key n orig db expire_time", "update": "", "count": "db",
    "match_prefix": "prefix max_keys db", "match_regex": "regex max_keys db", "match_similar": "origin distance max_keys db",
    "cursor": "db cursor_id", "keys": "db", "keys_nonlazy": "db", "values": "db", "items": "db", "set_database": "db",
}  # fmt: skip
TOKYO = {
    "__init__": "host port serializer decode_keys timeout connection_pool",
    "open": "", "close": "allow_reuse", "close_all": "", "close_idle": "cutoff",
    "get": "key", "get_bytes": "key", "remove": "key", "exists": "key", "length": "key", "remove_bulk": "keys",
    "get_bulk": "keys decode_values", "set_bulk": "no_reply encode_values", "set": "key value no_reply",
    "set_bytes": "key value", "clear": "", "status": "", "synchronize": "", "optimize": "options", "count": "",
    "script": "name key value lock_records lock_all encode_value decode_value as_list as_dict as_int",
    "add": "key value encode_value", "append": "key value encode_value", "addshl": "key value width encode_value",
    "seize": "key decode_value", "incr": "key n", "incr_double": "key n", "update": "no_reply encode_values",
    "get_part": "key start end decode_value", "misc": "cmd args update_log decode_values",
    "clear_cache": "", "defragment": "nsteps", "get_range": "start stop max_keys decode_values",
    "get_rangelist": "start stop max_keys decode_values", "match_prefix": "prefix max_keys", "match_regex": "regex max_keys",
    "match_regexlist": "regex max_keys decode_values", "iter_from": "start_key", "keys": "", "keys_fast": "",
    "items": "start_key", "items_fast": "", "setdup": "key value encode_value", "setdupback": "key value encode_value",
}  # fmt: skip


@pytest.mark.parametrize(
    ("cls", "name", "arguments"),
    [
        (cls, name, words)
        for cls, table in ((KyotoTycoon, KYOTO), (TokyoTyrant, TOKYO))
        for name, words in table.items()
    ],
)
def test_arguments_have_their_names(cls: type, name: str, arguments: str) -> None:
    signature = inspect.signature(getattr(cls, name))
    starred = any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values())
    missing = set(arguments.split()) - set(signature.parameters)
    assert not missing or (starred and name in ("__init__", "update"))


def test_stored_forms(db: KyotoTycoon, tycoon: Make) -> None:
    documents = tycoon(serializer=KT_JSON)
    assert documents.set_bulk({"a": b"[1]"}, encode_values=False) == 1 and documents.keys() == ["a"]
    assert documents["a"] == [1] and documents.get_bulk(["a"], decode_values=False) == {"a": b"[1]"}
    assert documents.add("b", "{}", encode_value=False) and documents["b"] == {}
    assert documents.replace("b", b"2", encode_value=False) and documents["b"] == 2
    assert documents.cas("b", b"2", b"[3]", encode_value=False) and documents["b"] == [3]
    assert documents.set_bulk_raw([(DATABASE, "c", b"4", None)], encode_values=False) == 1
    assert documents.get_bulk_raw([(DATABASE, "c"), (DATABASE, "")], decode_values=False) == {"c": b"4"}
    assert documents.get_bulk_details(["c"], decode_values=False)[0][2] == b"4"
    db["d"] = "4"
    assert db.append("d", b"5", encode_value=False) and documents.seize("d", decode_value=False) == b"45"


def test_stored_forms_of_tokyo(tyrant: Make) -> None:
    tokyo = tyrant()
    assert tokyo.set_bulk({"a": b"abc"}, encode_values=False) and tokyo.update({"b": "x"}, encode_values=False)
    assert tokyo.get_range("a", decode_values=False) == {"a": b"abc", "b": b"x"}
    assert tokyo.match_regexlist("^a") == [("a", "abc")]
    assert tokyo.get_part("a", 1, decode_value=False) == b"bc"
    assert tokyo.append("a", b"d", encode_value=False) and tokyo.seize("a", decode_value=False) == b"abcd"


@pytest.mark.parametrize(("width", "left"), [(4, "bcde"), (0, ""), (99, "abcde")])
def test_addshl(width: int, left: str, tyrant: Make) -> None:
    tokyo = tyrant()
    tokyo.set("k", "abc")
    assert tokyo.addshl("k", "de", width) and tokyo.get("k") == left
    assert tokyo.addshl("new", "abc", 1) and tokyo.get("new") == "abc"


def test_empty_key_is_always_missing(db: KyotoTycoon, tyrant: Make) -> None:
    for client in (db, tyrant()):
        assert client.get("") is client.get_bytes("") is client.length("") is client.seize("") is None
        assert client.remove("") == 0 and "" not in client and client.get_bulk(["", b""]) == {}
    assert db.ttl("") is None and db.remove_bulk(["", "a"]) == 0


def test_opening_and_closing(db: KyotoTycoon, tyrant: Make) -> None:
    assert db.open() and not db.open()
    db.close()
    assert db.open() and db.close_all() >= 0 and db.close_idle(10) == 0
    assert db.open()
    with tyrant(connection_pool=True) as tokyo:
        assert tokyo.set("k", "v") and tokyo.close() and tokyo.get("k") == "v"
    assert not tokyo.setdup("k", "other") and tokyo.get("k") == "v"
    assert db.synchronize(hard=True) and db.vacuum() and tokyo.synchronize() and tokyo.optimize("")
    for refused in (db.ulog_list, lambda: db.synchronize(command="program"), lambda: db.vacuum(db=99_999)):
        with pytest.raises(ProtocolError):
            refused()
    assert isinstance(db.cursor(cursor_id=3), Cursor)


class Harmful:
    """What would run a program when it is loaded."""

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, ("raise SystemExit('it was run')",)


def test_foreign_pickles(db: KyotoTycoon, tycoon: Make) -> None:
    objects = tycoon(serializer=KT_PICKLE, pickle_secret="long and random")
    plain = {"a": (1, {2.5}), b"b": [None, True]}
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        db.set("k", pickle.dumps(plain, protocol))
        assert objects["k"] == plain
    for value in (Harmful(), uuid.uuid4()):
        db.set("k", pickle.dumps(value))
        assert objects["k"] == db.get_bytes("k")  # bytes, as anything that is no pickle
    for value in (pickle.dumps([1]), b"N.", b"text", plain):
        objects["k"] = value
        assert objects["k"] == value


@pytest.mark.parametrize("has_secret", [True, False])
def test_stored_bytes_are_never_loaded(tycoon: Make, monkeypatch: pytest.MonkeyPatch, has_secret: bool) -> None:
    """Even a pickle of plain data can hang the process that loads it. This one would call a function that takes note."""
    loaded: list[object] = []
    monkeypatch.setitem(plain_pickles._HARMLESS, ("builtins", "complex"), loaded.append)
    if not has_secret:
        monkeypatch.setattr("django_keyspace.kyoto.serializers._keys_of", lambda secret: None)
    objects = tycoon(serializer=KT_PICKLE)
    call = b"cbuiltins\ncomplex\n(I1\ntR"
    forbidden = b"cuuid\nUUID\n"
    uploads = {
        "plain": call + b".",
        "invalid later": call + b"\xff.",
        "forbidden later": call + forbidden + b".",
        "forbidden much later": call + b"N0" * 10_000 + forbidden + b".",
        "followed by more": call + b".N.",
    }
    objects.set_bulk(uploads)
    assert objects.get_bulk(list(uploads)) == uploads
    assert loaded == []


def test_pickles_without_a_secret(tycoon: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    from django_keyspace.kyoto import serializers

    signing = tycoon(serializer=KT_PICKLE)
    signing["signed"] = {1: uuid.UUID(int=1)}
    monkeypatch.setattr(serializers, "_keys_of", lambda secret: None)
    plain = tycoon(serializer=KT_PICKLE)
    plain["k"] = {1: {2}}
    assert plain["k"] == signing["k"] == {1: {2}}
    plain["none"] = None
    assert plain["none"] is None and "none" in plain
    with pytest.raises(CannotSerialize, match="pickle_secret="):
        plain["k"] = uuid.uuid4()
    with pytest.raises(WrongType):
        plain["signed"]


def test_a_script_with_an_empty_key(tyrant: Make) -> None:
    tokyo = tyrant()
    assert tokyo.lua.split("", "a,b") == tokyo.script("split", None, "a,b") == tokyo.script("split", value="a,b")
