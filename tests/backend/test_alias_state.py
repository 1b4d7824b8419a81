"""State that cache objects share (engines, descriptors), the status per task, and unreadable records."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import caches

from django_keyspace._platform import count_open_files
from django_keyspace.backend import DurableCache, KeyspaceCache, alias_state
from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.operations.status_codes import Status, status_of_error
from django_keyspace.store import Store, open_store
from tests.support.waiting import await_condition


def descriptors() -> int:
    return count_open_files() or 0


def make(folder: Path, **options: Any) -> KeyspaceCache:
    return KeyspaceCache(str(folder), {"OPTIONS": options})


def test_ten_thousand_cache_objects_use_no_descriptors_or_threads(store_folder: Path) -> None:
    make(store_folder).set("k", 1)
    before, threads = descriptors(), set(threading.enumerate())
    objects = [make(store_folder) for _ in range(10_000)]
    assert all(cache.get("k") == 1 for cache in objects[::100])
    await_condition(lambda: descriptors() <= before, what="descriptors stay open")  # maintenance opens files briefly
    assert set(threading.enumerate()) <= threads
    assert len({id(cache._alias_state) for cache in objects}) == 1
    assert len(alias_state._by_identity) <= 256


def test_creating_a_cache_object_opens_nothing(store_folder: Path) -> None:
    cache = make(store_folder)
    with cache.batch(), cache.atomic():
        pass
    cache.close()
    cache.shutdown()
    assert cache.last_status is None
    assert cache.get_many([]) == {}
    assert not store_folder.exists()


def test_cache_objects_of_an_alias_share_state(settings: Any, store_folder: Path) -> None:
    settings.CACHES = {
        "default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(store_folder)},
        "other": {
            "BACKEND": "django_keyspace.backend.KeyspaceCache",
            "LOCATION": f"embedded:{store_folder}",
            "OPTIONS": {"database": 1, "serializer": "json"},
        },
    }
    caches["default"].set("k", 1)
    assert caches["other"].get("k") is None
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.extend([caches["default"], caches["default"].get("k")]))
    thread.start()
    thread.join()
    assert found[0] is not caches["default"] and found[1] == 1
    assert found[0]._alias_state is caches["default"]._alias_state
    assert caches["other"]._alias_state.engine.store is caches["default"]._alias_state.engine.store
    caches.close_all()  # as after each request
    assert caches["default"].get("k") == 1


def test_aliases_with_conflicting_store_options_are_refused(store_folder: Path) -> None:
    make(store_folder)
    with pytest.raises(ConfigurationError, match="different options"):
        make(store_folder, max_bytes=2**24)
    make(store_folder, serializer="json")
    with pytest.raises(ConfigurationError, match="Did you mean"):
        make(store_folder, serialiser="json")


@pytest.mark.parametrize(
    "order", [["auto", "commit"], ["commit", "auto"], ["interval", "commit", "interval"]], ids="-".join
)
def test_commit_prevails_among_the_users_of_a_folder(store_folder: Path, order: list[str]) -> None:
    users = []
    for durability in order:
        users.append(make(store_folder, durability=durability, evictable=False))
        users[-1].incr("writes", default=0)
    for user in users:
        user.incr("writes")
    assert users[0].get("writes") == 2 * len(order)
    assert open_store(store_folder)._opened().options.durability == "commit"
    with pytest.raises(ConfigurationError, match="'commit' for one and 'none' for the other"):
        make(store_folder, durability="none")


def test_a_folder_changes_to_commit_beside_writing_threads(store_folder: Path) -> None:
    durable = DurableCache(str(store_folder), {})
    with ThreadPoolExecutor(3) as pool:
        counts = [pool.submit(durable.incr, "writes", default=0) for _ in range(300)]
        await_condition(lambda: durable.get("writes"))
        make(store_folder, durability="commit").set("page", 1)
    assert sorted(count.result() for count in counts) == list(range(1, 301))
    assert open_store(store_folder)._opened().options.durability == "commit"
    with patch.object(Store, "protect_commits") as further_sync:
        durable.set("order", 1)
    assert not further_sync.called


def test_a_conflict_of_store_options_is_told_in_the_words_of_the_settings(store_folder: Path) -> None:
    DurableCache(str(store_folder), {})
    with pytest.raises(ConfigurationError) as refusal:
        make(store_folder, durability="none", max_bytes=2**24)
    assert (
        "different options: durability is 'auto' or 'interval' for one and 'none' for the other; "
        "max_bytes is 1073741824 for one and 16777216 for the other. Give them"
    ) in str(refusal.value)


def test_last_status_is_per_thread(store_folder: Path) -> None:
    cache = make(store_folder)
    cache.set("k", 1)
    seen: list[Any] = []

    def elsewhere() -> None:
        seen.append(cache.last_status)
        cache.get("missing")
        seen.append(cache.last_status)

    thread = threading.Thread(target=elsewhere)
    thread.start()
    thread.join()
    assert seen == [None, Status.FAILED]
    assert cache.last_status is Status.SUCCESS


async def test_gathered_tasks_keep_their_own_status(store_folder: Path) -> None:
    cache = make(store_folder)
    await cache.aset("k0", 0)

    async def one(number: int) -> tuple[int, Status | None]:
        await cache.aget("k0" if number % 2 else "missing")
        await asyncio.sleep(0)
        return number, cache.last_status

    for number, status in await asyncio.gather(*(one(number) for number in range(100))):
        assert status is (Status.SUCCESS if number % 2 else Status.FAILED)


async def test_gathered_writes_are_committed_together_and_each_gets_its_answer(store_folder: Path) -> None:
    cache = make(store_folder)
    await cache.aset("text", "x")
    commits = (await cache.astatus())["counters"]["commits"]
    answers = await asyncio.gather(
        *(cache.aincr("n", default=0) for _ in range(100)), cache.aincr("text"), return_exceptions=True
    )
    assert answers[:100] == list(range(1, 101))
    assert type(answers[100]).__name__ == "NotANumber"
    assert (await cache.astatus())["counters"]["commits"] - commits < 20


async def test_cancelled_task_does_not_affect_others(store_folder: Path) -> None:
    cache = make(store_folder)
    tasks = [asyncio.create_task(cache.aset(f"k{number}", number)) for number in range(10)]
    await asyncio.sleep(0)
    tasks[3].cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(results[3], asyncio.CancelledError)
    assert [result for number, result in enumerate(results) if number != 3] == [True] * 9
    assert await cache.aget("k9") == 9


def test_many_event_loops_leave_nothing_behind(store_folder: Path) -> None:
    cache = make(store_folder)
    cache.set("k", 1)
    async_to_sync(cache.aset)("k", 1)
    before = descriptors()
    for number in range(200):
        assert async_to_sync(cache.aget)("k") == 1
        async_to_sync(cache.aset)(f"k{number % 5}", number)
    gc.collect()
    assert descriptors() <= before + 2
    assert len(cache._alias_state.engine._queued_writes) <= 2


async def test_large_async_reads(store_folder: Path) -> None:
    cache = make(store_folder)
    data = {f"k{number:04}": number for number in range(1_000)}
    assert await cache.aset_many(data) == []
    assert await cache.aget_many(data) == data
    assert await cache.alist_keys("k") == list(data)
    assert await cache.acount() == 1_000


def test_an_unreadable_record_is_a_counted_miss(store_folder: Path) -> None:
    ours, theirs = make(store_folder), make(store_folder, serializer="json")
    ours.set_many({"a": (1,), "b": "native"})
    before = dict(ours._alias_state.counters.as_dict())
    assert theirs.get("a", "default") == "default"
    assert theirs.get_many(["a", "b"]) == {"b": "native"}
    assert theirs.list_key_values() == {"b": "native"}
    assert theirs.cas("a", [1], 5) is False
    assert theirs.get_with_revision("a")[0] is None
    after = ours._alias_state.counters.as_dict()
    assert after["misses"] - before["misses"] == 3 and after["hits"] - before["hits"] == 1
    assert theirs.remove("a", "default") == "default"
    assert theirs.has_key("a") is False


def test_every_error_has_a_status() -> None:
    def subclasses(cls: type) -> list[type]:
        return [cls, *(found for child in cls.__subclasses__() for found in subclasses(child))]

    for cls in subclasses(KeyspaceError):
        assert isinstance(status_of_error(cls("why")), Status)
