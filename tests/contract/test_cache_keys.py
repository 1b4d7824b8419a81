"""Contract of the cache's keys: what every method refuses, warns about, and leaves alone."""

import enum
import inspect
import warnings
from collections.abc import Callable

import pytest
from django.core.cache.backends.base import CacheKeyWarning
from django.utils.safestring import mark_safe

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.methods import member_keys
from django_keyspace.exceptions import InvalidKey, KeyTooLong
from tests.contract.engines import Place
from tests.contract.faces import Face
from tests.support.aliases import full_key
from tests.support.sample_calls import SAMPLE_CALLS

pytestmark = pytest.mark.contract
covers = pytest.mark.covers

BAD_KEYS = [
    ("", InvalidKey),
    (None, InvalidKey),
    (b"bytes", InvalidKey),
    ([1], InvalidKey),
    ({}, InvalidKey),
    (("a", "b"), InvalidKey),
    ("\ud800", InvalidKey),
    ("k" * 1022, KeyTooLong),
    ("ü" * 511, KeyTooLong),
]


def _begins_with_key(method: str) -> bool:
    parameters = list(inspect.signature(getattr(KeyspaceCache, method)).parameters)
    return parameters[1:2] == ["key"]


ONE_KEY = {method: sample.arguments[1:] for method, sample in SAMPLE_CALLS.items() if _begins_with_key(method)}
"""The methods whose first argument is a key, with their other arguments."""


@covers(*ONE_KEY, "get_many", "delete_many")
@pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")
@pytest.mark.parametrize(("key", "error"), BAD_KEYS, ids=lambda value: repr(value)[:10])
def test_bad_keys_are_refused_by_every_method_and_change_nothing(
    face: Face, key: object, error: type[Exception]
) -> None:
    face.set("other", 1)
    for method, args in ONE_KEY.items():
        with pytest.raises(error):
            getattr(face, method)(key, *args)
    with pytest.raises(error):
        face.rename("other", key)
    for method in (face.get_many, face.delete_many):
        with pytest.raises(error):
            method(["other", key])
    if key.__hash__:
        with pytest.raises(error):
            face.set_many({"new": 1, key: 2})
    assert face.list_key_values() == {"other": 1}


@covers("set", "get")
@pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")
def test_the_longest_key_works(face: Face, place: Place) -> None:
    longest = place.key_bytes_max - len(full_key(""))
    for key in ("k" * longest, "ü" * (longest // 2)):
        face.set(key, 1)
        assert face.get(key) == 1
        assert face.keys(key) == [key]
    assert face.delete_pattern("k" * (longest - 21) + "*") == 1


@covers("set", "get", "get_many")
@pytest.mark.parametrize("key", ["with space", "new\nline", "\x7f", "x" * 251])
def test_keys_that_memcached_would_refuse_are_warned_about(face: Face, key: str) -> None:
    with pytest.warns(CacheKeyWarning):
        face.set(key, 1)
    with pytest.warns(CacheKeyWarning):
        assert face.get(key) == 1
    with pytest.warns(CacheKeyWarning):
        assert face.get_many([key]) == {key: 1}


@covers("set", "get")
@pytest.mark.parametrize("key", ["plain", "ünï", "a:b/c?d=e", "日本語", "x" * 240])
def test_ordinary_keys_are_not_warned_about(face: Face, key: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        face.set(key, 1)
        assert face.get(key) == 1


class Key(str, enum.Enum):  # noqa: UP042 - unlike that of a StrEnum, a member's text is not its value
    PRICES = "prices"


@pytest.mark.parametrize(
    ("method", "argument"),
    [("get_many", [1, Key.PRICES]), ("set_many", {Key.PRICES: 1}), ("delete_many", [Key.PRICES])],
)
def test_a_durable_alias_warns_once_of_records_under_a_members_value(
    make_face: Callable[..., Face],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    argument: object,
) -> None:
    monkeypatch.setattr(member_keys, "_warned", set())
    durable = make_face(evictable=False)
    getattr(make_face(), method)(argument)
    durable.set(Key.PRICES, 1)
    durable.get_many([enum.StrEnum("Same", ["a"]).a, mark_safe("b"), 3, "\u00fc"])
    assert caplog.messages == []
    getattr(durable, method)(argument)
    getattr(make_face(evictable=False), method)(argument)
    (message,) = caplog.messages
    assert "uses the key 'Key.PRICES'" in message and "still under 'prices'" in message and ".value" in message


def empty_key(key: str, prefix: str, version: int) -> str:
    return ""


@covers("set")
def test_key_function_that_returns_an_empty_key(make_face: Callable[..., Face]) -> None:
    face = make_face(params={"KEY_FUNCTION": empty_key})
    with pytest.raises(InvalidKey):
        face.set("k", 1)


@covers("list_keys")
def test_a_count_in_place_of_start_key_is_named(face: Face) -> None:
    with pytest.raises(InvalidKey, match="start_key must be a str, not int"):
        face.list_keys("u:", 10)
