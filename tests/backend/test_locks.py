"""Locks across threads, tasks and processes: exclusion, fencing tokens, and cleanup after a holder dies."""

import asyncio
import contextlib
import math
import os
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.outages import pending_deletes
from django_keyspace.backend.sync_async import effects
from django_keyspace.backend.sync_async.effects import pauses_s
from django_keyspace.backend.writes import lock_renewal
from django_keyspace.exceptions import LockLost, LockNotAcquired, StorageError, UnknownOutcome
from tests.multiprocess.fleet import Fleet
from tests.support.waiting import await_condition

ROOT = Path(__file__).resolve().parents[2]


def test_backoff_grows_with_jitter_and_is_bounded() -> None:
    lengths_s = pauses_s()
    taken = [next(lengths_s) for _ in range(40)]
    assert 0 < taken[0] <= 0.001 and taken[0] < taken[5] < taken[10]
    assert all(0.05 <= length_s <= 0.1 for length_s in taken[20:]) and len(set(taken)) == 40


def test_threads_and_tasks_exclude_each_other_and_lose_no_count(cache: KeyspaceCache) -> None:
    inside, most, tokens = [0], [0], []

    def enter(token: int) -> None:
        inside[0] += 1
        most[0] = max(most[0], inside[0])
        tokens.append(token)

    def threads() -> None:
        for _ in range(15):
            with cache.lock("job", wait=60) as lease:
                enter(lease.token)
                number = cache.get("n", 0)
                cache.set("n", number + 1)
                inside[0] -= 1

    async def task() -> None:
        for _ in range(15):
            async with cache.lock("job", wait=60) as lease:
                enter(lease.token)
                number = await cache.aget("n", 0)
                await cache.aset("n", number + 1)
                inside[0] -= 1

    async def tasks() -> None:
        await asyncio.gather(task(), task())

    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(threads) for _ in range(3)] + [pool.submit(asyncio.run, tasks())]
        for future in futures:
            future.result(60)
    assert most == [1] and cache.get("n") == 75
    assert tokens == sorted(set(tokens)) and len(tokens) == 75


@pytest.mark.stress
def test_tokens_of_4_processes_are_unique_and_grow(fleet: Fleet, location: str) -> None:
    actors = [fleet.start("locking.acquire", location=location, times=50) for _ in range(4)]
    for actor in actors:
        assert actor.hear() == "ready"
    for actor in actors:
        actor.tell("go")
    told = [actor.result() for actor in actors]
    by_turn = sorted(
        (number, token) for each in told for number, token in zip(each["found"], each["tokens"], strict=True)
    )
    assert [number for number, _ in by_turn] == list(range(200)), "two were inside at once"
    tokens = [token for _, token in by_turn]
    assert tokens == sorted(set(tokens)), "a later acquisition has a greater token"


@pytest.mark.stress
@pytest.mark.skipif(sys.platform == "win32", reason="kills a process")
def test_lock_of_a_killed_process_is_free_when_its_lease_expires(
    fleet: Fleet, location: str, cache: KeyspaceCache
) -> None:
    actor = fleet.start("locking.die", location=location, how="lock")
    assert actor.hear() == "holding"
    actor.kill()
    lock = cache.lock("job", wait=60)
    assert lock.acquire(0) is False
    cache.pexpire("lock:job", 100)  # the lease was long so that it could not expire earlier
    assert lock.acquire() is True


def test_a_cancelled_waiter_leaves_the_lock_alone(cache: KeyspaceCache) -> None:
    async def main() -> None:
        holder, waiter = cache.lock("job"), cache.lock("job", wait=60)
        assert await holder.aacquire()
        task = asyncio.create_task(waiter.aacquire())
        await asyncio.sleep(0.02)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await holder.aowned()
        await holder.arelease()
        assert not await waiter.alocked()

    asyncio.run(main())


