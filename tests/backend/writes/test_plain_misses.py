"""The fast path for a plain miss of ``get_or_set`` answers, stores and sends what the general path does."""

from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from django.utils.safestring import mark_safe

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.methods.tagger import depends_on
from django_keyspace.backend.tagging import computations
from django_keyspace.exceptions import KeyspaceError, NoConnection
from tests.support.aliases import alias_params

LARGE = [{"id": number, "name": f"dish {number}"} for number in range(2000)]
VERSION_OF_CALL = 3


class General(KeyspaceCache):
    """An override of ``add`` rules the fast path out."""

    def add(self, *args: Any, **kwargs: Any) -> bool:
        return super().add(*args, **kwargs)


class Unloadable:
    def __reduce__(self) -> Any:
        return int, ("not a number",)

    def __repr__(self) -> str:
        return "Unloadable()"


class Lazy:
    """Like a queryset, it reads its data when it is pickled."""

    def __reduce__(self) -> Any:
        depends_on("prices")
        return list, ([3],)


class Outcome(NamedTuple):
    result: str
    is_the_default: bool
    status: object
    operations: list[str]
    stored: str
    has_expiry: bool
    hits_and_misses: tuple[int, int]


Compute = Callable[[KeyspaceCache], Any]


def outcome(cache: KeyspaceCache, compute: Compute, timeout: object, failing: str, version: int | None) -> Outcome:
    """Miss a key, and return all that can be seen of it. The operation ``failing`` meets an outage."""
    computations._is_in_use = False
    operations = []
    defaults = []
    send = cache._send_operation

    def noting_send(name: str, *arguments: Any) -> Any:
        operations.append(name)
        if name == failing:
            raise NoConnection("The node is down.")
        return send(name, *arguments)

    def default() -> Any:
        defaults.append(compute(cache))
        return defaults[0]

    counters = cache._counters
    hits, misses = counters.hits, counters.misses
    cache._send_operation = noting_send
    try:
        result = cache.get_or_set("menu", default, timeout, version)
    except KeyspaceError as error:
        result = error
    cache._send_operation = send
    seen = Outcome(
        result=repr((type(result), result)),
        is_the_default=result is defaults[0] and not isinstance(result, str | bytes | int | float),
        status=cache.last_status,
        operations=operations,
        hits_and_misses=(counters.hits - hits, counters.misses - misses),
        stored=repr(cache.get("menu", "nothing", version)),
        has_expiry=bool(cache.ttl("menu", version)),
    )
    cache.clear(everything=True)
    return seen


def compare(location: str, compute: Compute, timeout: object = 60, failing: str = "", **options: Any) -> Outcome:
    """Compare the paths with the default settings, and then with others and an explicit version."""
    for params, version in (({"OPTIONS": options}, None), (alias_params(**options), VERSION_OF_CALL)):
        fast = KeyspaceCache(location, params)
        general = General(location, params)
        try:
            seen = outcome(fast, compute, timeout, failing, version)
            assert seen == outcome(general, compute, timeout, failing, version)
        finally:
            fast.shutdown()
    return seen


@pytest.mark.parametrize(
    "options",
    [{}, {"signed": False}, {"compressor": "zlib"}, {"serializer": "json"}, {"evictable": False}],
    ids=lambda options: "-".join(map(str, options.values())) or "default",
)
def test_values(store_folder: Path, options: dict[str, Any]) -> None:
    values = ["tea", "tea " * 1000, "\ud800", b"tea", 7, 2**70, 0.5, True, None, ("tea", "jam"), {1: Decimal(2)}]
    if options.get("evictable", True):  # otherwise reading it raises
        values.append(Unloadable())
    for value in [*values, mark_safe("<b>"), LARGE, len.__call__]:
        compare(str(store_folder), lambda cache, value=value: value, **options)


@pytest.mark.parametrize("timeout", [60, None, 0, -1, "soon"])
def test_timeouts(location: str, timeout: object) -> None:
    compare(location, lambda cache: ["tea"], timeout)


@pytest.mark.parametrize(
    ("rival", "result"),
    [
        (lambda cache, version: cache.set("menu", "theirs", version=version), "theirs"),
        (lambda cache, version: cache.set("menu", Unloadable(), version=version), "ours"),
        (lambda cache, version: cache.sadd("menu", "theirs", version=version), "ours"),
    ],
    ids=["readable", "unreadable", "collection"],
)
def test_a_rival_that_was_first(location: str, rival: Callable[..., object], result: str) -> None:
    def compute(cache: KeyspaceCache) -> str:
        rival(cache, None)
        rival(cache, VERSION_OF_CALL)
        return "ours"

    assert compare(location, compute).result == repr((str, result))


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_an_outage(location: str, on_error: str) -> None:
    seen = compare(location, lambda cache: ["tea"], failing="set", on_error=on_error)
    assert seen.is_the_default is (on_error == "miss")


@pytest.mark.parametrize("compute", [lambda cache: depends_on("prices"), lambda cache: Lazy()])
def test_the_first_tag_of_a_process_keeps_the_value_out(location: str, compute: Compute) -> None:
    """Nobody has read the invalidation log, so the value may be outdated already."""
    fast = KeyspaceCache(location, {})
    fast.get_or_set("menu", lambda: compute(fast))
    assert fast.get("menu", "nothing") == "nothing"
    fast.get_or_set("menu", lambda: compute(fast))
    assert fast.tags_of("menu") == ["prices"]
    fast.shutdown()


def test_a_first_tag_that_the_value_does_not_depend_on(location: str) -> None:
    def compute() -> str:
        KeyspaceCache(location, {}).memoize(tags="prices")
        return "tea"

    cache = KeyspaceCache(location, alias_params())
    assert cache.get_or_set("menu", compute, 5000, VERSION_OF_CALL) == "tea"
    assert (cache.get("menu"), cache.get("menu", version=VERSION_OF_CALL)) == (None, "tea")
    assert 4000 < cache.ttl("menu", VERSION_OF_CALL) <= 5000
    cache.shutdown()


def test_a_limit_of_entries_still_applies(store_folder: Path) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"MAX_ENTRIES": 5}})
    for number in range(20):
        cache.get_or_set(f"dish:{number}", number)
    assert cache.count() <= 5


@pytest.mark.parametrize("wrapped", ["object", "class"])
def test_a_tool_that_wraps_add_sees_the_call(store_folder: Path, wrapped: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    owner = cache if wrapped == "object" else KeyspaceCache
    add = owner.add
    calls = []
    monkeypatch.setattr(owner, "add", lambda *args: calls.append(args) or add(*args))
    assert cache.get_or_set("menu", "tea") == "tea"
    assert len(calls) == 1


def test_a_plain_miss_is_not_planned(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(KeyspaceCache, "_planner")
    assert KeyspaceCache(str(store_folder), {}).get_or_set("menu", ["tea"]) == ["tea"]
