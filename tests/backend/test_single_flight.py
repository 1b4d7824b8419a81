"""Single flight, stale values and memoize across threads, tasks and processes, and during outages."""

import asyncio
import datetime
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from time import sleep
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from django.utils.asyncio import async_unsafe

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.arguments.key_parts import legible_key
from django_keyspace.backend.memoize import argument_text
from django_keyspace.exceptions import InvalidArgument, NoConnection, NoSpace, UnknownOutcome
from tests.multiprocess.fleet import Fleet
from tests.support.aliases import alias_params
from tests.support.waiting import await_condition


@pytest.fixture
def local(store_folder: Path) -> KeyspaceCache:
    """A cache on a folder, for tests that do not depend on the engine."""
    return KeyspaceCache(str(store_folder), {})


# ------------------------------------------------------------------------------------------------- single flight


@pytest.mark.stress
@pytest.mark.parametrize("options", [{"lock": True}, {"stale_timeout": 60}], ids=str)
@pytest.mark.exhaustive
def test_8_processes_compute_a_slow_value_once(fleet: Fleet, location: str, options: dict[str, Any]) -> None:
    actors = [
        fleet.start("locking.get_or_set", location=location, name=f"p{n}", options=options, slow_s=0.5)
        for n in range(8)
    ]
    for actor in actors:
        assert actor.hear() == "ready"
    for actor in actors:
        actor.tell("go")
    told = [actor.result() for actor in actors]
    made = [name for each in told for name in each["made"]]
    assert len(made) == 1
    assert {each["value"] for each in told} == {f"made by {made[0]}"}


@pytest.mark.stress
@pytest.mark.skipif(sys.platform == "win32", reason="kills a process")
def test_killed_computation_is_taken_over(fleet: Fleet, location: str, cache: KeyspaceCache) -> None:
    actor = fleet.start("locking.die", location=location, how="value")
    assert actor.hear() == "holding"
    actor.kill()
    assert cache.get_or_set("value", "made by us", lock=60) == "made by us" == cache.get("value")


def test_threads_and_tasks_compute_a_value_once(cache: KeyspaceCache) -> None:
    made: list[str] = []

    def slow() -> str:
        sleep(0.2)
        made.append("thread")
        return "value"

    async def aslow() -> str:
        await asyncio.sleep(0.2)
        made.append("task")
        return "value"

    async def tasks() -> list[str]:
        return await asyncio.gather(*(cache.aget_or_set("k", aslow, lock=30) for _ in range(30)))

    with ThreadPoolExecutor(9) as pool:
        loops = [pool.submit(asyncio.run, tasks())]
        threads = [pool.submit(cache.get_or_set, "k", slow, lock=30) for _ in range(8)]
        assert [future.result(60) for future in threads] == ["value"] * 8
        assert loops[0].result(60) == ["value"] * 30
    assert len(made) == 1


def test_stale_value_is_served_while_one_caller_refreshes(cache: KeyspaceCache) -> None:
    started, finish, made = threading.Event(), threading.Event(), []

    def slow() -> str:
        started.set()
        assert finish.wait(30)
        made.append(1)
        return "new"

    cache.get_or_set("k", "old", 0.001, stale_timeout=60)
    while cache.pttl("k") > 60_000:
        sleep(0.001)
    with ThreadPoolExecutor(1) as pool:
        maker = pool.submit(cache.get_or_set, "k", slow, 30, stale_timeout=60)
        assert started.wait(30)
        # A caller that waited for the new value would hang.
        assert [cache.get_or_set("k", slow, 30, stale_timeout=60) for _ in range(20)] == ["old"] * 20
        assert asyncio.run(cache.aget_or_set("k", slow, 30, stale_timeout=60)) == "old"
        finish.set()
        assert maker.result(30) == "new"
    assert cache.get_or_set("k", slow, 30, stale_timeout=60) == "new" and made == [1]


def test_next_waiter_computes_after_a_failure(cache: KeyspaceCache) -> None:
    turns = iter(range(100))

    def fail_once() -> str:
        sleep(0.05)
        turn = next(turns)
        if turn < 1:
            raise ZeroDivisionError
        return f"turn {turn}"

    with ThreadPoolExecutor(6) as pool:
        futures = [pool.submit(cache.get_or_set, "k", fail_once, lock=30) for _ in range(6)]
        failed = [future for future in futures if future.exception(60)]
        values = {future.result() for future in futures if future not in failed}
    assert len(failed) == 1 and values == {"turn 1"} and next(turns) == 2


