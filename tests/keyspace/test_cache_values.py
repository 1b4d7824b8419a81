"""Keyspace's API beside a cache, whose pickles and collections it cannot read."""

from collections.abc import Callable

import pytest

from django_keyspace.exceptions import ConditionFailed, MissingKey
from django_keyspace.keyspace import Client
from tests.contract.engines import Place
from tests.support.aliases import full_key


def test_remove_keeps_what_it_cannot_return(place: Place, client: Client) -> None:
    cache = place.cache()
    cache.set_many({"object": {"a": 1}, "text": "plain", "replaced": {"b": 2}})
    cache.rpush("list", 1)
    assert client.remove(full_key("object")) is client.remove(full_key("list")) is None
    client.begin()
    client.set(full_key("replaced"), "plain")
    for key in ("object", "list", "text", "replaced"):
        client.remove(full_key(key))
    client.submit()
    assert (cache.keys(), cache.get("object"), cache.lpop("list")) == (["list", "object"], {"a": 1}, 1)


def test_a_cache_gets_the_type_that_a_client_has_stored(place: Place, client: Client) -> None:
    values = {"text": "tea", "other-text": "thé", "bytes": b"tea", "escaped": "\udcff"}
    expected = values | {"escaped": b"\xff"}
    for in_batch in (False, True):
        client.prune("")
        if in_batch:
            client.begin()
        for key, value in values.items():
            client.set(full_key(key), value)
        if in_batch:
            client.submit()
        assert place.cache().get_many(values) == expected


def test_a_failed_test_and_set_says_whether_the_key_exists(make_client: Callable[..., Client]) -> None:
    client = make_client(raise_errors=True)
    with pytest.raises(MissingKey):
        client.test_and_set("k", "old", "new")
    client.set("k", "")
    with pytest.raises(ConditionFailed):
        client.test_and_set("k", "old", "new")
