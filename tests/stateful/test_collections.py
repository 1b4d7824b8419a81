"""Draws calls on collections, mixed with plain calls on the same keys, and compares them with Python's own containers."""

import contextlib
import copy
import inspect
from random import Random
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import WrongType
from tests.contract.conftest import long_lived, place, runner  # noqa: F401
from tests.support.aliases import DATABASE

KEYS = ["a", "b", "c", "d", "e", "f"]
MAX_BYTES = 2**21


class Scores(dict): ...


class Model:
    """Has the cache's methods under the same names. A plain value is text."""

    def __init__(self) -> None:
        self.data: dict[str, Any] = {}

    @contextlib.contextmanager
    def _open(self, key: str, kind: type) -> Any:
        found = self.data.get(key, kind())
        if type(found) is not kind:
            raise WrongType
        yield found
        self.data[key] = found
        if not found:
            del self.data[key]

    def _growth(self, key: str, kind: type, change: Any) -> int:
        with self._open(key, kind) as found:
            before = len(found)
            change(found)
            return len(found) - before

    def hset(self, key, field, value):
        return self._growth(key, dict, lambda found: found.update({field: value}))

    def hdel(self, key, field):
        return -self._growth(key, dict, lambda found: found.pop(field, None))

    def hgetall(self, key):
        with self._open(key, dict) as found:
            return dict(found)

    def sadd(self, key, *members):
        return self._growth(key, set, lambda found: found.update(members))

    def srem(self, key, *members):
        return -self._growth(key, set, lambda found: found.difference_update(members))

    def smembers(self, key):
        with self._open(key, set) as found:
            return set(found)

    def sunionstore(self, key, other):
        members = self.smembers(other)
        self.delete(key)
        return self.sadd(key, *members)

    def zadd(self, key, scores):
        return self._growth(key, Scores, lambda found: found.update(scores))

    def zrange(self, key, start, end):
        with self._open(key, Scores) as found:
            return sorted(found, key=found.get)[start : end + 1 or None]

    def rpush(self, key, *values):
        with self._open(key, list) as found:
            found += values
            return len(found)

    def lpop(self, key):
        with self._open(key, list) as found:
            return found.pop(0) if found else None

    def lrange(self, key, start, end):
        with self._open(key, list) as found:
            return found[start : end + 1 or None]

    def get(self, key):
        return self.data[key] if type(self.data.get(key)) is str else None

    def has_key(self, key):
        return key in self.data

    def add(self, key, text):
        return key not in self.data and self.set(key, text)

    def set(self, key, text):
        self.data[key] = text
        return True

    def delete(self, key):
        return self.data.pop(key, None) is not None

    def rename(self, key, other):
        return key in self.data and self.set(other, self.data.pop(key))

    def touch(self, key, timeout):
        return self.delete(key) if timeout == 0 else key in self.data


NAMES = [name for name in vars(Model) if name[0] != "_"] + ["hset", "sadd", "zadd", "rpush", "delete"] * 2
READS = {dict: ("hgetall",), set: ("smembers",), Scores: ("zrange", 0, -1), list: ("lrange", 0, -1), str: ("get",)}


def draw(random: Random) -> tuple[Any, ...]:
    name, number = random.choice(NAMES), random.randrange(300)
    members = [random.choice([one, str(one), (one, "x")]) for one in range(number + random.choice([1, 200]))[number:]]
    arguments = {
        "key": [random.choice(KEYS)],
        "other": [random.choice(KEYS)],
        "field": [str(number % 5)],
        "value": [random.choice([number, [number], {"page": "<li>" * 2000}])],
        "values": [list(one) if type(one) is tuple else one for one in members],
        "members": members,
        "scores": [{member: random.random() for member in members}],
        "start": [random.choice([0, 2])],
        "end": [random.choice([-1, 5])],
        "text": ["text"],
        "timeout": [random.choice([0, 3600])],
    }
    return name, *(one for word in inspect.signature(getattr(Model(), name)).parameters for one in arguments[word])


def outcome(function: Any, *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except WrongType:
        return WrongType


def call_on(target: Any, call: tuple[Any, ...]) -> Any:
    return outcome(getattr(target, call[0]), *call[1:])


def send_block(cache: KeyspaceCache, kind: str, calls: list[tuple[Any, ...]]) -> list[Any]:
    with cache.batch(raise_on_error=False) if kind == "batch" else cache.atomic() as block:
        for call in calls:
            call_on(block, call)
    return [outcome(getattr, reply, "result") for reply in block.replies]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_collections_match_the_model(place: Any, runner: Any, tmp_path: Any, request: Any, seed: int) -> None:  # noqa: F811
    random, model = Random(seed), Model()
    options = {"serializer": ["pickle", "msgpack"][seed % 2], "compressor": random.choice(["zlib", "auto"])}
    if seed % 2 and ":" not in place.location():
        cache = KeyspaceCache(tmp_path / "small", {"OPTIONS": (options := options | {"max_bytes": MAX_BYTES})})
        request.addfinalizer(cache.shutdown)
    else:
        cache = DjangoRedisCache(place.location(), {"OPTIONS": options | place.options_of(DATABASE)})
    for step in range(150):
        form, calls = random.choice(["sync", "async", "batch", "atomic"]), [draw(random) for _ in range(3)]
        after = copy.deepcopy(model)
        expected = [call_on(after, call) for call in calls]
        if form == "sync":
            found = [call_on(cache, call) for call in calls]
        elif form == "async":
            found = [outcome(runner.run, getattr(cache, f"a{name}")(*rest)) for name, *rest in calls]
        else:
            found = outcome(send_block, cache, form, calls)
            if form == "atomic" and WrongType in expected:
                expected, after = WrongType, model
        assert found == expected, f"step {step}: {form} {calls!r:.500}"
        model = after
        if "max_bytes" in options and step % 50 == 49:  # a collection is evicted whole, or not at all
            for number in range(40):
                cache.rpush(f"fill-{number}", *(random.randbytes(1000) for _ in range(100)))
            cache.prune("fill-")
            model.data = {key: value for key, value in model.data.items() if cache.has_key(key)}
        assert sorted(cache.keys("*")) == sorted(model.data)
        for key, value in list(model.data.items()):
            name, *rest = READS[type(value)]
            assert call_on(cache, (name, key, *rest)) == call_on(model, (name, key, *rest)), f"step {step}: {key}"