def test_cancelled_waiter_leaves_and_cancelled_computation_is_taken_over(cache: KeyspaceCache) -> None:
    async def main() -> None:
        making = asyncio.Event()

        async def never() -> None:
            making.set()
            await asyncio.sleep(600)

        maker = asyncio.create_task(cache.aget_or_set("k", never, lock=600))
        await making.wait()
        waiter = asyncio.create_task(cache.aget_or_set("k", "waiter", lock=600))
        await asyncio.sleep(0.02)
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter
        assert await cache.ahas_key("flight:k"), "the maker is still at it"
        next_one = asyncio.create_task(cache.aget_or_set("k", "next", lock=600))
        await asyncio.sleep(0.02)
        maker.cancel()
        with pytest.raises(asyncio.CancelledError):
            await maker
        assert await next_one == "next" == await cache.aget("k")
        assert await cache.akeys() == ["k"]

    asyncio.run(main())


class Lazy:
    """Asks the database while it is pickled, as an unevaluated queryset does."""

    @async_unsafe
    def __reduce__(self) -> Any:
        return (dict, ())


def test_values_that_query_the_database_can_be_stored_from_async_code(local: KeyspaceCache) -> None:
    asyncio.run(local.aget_or_set("k", Lazy, lock=True))
    assert local.get("k") == {} and local.keys() == ["k"]


def break_engine(cache: KeyspaceCache, error: Exception, operations: tuple[str, ...]) -> None:
    """Let some operations of a cache fail."""
    do, ado, read = cache._send_operation, cache._asend_operation, cache._read

    def fail(name: str, *arguments: Any) -> Any:
        if name in operations:
            raise error
        return do(name, *arguments)

    async def afail(name: str, *arguments: Any) -> Any:
        if name in operations:
            raise error
        return await ado(name, *arguments)

    cache._send_operation, cache._asend_operation = fail, afail
    cache._read = lambda name, *arguments: fail(name, *arguments) if name in operations else read(name, *arguments)


@pytest.mark.parametrize("options", [{"lock": True}, {"stale_timeout": 60}], ids=str)
@pytest.mark.parametrize("operations", [("get", "ttl", "exists", "atomic", "cas", "set"), ("atomic",)], ids=len)
@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_outages(store_folder: Path, options: dict[str, Any], operations: tuple[str, ...], on_error: str) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"on_error": on_error}})
    break_engine(cache, NoConnection("gone"), operations)
    calls: list[Callable[[], Any]] = [
        lambda: cache.get_or_set("k", lambda: "made", 30, **options),
        lambda: asyncio.run(cache.aget_or_set("k", lambda: "made", 30, **options)),
    ]
    for call in calls:
        if on_error == "miss":
            assert call() == "made"
        else:
            with pytest.raises(NoConnection):
                call()
    assert bool(cache._alias_state.outages.counts) is (on_error == "miss")


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_lease_is_released_when_storing_the_value_fails(store_folder: Path, on_error: str) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"on_error": on_error}})

    def make() -> str:
        break_engine(cache, NoSpace("full"), ("atomic",))
        return "made"

    if on_error == "miss":
        assert cache.get_or_set("k", make, lock=True) == "made"
    else:
        with pytest.raises(NoSpace):
            cache.get_or_set("k", make, lock=True)
    assert cache.keys() == []


def test_a_refresh_that_is_not_stored_invalidates_the_stale_value_and_its_lease(store_folder: Path) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"on_error": "miss"}})

    def make() -> str:
        break_engine(cache, NoConnection("gone"), ("atomic", "cas"))
        return "new"

    cache.set("k", "stale", 300)
    assert cache.get_or_set("k", make, stale_timeout=600) == "new"
    await_condition(lambda: cache.status() and cache.keys() == [])


def test_a_waiter_computes_after_two_computations_that_stored_nothing(
    local: KeyspaceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    holders = iter(range(100))
    local.set("flight:k", "first")
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda pause_s: local.set("flight:k", next(holders)))
    monkeypatch.setattr("django_keyspace.backend.sync_async.effects.time", clock)
    assert local.get_or_set("k", "made", lock=600) == "made"
    assert next(holders) == 3 and not local.has_key("k")