def test_cancelled_acquisition_leaves_no_lease(cache: KeyspaceCache) -> None:
    """The operation was sent but its outcome is unknown, so it is undone."""

    async def main() -> None:
        for turns in range(12):
            task = asyncio.create_task(cache.lock("job", timeout=600).aacquire())
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            try:
                assert await task is True
            except asyncio.CancelledError:
                assert await cache.lock("job").alocked() is False
            else:
                await cache.adelete("lock:job")

    asyncio.run(main())


def test_a_block_that_is_cancelled_releases_its_lock(cache: KeyspaceCache) -> None:
    async def main() -> None:
        entered = asyncio.Event()

        async def work() -> None:
            async with cache.lock("job", timeout=600):
                entered.set()
                await asyncio.sleep(600)

        task = asyncio.create_task(work())
        await entered.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not await cache.lock("job").alocked()

    asyncio.run(main())


def test_waiting_tasks_do_not_block_the_loop(cache: KeyspaceCache, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lock is released on the same loop, which would be impossible if a waiter blocked it."""
    monkeypatch.setattr(
        effects,
        "time",
        SimpleNamespace(monotonic=time.monotonic, sleep=lambda seconds: pytest.fail("the loop sleeps")),
    )

    async def main() -> None:
        holder = cache.lock("job")
        assert await holder.aacquire()
        waiters = [asyncio.create_task(cache.lock("job", wait=60).aacquire()) for _ in range(20)]
        done, _ = await asyncio.wait(waiters, timeout=0.05)
        assert not done
        await holder.arelease()
        done, others = await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        assert [task.result() for task in done] == [True]
        for task in others:
            task.cancel()
        await asyncio.wait(others)

    asyncio.run(main())


@pytest.mark.parametrize("on_error", ["raise", "miss"])
@pytest.mark.parametrize("error", [StorageError("disk"), UnknownOutcome("lost")], ids=["storage", "unknown"])
def test_lock_cannot_be_acquired_or_held_during_an_outage(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, on_error: str, error: Exception
) -> None:
    monkeypatch.setattr(pending_deletes.InvalidatingEngine, "_start_thread", lambda engine: None)
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"on_error": on_error}})
    held = cache.lock("held")
    assert held.acquire()

    def fail(name: str, *arguments: Any) -> Any:
        raise error

    async def afail(name: str, *arguments: Any) -> Any:
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(cache, "_send_operation", fail)
        patch.setattr(cache, "_asend_operation", afail)
        lock = cache.lock("job")
        for method in (lock.acquire, lock.locked, held.release, held.extend, held.owned):
            with pytest.raises(type(error)):
                method()
            with pytest.raises(type(error)):
                asyncio.run(getattr(held if method.__self__ is held else lock, f"a{method.__name__}")())
        with pytest.raises(type(error)), lock:
            pytest.fail("entered")
    assert held.owned(), "what failed can be tried again"
    held.release()


def test_error_in_the_block_is_not_masked_by_a_failed_release(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = KeyspaceCache(str(store_folder), {})

    def fail(name: str, *arguments: Any) -> Any:
        raise StorageError("disk")

    with pytest.raises(ZeroDivisionError), cache.lock("job"):
        monkeypatch.setattr(cache, "_send_operation", fail)
        raise ZeroDivisionError


@contextlib.contextmanager
def failing_calls(cache: KeyspaceCache, error: type[BaseException]) -> Iterator[None]:
    """Fail the calls of a cache's locks, but not those of the thread that frees them."""

    def fail(name: str, *arguments: Any) -> Any:
        raise error("The store is gone.")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cache, "_send_operation", fail)
        patch.setattr(cache, "_asend_operation", fail)
        yield


@pytest.fixture
def _quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_deletes, "RETRY_S", 0.01)


