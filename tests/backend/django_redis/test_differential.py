"""Sends the same generated calls to DjangoRedisCache and to django-redis on a real Redis.

KEYSPACE_SWITCH_SEEDS=200 runs more seeds.
"""

import inspect
import os
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from random import Random

import pytest
import redis
from django_redis.cache import RedisCache
from django_redis.client import DefaultClient

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.protocol.redis_patterns import Pattern
from tests.backend.django_redis.outcomes import outcome
from tests.support.aliases import KEY_SETTINGS

SETTINGS = [
    {"KEY_PREFIX": "", "VERSION": 1},
    {"KEY_PREFIX": "s[1]*", "VERSION": 2, "TIMEOUT": None},
    {"OPTIONS": {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"}},
    {"KEY_PREFIX": "a:b", "OPTIONS": {"COMPRESSOR": "django_redis.compressors.lzma.LzmaCompressor"}},
    {
        "KEY_FUNCTION": lambda key, prefix, version: f"{version}#{prefix}#{key}",
        "REVERSE_KEY_FUNCTION": lambda key: key.split("#")[2],
    },
]
SEEDS = range(int(os.environ.get("KEYSPACE_SWITCH_SEEDS", len(SETTINGS))))
KEYS = ["a:1", "a:2", "a:^", "a?b", "a b", "é", "", 7, ("t", 1), None]
PATTERNS = ["*", "a*", "a:[^1]", "a:[!1]", r"a\?*", "a?b", "?", "??", "a:[2-1]", "*1*", "", "a:[1"]
LONG_KEYS = ["a:" + "t" * 1400 + "1", "a:" + "t" * 1400 + "2", "b:" + "é" * 600, "c" * 1021, "c" * 1022, "a:1"]
LONG_PATTERNS = ["*", "a:*", "[ab]:*", "*:t*", "*sha*", "*7*", "a:" + "t" * 900 + "*", *LONG_KEYS]
VALUES = [
    0,
    -5,
    2**50,  # django-redis returns wrong sums between 2**53 and 2**63
    2**70,
    1.5,
    True,
    "12",
    "long " * 400,
    (1, 2),
    {1: None},
    Decimal("1.5"),
    datetime(2030, 1, 2),
]
TIMEOUTS = [None, 0, -1, 1000, 2000.5]
SLACK_S = 130
"""Longer than a test may run, and shorter than the difference between two timeouts."""


def assert_same(name, ours, theirs, history):
    if name in ("ttl", "pttl") and theirs:
        assert type(ours) is int and abs(ours - theirs) < SLACK_S * (1 if name == "ttl" else 1000), history[-20:]
    else:
        assert repr(ours) == repr(theirs), history[-20:]


def their_cache(redis_url, params):
    """Return django-redis' cache. It lists the right names for a prefix with a colon only if it is told how."""
    colons = (KEY_SETTINGS | params)["KEY_PREFIX"].count(":")
    reversal = {"REVERSE_KEY_FUNCTION": lambda key: key.split(":", 2 + colons)[-1]} if colons else {}
    return RedisCache(redis_url, KEY_SETTINGS | reversal | params)


def cache_call(random: Random, all_keys=KEYS, patterns=PATTERNS):
    pick = random.choice
    key, keys, value = pick(all_keys), random.sample(all_keys, random.randrange(5)), pick(VALUES)
    timeout = pick([(), *zip(TIMEOUTS)])
    when = int(time.time()) + pick([-1000, 5000])
    moments = [datetime.fromtimestamp(when), datetime.fromtimestamp(when, UTC)]
    prefix = pick([{}, {}, {"prefix": ""}, {"prefix": "other"}])
    name, args, kwargs = pick(
        [
            *[("set", (key, value, *timeout), flags) for flags in ({}, {}, {}, {"nx": True}, {"xx": True})],
            *[(name, (key, value, *timeout), {}) for name in ("add", "get_or_set")],
            *[("set_many", (dict.fromkeys(keys, value), *timeout), {})] * 3,
            *[
                (name, (key,), {})
                for name in ("get", "has_key", "ttl", "pttl", "persist", "incr_version", "decr_version")
            ],
            *[(name, (keys,), {}) for name in ("get_many", "delete_many")],
            *[(name, (key, pick([1, -3, 2**64, 0.25])), {}) for name in ("incr", "decr")],
            *[(name, (pick(patterns),), {}) for name in ("keys", "iter_keys")],
            ("incr", (key, 2), {"ignore_key_check": True}),
            ("touch", (key, *timeout), {}),
            ("expire", (key, pick([None, 0, 3000, timedelta(hours=2), timedelta(seconds=0.9)])), {}),
            ("pexpire", (key, pick([None, -1, 4_000_000, timedelta(hours=2)])), {}),
            ("expire_at", (key, pick([when, *moments])), {}),
            ("pexpire_at", (key, pick([when * 1000, *moments])), {}),
            ("delete", (key,), prefix),
            ("delete_pattern", (pick(patterns),), prefix),
        ]
    )
    return name, args, kwargs | pick([{}, {}, {}, {"version": 2}])


@pytest.mark.slow
@pytest.mark.filterwarnings("error::django.core.cache.CacheKeyWarning")
@pytest.mark.parametrize("seed", SEEDS)
def test_keys_values_and_expiries(seed, make_cache, redis_url, runner):
    random, params, history = Random(seed), SETTINGS[seed % len(SETTINGS)], []
    ours, theirs = make_cache(**params), their_cache(redis_url, params)
    assert ours.clear() is theirs.clear()
    for _ in range(400):
        call = cache_call(random)
        history.append(call)
        assert_same(call[0], outcome(ours, *call, random.choice([None, runner])), outcome(theirs, *call), history)
        assert_same("get_many", ours.get_many(KEYS), theirs.get_many(KEYS), history)
        if (key := call[1][0]) in KEYS:
            assert_same("ttl", ours.ttl(key), theirs.ttl(key), history)


@pytest.mark.slow
@pytest.mark.filterwarnings("error::django.core.cache.CacheKeyWarning")
@pytest.mark.parametrize("seed", SEEDS)
def test_long_keys(seed, make_cache, redis_url, runner):
    random = Random(seed)
    params = SETTINGS[seed % len(SETTINGS)]
    ours = make_cache(**params)
    theirs = their_cache(redis_url, params)
    theirs.clear()
    history = []
    for _ in range(300):
        call = cache_call(random, LONG_KEYS, LONG_PATTERNS)
        if call[0] == "delete_pattern" and call[1][0].startswith("*") and call[1][0] != "*":
            continue  # the lost ends decide, so ours deletes more: see test_patterns.py
        history.append(call)
        found = outcome(ours, *call, random.choice([None, runner]))
        expected = outcome(theirs, *call)
        if call[0].endswith("keys"):  # listings show only the beginning of a long key
            found = [name[:200] for name in found]
            expected = [name[:200] for name in expected]
        assert_same(call[0], found, expected, history)
        assert ours.get_many(LONG_KEYS) == theirs.get_many(LONG_KEYS), history[-20:]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["job", "job" * 500], ids=["short", "long"])
@pytest.mark.parametrize("seed", SEEDS)
def test_locks(seed, name, make_cache, redis_url, runner):
    random, history = Random(seed), []
    ours, theirs = make_cache(), RedisCache(redis_url, KEY_SETTINGS)
    theirs.clear()
    pairs = [
        [cache.lock(name, None, timeout, blocking=False) for cache in (ours, theirs)] for timeout in (None, 1000, 2000)
    ]
    assert pairs[0][0].name == pairs[0][1].name
    calls = [
        *[(name,) for name in ("acquire", "acquire", "release", "owned", "locked", "reacquire")],
        ("acquire", (0.001, True, 0.002)),
        ("acquire", (), {"token": "mine"}),
        ("do_release", ("mine",)),
        ("extend", (500,)),
        ("extend", (), {"additional_time": 700, "replace_ttl": True}),
    ]
    for _ in range(200):
        pair, call = random.choice(pairs), random.choice(calls)
        if random.random() < 0.08:
            pair, call = (ours, theirs), (random.choice(["delete", "delete", "persist"]), (name,))
        history.append((getattr(pair[0], "timeout", "cache"), call))
        assert_same(
            "lock", outcome(pair[0], *call, runner=random.choice([None, runner])), outcome(pair[1], *call), history
        )
        assert_same("ttl", ours.ttl(name), theirs.ttl(name), history)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_patterns(seed, redis_url):
    random, client = Random(seed), redis.Redis.from_url(redis_url)
    keys = {bytes(random.choices(b"ab[]^-\\*!\n", k=random.randint(1, 3))) for _ in range(150)}
    client.flushdb()
    client.mset(dict.fromkeys(keys, 1))
    for _ in range(500):
        text = bytes(random.choices(b"ab[[]]^-\\*?!", k=random.randint(1, 7)))
        pattern = Pattern(text)
        assert set(pattern.filter([key for key in keys if key.startswith(pattern.prefix)])) == set(client.keys(text)), (
            text
        )


@pytest.mark.parametrize("ignore", [False, True])
def test_outages(ignore, closed_port, runner):
    params, random = {"OPTIONS": {"IGNORE_EXCEPTIONS": ignore}}, Random(0)
    ours = DjangoRedisCache(f"keyspace://127.0.0.1:{closed_port}/0", params)
    theirs = RedisCache(f"redis://127.0.0.1:{closed_port}/0", params)
    for _ in range(200):
        call = cache_call(random)
        expected = outcome(theirs, *call)
        if ignore and expected is redis.ConnectionError:  # django-redis fails to ignore the outage in these methods
            expected = {"ttl": 0, "pttl": 0, "iter_keys": []}.get(call[0])
        if None not in call[1][1:]:
            assert_same("outage", outcome(ours, *call, random.choice([None, runner])), expected, [call])
    assert outcome(ours.lock("job"), "acquire") is outcome(theirs.lock("job"), "acquire") is redis.ConnectionError


def test_signatures():
    names = [name for name in vars(DjangoRedisCache) if not name.startswith("_") and name in vars(RedisCache)]
    assert len(names) > 20
    for name in set(names) - {"clear", "client", "hdel"}:  # hdel refuses a third positional argument
        ours, theirs = (inspect.signature(getattr(kind, name)).parameters for kind in (DjangoRedisCache, DefaultClient))
        assert list(ours)[: len(theirs)] == list(theirs), name
        assert all(one.default in (one.empty, ours[word].default) for word, one in theirs.items()), name