@pytest.mark.parametrize("is_late", [False, True], ids=["applied", "applied after the first release"])
def test_a_claim_with_an_unknown_outcome_leaves_no_lease(store_folder: Path, is_late: bool) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"on_error": "miss"}})
    do, lost, releases = cache._send_operation, [], cache._alias_state.pending._releases

    def lose_the_answer(name: str, *arguments: Any) -> Any:
        if name != "atomic":
            return do(name, *arguments)
        lost.append(arguments) if is_late else do(name, *arguments)
        raise UnknownOutcome("The connection broke.")

    cache._send_operation = lose_the_answer
    assert cache.get_or_set("k", "made", lock=600) == "made"
    with pytest.raises(UnknownOutcome):
        cache.lock("job", timeout=600).acquire()
    attempts = max(releases.values(), default=0)
    await_condition(lambda: all(left < attempts for left in list(releases.values())))
    for arguments in lost:
        do("atomic", *arguments)
    await_condition(lambda: cache.keys() == [])


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_value_that_arrives_before_the_claim_is_not_computed_again(
    cache: KeyspaceCache, location: str, is_stale: bool
) -> None:
    rival, send = KeyspaceCache(location, alias_params()), cache._send_operation

    def let_the_rival_finish(name: str, *arguments: Any) -> Any:
        if name == "atomic":
            rival.set("k", "theirs", None)
        return send(name, *arguments)

    if is_stale:
        cache.set("k", "stale", 300)
    cache._send_operation = let_the_rival_finish
    assert cache.get_or_set("k", pytest.fail, stale_timeout=600) == "theirs"
    assert rival.keys() == ["k"]


def test_a_cancelled_clean_up_leaves_no_lease_and_no_placeholder(cache: KeyspaceCache) -> None:
    async def cancel(*call: Any) -> None:
        raise asyncio.CancelledError

    def fail() -> None:
        cache._asend_operation = cancel
        raise ZeroDivisionError

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cache.aget_or_set("k", fail, lock=600))
    await_condition(lambda: cache.count() == 0)


@pytest.mark.parametrize("error", [asyncio.CancelledError, UnknownOutcome])
def test_a_waiter_whose_claim_is_cut_short_leaves_the_holders_result_alone(
    cache: KeyspaceCache, location: str, error: type[BaseException]
) -> None:
    waiter = KeyspaceCache(location, alias_params())
    send, releases = waiter._send_operation, waiter._alias_state.pending._releases

    def lose_the_answer(name: str, *arguments: Any) -> Any:
        answer = send(name, *arguments)
        if name == "atomic":
            raise error("No answer.")
        return answer

    def compute() -> str:
        with pytest.raises(error):
            waiter.get_or_set("k", pytest.fail, lock=600)
        while releases:  # what the thread would send later
            send(*releases.popitem()[0])
        return "made"

    waiter._send_operation = lose_the_answer
    assert cache.get_or_set("k", compute, lock=600) == "made" == cache.get("k")


@pytest.mark.parametrize("options", [{}, {"lock": True}, {"stale_timeout": 60}], ids=str)
def test_a_call_counts_once_in_the_stores_hit_ratio(cache: KeyspaceCache, options: dict[str, Any]) -> None:
    def slow() -> str:
        sleep(0.1)
        return "value"

    def counts() -> tuple[int, int]:
        status = cache.status()
        return status["hits"], status["misses"]

    hits, misses = counts()
    with ThreadPoolExecutor(5) as pool:
        assert set(pool.map(lambda _: cache.get_or_set("k", slow, **options), range(5))) == {"value"}
    cache.get_or_set("k", slow, **options)
    after = counts()
    assert after[0] > hits and after[1] > misses and sum(after) == hits + misses + 6


def test_hits_and_misses_are_counted_once_per_call(local: KeyspaceCache) -> None:
    counters = local._alias_state.counters
    for options in ({"lock": True}, {"stale_timeout": 60}):
        before = (counters.hits, counters.misses)
        for _ in range(3):
            local.get_or_set("-".join(options), "v", 30, **options)
        assert (counters.hits - before[0], counters.misses - before[1]) == (2, 1)


