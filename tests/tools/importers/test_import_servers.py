"""``keyspace_import`` from a real Redis and memcached that Django's own backends filled."""

import io
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.core.management import call_command
from django.test import override_settings

from tests.tools.importers.real_servers import servers as servers

VALUES: dict[str, Any] = {
    "off": False,
    "on": True,
    "none": None,
    "text": "hällo",
    "digits": "0123",
    "empty": "",
    "number": 7,
    "negative": -(2**40),
    "price": 1.5,
    "list": [1, "a"],
    "bytes": b"\xff\x00",
    "plain bytes": b"plain",
    "page": "x" * 3000,
}
MEMCACHED_KEYS = {name.replace(" ", "_"): value for name, value in VALUES.items()}
OLD: dict[str, tuple[str, str, dict[str, Any]]] = {
    "django": ("redis-server", "django.core.cache.backends.redis.RedisCache", {}),
    "django-redis": ("redis-server", "django_redis.cache.RedisCache", {}),
    "django-redis, zlib": (
        "redis-server",
        "django_redis.cache.RedisCache",
        {"COMPRESSOR": "django_redis.compressors.zlib.ZlibCompressor"},
    ),
    "django-redis, JSON": (
        "redis-server",
        "django_redis.cache.RedisCache",
        {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"},
    ),
    "pymemcache": ("memcached", "django.core.cache.backends.memcached.PyMemcacheCache", {}),
    "pylibmc": ("memcached", "django.core.cache.backends.memcached.PyLibMCCache", {}),
}
LIBRARIES = {"django": "redis", "pymemcache": "pymemcache", "pylibmc": "pylibmc"}


@pytest.fixture(params=OLD)
def old(request: pytest.FixtureRequest, servers: dict[str, int], store_folder: Path) -> Iterator[str]:
    """An alias "old" with each backend of other packages, and "new" with ours. The URL of the old server."""
    program, backend, options = OLD[request.param]
    if program not in servers:
        pytest.skip(f"{program} is not installed")
    pytest.importorskip(LIBRARIES.get(request.param, "django_redis"))
    address = f"127.0.0.1:{servers[program]}"
    url = f"redis://{address}/0" if program == "redis-server" else f"memcached://{address}"
    aliases = {
        "old": {"BACKEND": backend, "LOCATION": url if "redis" in url else address, "OPTIONS": options},
        "new": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(store_folder)},
    }
    with override_settings(CACHES={**aliases, "default": aliases["new"]}):
        caches["old"].clear()
        if program == "memcached":
            time.sleep(1.1)  # memcached drops what was stored in the second of a flush
        yield url
        caches["old"].close()


def import_all(url: str, **options: Any) -> str:
    out = io.StringIO()
    call_command("keyspace_import", url, strip=":1:", alias="new", stdout=out, stderr=io.StringIO(), **options)
    return out.getvalue()


def same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and one == other


def test_values_arrive_as_they_were_or_not_at_all(old: str, request: pytest.FixtureRequest) -> None:
    values = MEMCACHED_KEYS if old.startswith("memcached") else VALUES
    if "JSON" in request.node.name:
        values = {name: value for name, value in values.items() if not isinstance(value, bytes)}
    caches["old"].set_many(values, 600)
    with override_settings(SESSION_CACHE_ALIAS="old"):
        session = SessionStore()
        session["user"] = "anna"
        session.save()
    # We do not repair values that the old backend itself changes: pylibmc reads True as 1.
    values = {name: value for name, value in values.items() if same(caches["old"].get(name, ...), value)}
    for trusts in (False, True):
        import_all(old, trust_pickles=trusts, yes=True)
        found = caches["new"].get_many(values)
        assert {name: value for name, value in found.items() if not same(value, values[name])} == {}
        assert not trusts or found.keys() == values.keys()
        with override_settings(SESSION_CACHE_ALIAS="new"):
            assert SessionStore(session.session_key).get("user", "guest") in (["anna"] if trusts else ["anna", "guest"])
    assert 500 < caches["new"].ttl("number") <= 600


def test_sessions_under_a_key_prefix_reach_their_new_alias(old: str, settings: Any, tmp_path: Path) -> None:
    prefixed = {name: entry | {"KEY_PREFIX": "shop"} for name, entry in settings.CACHES.items()}
    sessions = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": str(tmp_path / "sessions")}
    aliases = {"old": prefixed["old"], "default": prefixed["new"], "sessions": sessions}
    module = "django.contrib.sessions.backends.cached_db"
    key = f"django.contrib.sessions.cached_db{'c' * 32}"
    with override_settings(CACHES=aliases, SESSION_ENGINE=module, SESSION_CACHE_ALIAS="sessions"):
        caches["old"].set_many({key: {"user": "anna"}, "menu": ["tea"]}, 600)
        caches["old"].close()
        call_command("keyspace_import", old, trust_pickles=True, stdout=io.StringIO(), stderr=io.StringIO())
        assert caches["sessions"].list_key_values("") == {key: {"user": "anna"}}
        assert caches["default"].list_key_values("") == {"menu": ["tea"]}


@pytest.mark.parametrize("old", ["pymemcache"], indirect=True)
def test_keys_that_memcached_has_just_served_are_imported(old: str) -> None:
    """Reads move items between memcached's LRU lists, and a listing of those lists misses them."""
    for round_number in range(15):
        values = {f"key{number}": round_number for number in range(14)}
        caches["old"].set_many(values, 600)
        for _ in range(2):
            assert caches["old"].get_many(values) == values
        caches["new"].clear()
        import_all(old)
        assert caches["new"].get_many(values) == values


@pytest.mark.exhaustive
@pytest.mark.slow
def test_large_values_and_many_keys(old: str) -> None:
    caches["old"].set_many({f"key{number}": number for number in range(3000)}, None)
    caches["old"].set_many({f"large{number}": "x" * 900_000 for number in range(12)}, None)
    import_all(old, trust_pickles=True)
    assert len(caches["new"].keys("key*")) == 3000
    assert {len(value) for value in caches["new"].list_key_values("large").values()} == {900_000}