@pytest.mark.usefixtures("_quick_retries")
@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("block_fails", [False, True])
@pytest.mark.parametrize("error", [StorageError, UnknownOutcome, asyncio.CancelledError])
def test_a_thread_frees_the_lock_of_a_block_whose_release_failed(
    store_folder: Path, backend: type[KeyspaceCache], is_async: bool, block_fails: bool, error: type[BaseException]
) -> None:
    cache = backend(str(store_folder), {})
    lock = cache.lock("job", timeout=3600)

    def work() -> None:
        outage.enter_context(failing_calls(cache, error))
        if block_fails:
            raise ZeroDivisionError

    async def work_in_a_task() -> None:
        async with lock:
            work()

    # As in redis-py, the error of a DjangoRedisCache's release replaces that of the block.
    keeps_own_error = block_fails and backend is KeyspaceCache and error is not asyncio.CancelledError
    with contextlib.ExitStack() as outage, pytest.raises(ZeroDivisionError if keeps_own_error else error):
        if is_async:
            asyncio.run(work_in_a_task())
        else:
            with lock:
                work()
    await_condition(lambda: not lock.locked(), what="the lock stays taken")

    with cache.lock("job", timeout=3600) as next_holder:
        lock.release()
        assert next_holder.owned()
    with pytest.raises(LockLost, match="already released"):
        lock.release()


@pytest.mark.usefixtures("_quick_retries")
@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
@pytest.mark.parametrize("error", [StorageError, asyncio.CancelledError])
def test_a_thread_finishes_a_failed_call_of_release(
    store_folder: Path, backend: type[KeyspaceCache], error: type[BaseException]
) -> None:
    cache = backend(str(store_folder), {})
    lock = cache.lock("job", timeout=3600)
    assert lock.acquire()
    with failing_calls(cache, error), pytest.raises(error):
        asyncio.run(lock.arelease())
    await_condition(lambda: not lock.locked(), what="the lock stays taken")
    lock.release()

    assert lock.acquire()
    cache.clear()
    with pytest.raises(LockLost, match="expired"):
        lock.release()


@pytest.mark.parametrize("failed_call", ["acquire", "release", "do_release"])
@pytest.mark.parametrize("error", [UnknownOutcome, asyncio.CancelledError])
def test_no_thread_frees_another_workers_lock_with_the_same_token(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, failed_call: str, error: type[BaseException]
) -> None:
    monkeypatch.setattr(pending_deletes.InvalidatingEngine, "_start_thread", lambda engine: None)
    cache = DjangoRedisCache(str(store_folder), {})
    lock = cache.lock("job")
    calls = {
        "acquire": lambda: lock.aacquire(token="job 17"),
        "release": lock.arelease,
        "do_release": lambda: lock.ado_release("job 17"),
    }
    if failed_call != "acquire":
        assert lock.acquire(token="job 17")
    with failing_calls(cache, error), pytest.raises(error):
        asyncio.run(calls[failed_call]())
    cache.delete("job")  # it expires

    # Other options give the second worker a state of its own, as in another process.
    successor = DjangoRedisCache(str(store_folder), {"OPTIONS": {"timeout_ms": 4_321}}).lock("job")
    assert successor.acquire(token="job 17")
    cache._alias_state.pending._send_everything()
    assert successor.owned()


def test_a_failed_release_with_a_chosen_token_can_be_repeated(store_folder: Path) -> None:
    cache = DjangoRedisCache(str(store_folder), {})
    lock = cache.lock("job")
    assert lock.acquire(token="job 17")
    with failing_calls(cache, StorageError), pytest.raises(StorageError):
        lock.release()
    lock.release()
    assert not lock.locked()

    assert lock.acquire(token="job 17")
    cache.clear()
    with pytest.raises(LockLost, match="expired"):
        lock.release()


