"""Keyspace's API beside a cache, whose pickles and collections it cannot read."""

from __future__ import annotations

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