@pytest.mark.parametrize("is_stale", [False, True])
@pytest.mark.parametrize(
    ("write", "left"),
    [
        (("set", "k", "newer"), "newer"),
        (("delete", "k"), None),
        (("prune", "k"), None),
        (("clear",), None),
        (("touch", "k", 0), None),
        (("has_key", "k"), "computed"),
    ],
    ids=str,
)
def test_a_write_during_the_computation_wins(
    cache: KeyspaceCache, is_stale: bool, write: Any, left: str | None
) -> None:
    def compute() -> str:
        assert cache.has_key("k") is is_stale
        getattr(cache, write[0])(*write[1:])
        return "computed"

    if is_stale:
        cache.set("k", "stale", 300)
    assert cache.get_or_set("k", compute, stale_timeout=600) == "computed"
    assert (cache.get("k"), cache.keys()) == (left, ["k"] if left else [])


def test_waiting_ends_under_frozen_time(local: KeyspaceCache, monkeypatch: pytest.MonkeyPatch) -> None:
    local.set("flight:k", "another caller", None)
    now_s = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    assert local.get_or_set("k", "made", lock=0.01) == asyncio.run(local.aget_or_set("k", "made", lock=0.01)) == "made"
    monkeypatch.setattr("django_keyspace.backend.locks.monotonic", lambda: now_s)
    with local.lock("job"):
        assert not local.lock("job", wait=0.01).acquire() and not local.lock("job", wait=0.01, sleep=0).acquire()