def test_ctrl_c_while_waiting_and_while_holding_leaves_nothing(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = KeyspaceCache(str(store_folder), {})

    def interrupt(length_s: float) -> None:
        raise KeyboardInterrupt

    with cache.lock("job"):
        with monkeypatch.context() as patch:  # patch only this module: other code sleeps too
            patch.setattr(effects, "time", SimpleNamespace(**{**vars(time), "sleep": interrupt}))
            with pytest.raises(KeyboardInterrupt):
                cache.lock("job").acquire()
    with pytest.raises(KeyboardInterrupt), cache.lock("job"):
        raise KeyboardInterrupt
    # The operation was carried out, and its answer was never seen:
    do: Callable[..., Any] = cache._send_operation

    def interrupted(name: str, *arguments: Any) -> Any:
        answer = do(name, *arguments)
        if name == "atomic":
            raise KeyboardInterrupt
        return answer

    monkeypatch.setattr(cache, "_send_operation", interrupted)
    with pytest.raises(KeyboardInterrupt):
        cache.lock("job").acquire()
    assert cache.keys() == []


def test_clear_removes_the_lock_and_tokens_keep_growing(cache: KeyspaceCache) -> None:
    first, second = cache.lock("job"), cache.lock("job")
    assert first.acquire()
    cache.clear()
    assert second.acquire() and second.token > first.token
    with pytest.raises(LockLost):
        first.release()
    assert second.owned()
    with pytest.raises(LockNotAcquired), cache.lock("job", wait=0):
        pytest.fail("entered")


def test_locks_of_a_non_evictable_alias_survive_clear(store_folder: Path) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"evictable": False}})
    with cache.lock("job") as lease:
        KeyspaceCache(str(store_folder), {}).clear()
        assert lease.owned()


@pytest.fixture
def short_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let locks without a timeout be renewed at every tick, and make the ticks frequent."""
    monkeypatch.setattr(lock_renewal, "_RENEWALS_PER_LEASE", math.inf)
    monkeypatch.setattr(lock_renewal, "_TICK_S", 0.01)


@pytest.mark.usefixtures("short_leases")
def test_a_lock_without_a_timeout_is_renewed(cache: KeyspaceCache) -> None:
    with cache.lock("job") as lock, cache.lock("limited", timeout=20):
        token = lock.token
        for _ in range(2):
            cache.touch("lock:job", 20)
            await_condition(lambda: cache.ttl("lock:job") > 20)
        assert lock.token == token and cache.ttl("lock:limited") <= 20
        lock.extend(600)
        assert lock._acquisition.renewal._is_stopped and cache.ttl("lock:job") > 30
    assert not cache.has_key("lock:job")


@pytest.mark.usefixtures("short_leases")
def test_a_renewal_does_not_revive_a_lost_lock(cache: KeyspaceCache) -> None:
    with pytest.raises(LockLost, match="cleared"), cache.lock("job") as lock:
        cache.set("lock:job", "another holder", 20)
        await_condition(lambda: lock._acquisition.renewal._is_stopped)
    assert cache.ttl("lock:job") <= 20


def test_a_dropped_lock_is_not_renewed(cache: KeyspaceCache) -> None:
    lock = cache.lock("job")
    assert lock.acquire()
    renewal = weakref.ref(lock._acquisition.renewal)
    del lock
    await_condition(lambda: renewal() is None)


FORKING_HOLDER = """
import os, queue, sys

if sys.argv[1] == "uwsgi":  # it forks without calling Python's hooks
    os.register_at_fork = lambda **hooks: None
from django_keyspace.backend.writes import lock_renewal

lock_renewal._TICK_S = 0.01
renewed = queue.SimpleQueue()
inherited = lock_renewal.Renewal(lambda: renewed.put("parent") or True, 0)
if os.fork() == 0:
    renewed = queue.SimpleQueue()
    own = lock_renewal.Renewal(lambda: renewed.put("child") or True, 0)
    print(*{renewed.get(timeout=20) for _ in range(5)}, flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.parametrize("forker", ["python", "uwsgi"])
def test_a_forked_child_renews_only_its_own_locks(forker: str) -> None:
    done = subprocess.run([sys.executable, "-c", FORKING_HOLDER, forker], capture_output=True, text=True)
    assert done.stdout == "child\n", done.stderr


def test_one_thread_waits_for_another(cache: KeyspaceCache) -> None:
    waited: list[bool] = []
    lock = cache.lock("job")
    assert lock.acquire()
    thread = threading.Thread(target=lambda: waited.append(cache.lock("job", wait=30).acquire()))
    thread.start()
    lock.release()
    thread.join(30)
    assert waited == [True]
