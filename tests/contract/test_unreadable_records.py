"""An unreadable cache record counts as missing. A non-evictable one is never overwritten for that reason."""

import logging
from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.exceptions import ConditionFailed, NotANumber, UnreadableRecord, WrongType
from tests.contract.faces import Face

pytestmark = pytest.mark.contract
MakeFace = Callable[..., Face]
READS = {
    "get": "k",
    "get_many": ["missing", "k"],
    "get_with_revision": "k",
    "list_key_values": "",
    "get_range": "",
    "pop": "k",
}


def test_reads_leave_the_record_to_processes_that_can_load_it(make_face: MakeFace) -> None:
    old, new = make_face(serializer="json"), make_face()
    old.set("k", ["old"])
    assert (new.get("k"), new.has_key("k"), new.ttl("k"), old.get("k")) == (None, False, 0, ["old"])
    assert new.get_or_set("k", ["new"]) == ["new"] == new.get("k")


def test_a_non_evictable_record_survives_and_is_reported(
    make_face: MakeFace, settings: Any, caplog: pytest.LogCaptureFixture
) -> None:
    durable = make_face(evictable=False)
    durable.set("k", ["order"])
    old_key, settings.SECRET_KEY = settings.SECRET_KEY, "another key"
    for face in (durable, make_face()):
        assert face.has_key("k") and not face.add("k", "new") and not face.cas("k", None, "new")
        for name, argument in READS.items():
            with pytest.raises(UnreadableRecord, match="'k'"):
                getattr(face, name)(argument)
        for options in ({}, {"lock": True}, {"stale_timeout": 60}):
            with pytest.raises(UnreadableRecord):
                face.get_or_set("k", "new", **options)
        with pytest.raises(NotANumber):
            face.incr("k", default=0)
        with pytest.raises(ConditionFailed), face.block("atomic") as block:
            block.require_absent("k")
    errors = [entry.message for entry in caplog.records if entry.levelno == logging.ERROR]
    assert errors and all("SECRET_KEY_FALLBACKS" in error and "keyspace_resign" in error for error in errors)
    settings.SECRET_KEY_FALLBACKS = [old_key]
    assert durable.get("k") == ["order"]


def test_sessions_and_pages_of_a_durable_store_are_misses(make_face: MakeFace) -> None:
    keys = ["django.contrib.sessions.cacheabc", "views.decorators.cache.cache_page..GET.abc"]
    make_face(evictable=False, serializer="json").set_many({key: ["old"] for key in keys})
    durable = make_face(evictable=False)
    assert [durable.get(key) for key in keys] == [None, None]


def test_an_unreadable_item_of_a_durable_collection_raises(make_face: MakeFace) -> None:
    old, new = make_face(evictable=False, serializer="json"), make_face(evictable=False)
    old.hset("cart", "tea", [1])
    old.rpush("jobs", [1])
    calls = {"hget": ("cart", "tea"), "hmget": ("cart", ["tea"]), "hgetall": ("cart",), "hvals": ("cart",)}
    for name, (key, *arguments) in (calls | {"lindex": ("jobs", 0), "lrange": ("jobs", 0, -1)}).items():
        with pytest.raises(UnreadableRecord, match=key):
            getattr(new, name)(key, *arguments)
    assert new.hdel("cart", "tea") == 1


def test_pop_keeps_a_collection(face: Face) -> None:
    face.rpush("jobs", "mail")
    with pytest.raises(WrongType, match="lpop"):
        face.pop("jobs")
    for kind in ("batch", "atomic"):
        with pytest.raises(WrongType, match="lpop"), face.block(kind) as block:
            block.pop("jobs")
    assert face.lrange("jobs", 0, -1) == ["mail"]


@pytest.mark.parametrize("kind", [None, "batch", "atomic"])
def test_an_invalidated_value_is_missing_for_collections(face: Face, kind: str | None) -> None:
    face.set_many({"cart": 1, "members": 1, "scores": 1}, tags="prices")
    face.invalidate_tags("prices")
    if kind is None:
        results = [face.hset("cart", "tea", 2), face.hlen("cart"), face.smembers("members")]
    else:
        with face.block(kind) as block:
            replies = [block.hset("cart", "tea", 2), block.hlen("cart"), block.smembers("members")]
        results = [reply.result for reply in replies]
    assert results == [1, 1, set()]
    assert face.zrank("scores", "ada", withscore=True) is None


COLLECTIONS = {"hset": ("tea", 2), "rpush": ("tea",), "sadd": ("tea",), "zadd": ({"tea": 2},)}


@pytest.mark.parametrize("method", COLLECTIONS)
def test_a_durable_collection_does_not_pass_for_missing(make_face: MakeFace, method: str) -> None:
    durable = make_face(evictable=False)
    getattr(durable, method)("cart", *COLLECTIONS[method])
    durable.set("name", "Ada")
    for face in (durable, make_face()):
        for name in ("get", "dirty_get", "get_with_revision", "pop"):
            with pytest.raises(WrongType, match="'cart'"):
                getattr(face, name)("cart")
        for options in ({}, {"lock": True}, {"stale_timeout": 60}):
            with pytest.raises(WrongType, match="has_key"):
                face.get_or_set("cart", "new", **options)
        assert face.get_many(["cart", "name"]) == dict(face.list_key_values("")) == {"name": "Ada"}
        assert face.has_key("cart")


def test_a_cached_collection_is_a_miss(make_face: MakeFace) -> None:
    face = make_face()
    face.hset("prices", "tea", 2)
    assert face.get("prices", "missing") == "missing"
    assert face.get_or_set("prices", {"tea": 2}) == {"tea": 2}