def test_async_retries_end_under_frozen_time(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        down = KeyspaceCache(f"keyspace://127.0.0.1:{refusing.getsockname()[1]}", {"OPTIONS": {"timeout_ms": 20_000}})
        now_s = time.monotonic()
        monkeypatch.setattr(time, "monotonic", lambda: now_s)
        with pytest.raises(NoConnection):
            asyncio.run(down.aget("k"))


def test_a_record_that_cannot_be_read_is_replaced(store_folder: Path, local: KeyspaceCache) -> None:
    KeyspaceCache(str(store_folder), {"OPTIONS": {"serializer": "json"}}).set("k", [1])
    assert local.get_or_set("k", [2], lock=True) == [2] == local.get("k")


# ------------------------------------------------------------------------------------------------- memoize


def test_argument_keys_are_stable() -> None:
    aware = datetime.datetime(2024, 5, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    for value, text in [
        (None, "None"),
        (True, "True"),
        (1, "1"),
        (1.0, "1.0"),
        ("a'b", '"a\'b"'),
        (b"x", "b'x'"),
        ((), "()"),
        ((1,), "(1,)"),
        ((1, "a"), "(1,'a',)"),
        ([1, (2,)], "[1,(2,)]"),
        ({"b": 1, "a": [2]}, "{'a':[2],'b':1}"),
        ({3, 1, 2}, "set(1,2,3)"),
        (frozenset("a"), "set('a')"),
        (Decimal("1.50"), "Decimal('1.50')"),
        (uuid.UUID(int=1), "UUID('00000000-0000-0000-0000-000000000001')"),
        (datetime.date(2024, 5, 1), "datetime.date(2024, 5, 1)"),
        (aware, "datetime.datetime(2024, 5, 1, 0, 0, tzinfo=zoneinfo.ZoneInfo(key='Europe/Berlin'))"),
    ]:
        assert argument_text(value, "f") == text


class Text(str):
    """A subclass may say anything in its repr."""


class Zone(datetime.tzinfo):
    """A time zone of the site's own."""


@pytest.mark.parametrize("value", [object(), Text("x"), print, bytearray(b"x"), [object()], {"a": Text("x")}])
def test_other_arguments_need_a_key(local: KeyspaceCache, value: Any) -> None:
    function = local.memoize(prefix="f")(lambda argument: 1)
    with pytest.raises(InvalidArgument, match="key="):
        function(value)
    with pytest.raises(InvalidArgument, match="key="):
        function(datetime.datetime(2024, 5, 1, tzinfo=Zone()))
    assert local.keys() == []


def test_keys_are_legible_or_digests() -> None:
    assert legible_key("f", "(a=1)") == "f(a=1)"
    digests = {
        legible_key("f", text) for text in ("(a='x y')", "(a='x\ty')", "(a='" + "x" * 150 + "')", "(a='\ud800')")
    }
    assert len(digests) == 4 and all(key.startswith("f#") and len(key) == 34 for key in digests)
    assert legible_key("f", "(a='x y')") == "f#81546d0ea85d9412cbb4f1a5c12f5f16", (
        "the same in every process and release"
    )


def work(number: int, factor: int = 2) -> int:
    """A function of a module."""
    return number * factor


def test_the_name_of_a_function_is_in_its_keys(local: KeyspaceCache) -> None:
    function = local.memoize()(work)
    assert (function(3), function(3, factor=2)) == (6, 6)
    assert local.keys() == [f"{__name__}.work(number=3,factor=2)"] == [function.cache_key(3)]
    assert (function.__name__, function.__doc__, function.uncached) == ("work", "A function of a module.", work)
    with pytest.raises(TypeError):
        function()


class Report:
    """Has memoized methods."""

    cache: KeyspaceCache
    calls = 0

    def __init__(self, pk: int) -> None:
        self.pk = pk

    @classmethod
    def remember(cls, cache: KeyspaceCache) -> None:
        """Decorate the method as ``@cache.memoize(...)`` would."""
        cls.total = cache.memoize(prefix="total", key=lambda self, year: (self.pk, year))(cls.plain_total)  # type: ignore[attr-defined]

    def plain_total(self, year: int) -> int:
        type(self).calls += 1
        return self.pk * year


def test_methods(local: KeyspaceCache) -> None:
    Report.remember(local)
    one, same, other = Report(1), Report(1), Report(2)
    assert [one.total(5), same.total(year=5), other.total(5)] == [5, 5, 10]  # type: ignore[attr-defined]
    assert Report.calls == 2 and local.keys() == ["total((1,5,))", "total((2,5,))"]
    assert Report.total.invalidate(one, 5) is True  # type: ignore[attr-defined]
    assert local.keys() == ["total((2,5,))"]


def generate() -> Iterator[int]:
    """A generator."""
    yield 1


def test_unsupported_functions_are_refused_at_decoration(local: KeyspaceCache) -> None:
    for function in (lambda: 1, generate, classmethod(work), 5, Report):
        with pytest.raises(InvalidArgument):
            local.memoize()(function)  # type: ignore[arg-type,type-var]
    with pytest.raises(InvalidArgument, match="parentheses"):
        local.memoize(work)
    for options in ({"timeout": "x"}, {"lock": "x"}, {"stale_timeout": -1}, {"lock": False, "stale_timeout": 1}):
        with pytest.raises(InvalidArgument):
            local.memoize(**options)


def test_memoize_with_a_lock_is_single_flight(local: KeyspaceCache) -> None:
    calls: list[int] = []

    @local.memoize(30, prefix="slow", lock=30)
    def slow(number: int) -> None:
        sleep(0.1)
        calls.append(number)

    @local.memoize(30, prefix="aslow", lock=30)
    async def aslow(number: int) -> None:
        await asyncio.sleep(0.05)
        calls.append(number)

    async def tasks() -> None:
        await asyncio.gather(*(aslow(2) for _ in range(10)))

    with ThreadPoolExecutor(5) as pool:
        assert [future.result(30) for future in [pool.submit(slow, 1) for _ in range(5)]] == [None] * 5
    asyncio.run(tasks())
    assert calls == [1, 2]
    assert asyncio.run(aslow.ainvalidate(2)) is True and aslow.invalidate(2) is False


def test_a_stale_hit_during_the_computation_only_reads(cache: KeyspaceCache, location: str) -> None:
    visitor, calls = KeyspaceCache(location, alias_params()), []
    send = visitor._send_operation
    visitor._send_operation = lambda *call: calls.append(call[0]) or send(*call)
    cache.set("report", "old", 300)
    found = cache.get_or_set(
        "report", lambda: visitor.get_or_set("report", "own", stale_timeout=600) + "er", stale_timeout=600
    )
    assert (found, calls) == ("older", ["at"])


def test_a_stale_value_is_recomputed_while_another_version_is(local: KeyspaceCache) -> None:
    def other_version() -> str:
        return local.get_or_set("report", "new", version=2, stale_timeout=600)

    local.set("report", "old", 300, version=2)
    assert local.get_or_set("report", other_version, stale_timeout=600) == "new"
