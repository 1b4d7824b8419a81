"""The patterns of ``keys``, ``iter_keys`` and ``delete_pattern``. django-redis on a real Redis is the reference."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest
from django_redis.cache import RedisCache

from django_keyspace.protocol.redis_patterns import Pattern

PIECES = ["a", "b", "7", "é", "*", "*", "**", "?", "[ab]", "[^a]", "[0-9]", "[*]", "\\*", "\\a", "\\\\", "[", "\\"]
SHORT_KEYS = ["".join(letters) for length in range(3) for letters in product("ab7é*[\\", repeat=length)]
# Each é has two bytes, so the keys are cut at different places.
LONG_KEYS = [f"{start}{'é' * 600}{end}" for start in SHORT_KEYS[:20] for end in "a7"]
LONG_KEYS += [f"{'7' * 1100}{end}" for end in SHORT_KEYS[:20]]


@pytest.fixture
def theirs(redis_url):
    cache = RedisCache(redis_url, {})
    cache.clear()
    return cache


def random_patterns(seed):
    random = Random(seed)
    return ["".join(random.choices(PIECES, k=random.randrange(5))) for _ in range(150)]


def test_several_stars_mean_the_same_as_one(make_cache):
    cache = make_cache()
    cache.set_many({"user:": 0, "user:1": 1, "shop": 2})
    assert cache.keys("**") == ["shop", "user:", "user:1"]
    assert list(cache.iter_keys("user:***")) == ["user:", "user:1"]
    assert cache.delete_pattern("user:**") == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_short_keys_match_as_in_redis(make_cache, theirs, seed):
    ours = make_cache()
    ours.set_many(dict.fromkeys(SHORT_KEYS, 1))
    theirs.set_many(dict.fromkeys(SHORT_KEYS, 1))
    for pattern in random_patterns(seed):
        expected = sorted(theirs.keys(pattern))
        plain_pattern = Pattern(pattern.encode())
        assert sorted(key for key in SHORT_KEYS if plain_pattern.matches(key.encode())) == expected, pattern
        assert sorted(ours.keys(pattern)) == expected, pattern
        assert sorted(ours.iter_keys(pattern)) == expected, pattern
        assert ours.delete_pattern(pattern) == len(expected), pattern
        assert ours.get_many(expected) == {}, pattern
        ours.set_many(dict.fromkeys(expected, 1))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_pattern_deletes_a_long_key_that_redis_keeps(make_cache, theirs, seed):
    ours = make_cache()
    theirs.set_many(dict.fromkeys(LONG_KEYS, 1))
    for pattern in ["*[0-9]", "*[^a]", "*[0-9*", *random_patterns(seed)]:
        ours.set_many(dict.fromkeys(LONG_KEYS, 1))
        ours.delete_pattern(pattern)
        deleted = set(LONG_KEYS) - set(ours.get_many(LONG_KEYS))
        assert deleted <= set(theirs.keys(pattern)), pattern


@pytest.mark.parametrize("shift", range(4))
def test_a_long_key_matches_by_its_beginning_wherever_it_is_cut(make_cache, shift):
    cache = make_cache()
    cache.set(f"user:{'x' * shift}{'🍐' * 300}:en", 1)
    for pattern in ("*", "user:**", "*:*🍐*", "[tu]ser?*"):
        assert len(cache.keys(pattern)) == 1, pattern
    for pattern in ("*sha256*", "*[0-9]*[0-9]*", "*🍐", "*[^n]"):
        assert cache.delete_pattern(pattern) == 0, pattern
