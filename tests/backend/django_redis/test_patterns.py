"""The patterns of ``keys``, ``iter_keys`` and ``delete_pattern``. django-redis on a real Redis is the reference."""

import fnmatch
from itertools import product
from random import Random

import pytest
from django_redis.cache import RedisCache

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.arguments.patterns import parse_glob
from django_keyspace.exceptions import InvalidArgument, KeyTooLong
from django_keyspace.protocol.redis_patterns import Pattern
from tests.support.aliases import KEY_SETTINGS

PIECES = ["a", "b", "7", "é", "*", "*", "**", "?", "[ab]", "[^a]", "[0-9]", "[*]", "\\*", "\\a", "\\\\", "[", "\\"]
SHORT_KEYS = ["".join(letters) for length in range(3) for letters in product("ab7é*[\\", repeat=length)]
# Each é has two bytes, so the keys are cut at different places.
LONG_KEYS = [f"{start}{'é' * 600}{end}" for start in SHORT_KEYS[:20] for end in "a7"]
LONG_KEYS += [f"{'7' * 1100}{end}" for end in SHORT_KEYS[:20]]


@pytest.fixture
def theirs(redis_url):
    cache = RedisCache(redis_url, KEY_SETTINGS)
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
def test_no_pattern_leaves_a_long_key_that_redis_deletes(make_cache, theirs, seed):
    ours = make_cache()
    theirs.set_many(dict.fromkeys(LONG_KEYS, 1))
    for pattern in ["*[0-9]", "*[^a]", "*[0-9*", *random_patterns(seed)]:
        ours.set_many(dict.fromkeys(LONG_KEYS, 1))
        ours.delete_pattern(pattern)
        deleted = set(LONG_KEYS) - set(ours.get_many(LONG_KEYS))
        assert deleted >= set(theirs.keys(pattern)), pattern


@pytest.mark.parametrize("shift", range(4))
def test_a_long_key_matches_by_its_beginning_wherever_it_is_cut(make_cache, shift):
    cache = make_cache()
    cache.set(f"user:{'x' * shift}{'🍐' * 300}:en", 1)
    for pattern in ("*", "user:**", "*:*🍐*", "[tu]ser?*"):
        assert len(cache.keys(pattern)) == 1, pattern
    for pattern in ("*sha256*", "*[0-9]*[0-9]*", "*🍐", "*[^n]"):
        assert cache.keys(pattern) == [], pattern


@pytest.mark.parametrize(
    "pattern", ["token:*:en", "t?ken:*en*", f"token:{'x' * 980}*"], ids=["end", "middle", "prefix"]
)
def test_a_long_key_that_may_match_is_deleted_or_refused(make_cache, pattern):
    cache, durable = make_cache(), make_cache(OPTIONS={"evictable": False})
    matching, other = (f"{start}:{'x' * 1500}:en" for start in ("token", "report"))
    cache.set_many({matching: 1, other: 1})
    with pytest.raises(KeyTooLong, match="may match the long key"):
        durable.delete_pattern(pattern)
    assert cache.delete_pattern(pattern) == 1
    assert cache.get_many([matching, other]) == {other: 1}


@pytest.fixture
def no_compiling(monkeypatch):
    """Fails a test that compiles a pattern, which is the part that takes long."""
    monkeypatch.delattr(Pattern, "__init__")
    monkeypatch.delattr(fnmatch, "translate")


@pytest.mark.parametrize(("backend", "limit"), [(KeyspaceCache, "65,536"), (DjangoRedisCache, "1,024")])
@pytest.mark.parametrize("method", ["keys", "iter_keys", "delete_pattern"])
def test_a_huge_pattern_is_refused_before_it_is_compiled(make_cache, no_compiling, backend, limit, method):
    cache = make_cache(backend)
    with pytest.raises(KeyTooLong, match=f"{limit}.*Use a shorter pattern"):
        list(getattr(cache, method)("é*" * 22_000))


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
def test_a_huge_pattern_for_members_is_refused(make_cache, no_compiling, backend):
    with pytest.raises(InvalidArgument, match="65,537 bytes and the limit is 65,536"):
        make_cache(backend).sscan("fans", match="?" * 65_537)


def test_a_whole_key_of_any_length_is_a_pattern(make_cache, no_compiling):
    cache = make_cache()
    key = "a?[\\" * 30_000 + "\\"
    pattern = "a\\?\\[\\\\" * 30_000 + "\\"
    cache.set_many({key: 1, key + "b": 2})
    assert cache.keys(pattern) == [key]
    assert (cache.delete_pattern(pattern), cache.get(key), cache.get(key + "b")) == (1, None, 2)


def test_a_pattern_can_be_much_longer_than_a_key(make_cache):
    class Tenant(KeyspaceCache):
        def make_key(self, key, version=None):
            return super().make_key(f"acme|{key}", version)

    cache = make_cache(Tenant)
    cache.set("f" * 200, 1)
    assert cache.keys("[0123456789abcdef]" * 200) == cache.keys("*" * 65_536) == ["f" * 200]


def test_unclosed_brackets_are_literal():
    texts = ["".join(letters) for length in range(5) for letters in product("[]!a*", repeat=length)]
    for pattern in texts:
        _, matches = parse_glob(pattern)
        assert list(filter(matches, texts[:156])) == [key for key in texts[:156] if fnmatch.fnmatchcase(key, pattern)]
