"""A single node with default flags keeps the writes of durable aliases through a power cut, and lets no other alias wait."""

import asyncio
import json
import shutil
import signal
import sys
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import DurableCache, KeyspaceCache
from django_keyspace.client.async_connection import LoopConnection
from django_keyspace.exceptions import (
    DeadlineExceeded,
    NoConnection,
    NoSpace,
    StorageError,
    UnknownOutcome,
)
from django_keyspace.node.state.data_folder import STORE_FOLDER
from django_keyspace.store.files.folder import CHECKPOINT_FILE, FAILED_SYNC_FILE, STATE_FILE
from django_keyspace.testing import running_node
from django_keyspace.tools.cluster.health import Health
from tests.management.conftest import Ran, run
from tests.node.simulated_disk import Disk, running_on_a_disk
from tests.support.waiting import WAIT_S, await_condition, until

pytestmark = [
    pytest.mark.node,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the simulation reads /proc"),
]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    with running_on_a_disk(tmp_path) as disk:
        yield disk


def durable(disk: Disk, **options: Any) -> DurableCache:
    return DurableCache(disk.node.location, {"OPTIONS": {"timeout_ms": 60_000, **options}})


def plain_cache(disk: Disk) -> KeyspaceCache:
    return KeyspaceCache(disk.node.location.removesuffix("/0") + "/1", {"OPTIONS": {"timeout_ms": 60_000}})


def after_a_power_cut(disk: Disk) -> dict[str, Any]:
    """Return the records that a power cut would leave now."""
    folder = disk.folder.parent / uuid.uuid4().hex
    disk.copy_after_a_power_cut(folder)
    survivor = DurableCache(str(folder), {})
    try:
        return survivor.get_many(survivor.list_keys())
    finally:
        survivor.shutdown()


def in_a_block(block: Any) -> None:
    with block:
        block.incr("count")
        block.set("block", uuid.uuid4().hex)


WRITES: dict[str, Callable[[DurableCache], object]] = {
    "set": lambda records: records.set("session", {"user": 1}),
    "add": lambda records: records.add("count", 0),
    "incr": lambda records: records.incr("count"),
    "async": lambda records: asyncio.run(records.aincr("count")),
    "large": lambda records: records.set("report", b"x" * 300_000),
    "set_many": lambda records: records.set_many({"a": 1, "b": 2}),
    "batch": lambda records: in_a_block(records.batch()),
    "atomic": lambda records: in_a_block(records.atomic()),
    "delete": lambda records: records.delete("session"),
    "clear": lambda records: records.clear(everything=True),
}


def test_each_kind_of_write_is_on_the_disk_when_it_returns(disk: Disk) -> None:
    records = durable(disk)
    for name, write in WRITES.items():
        plain_cache(disk).set("page", name)
        write(records)
        assert after_a_power_cut(disk) == records.get_many(records.list_keys()), name


def test_a_write_that_changes_nothing_vouches_for_earlier_ones(disk: Disk) -> None:
    records = durable(disk)
    records.set("session", 1)
    with ThreadPoolExecutor() as threads, disk.suffering("stall"):
        logout = threads.submit(records.delete, "session")
        await_condition(lambda: not records.has_key("session"))
        second_logout = threads.submit(lambda: (records.delete("session"), after_a_power_cut(disk)))
        for _ in range(15):  # within the smallest budget
            plain_cache(disk).set("page", 1)
        assert not logout.done() and not second_logout.done()
    assert second_logout.result() == (False, {})


def test_a_write_that_arrives_during_a_sync_waits_for_the_next(disk: Disk) -> None:
    records = durable(disk)
    records.set("first", 1)
    with ThreadPoolExecutor() as threads, disk.suffering("stall"):
        before = len(disk.syncs())
        early = threads.submit(records.set, "early", 2)
        await_condition(lambda: records.has_key("early") and len(disk.syncs()) > before)
        late = threads.submit(lambda: (records.set("late", 3), after_a_power_cut(disk)))
        await_condition(lambda: records.has_key("late"))
        assert not early.done() and not late.done()
    assert late.result() == (True, {"first": 1, "early": 2, "late": 3})


def test_an_add_is_refused_only_by_a_record_that_is_on_the_disk(disk: Disk) -> None:
    records = durable(disk)
    assert [records.add("payment:1", 1), records.add("payment:1", 1)] == [True, False]  # the next add expects a refusal
    with ThreadPoolExecutor() as threads, disk.suffering("stall"):
        threads.submit(records.set, "payment:2", 1)
        await_condition(lambda: records.has_key("payment:2"))
        repeated = threads.submit(lambda: (records.add("payment:2", 1), after_a_power_cut(disk)))
        for _ in range(15):  # within the smallest budget
            plain_cache(disk).set("page", 1)
        assert not repeated.done()
    assert repeated.result() == (False, {"payment:1": 1, "payment:2": 1})


def test_only_durable_writes_wait_for_the_disk_and_they_share_syncs(disk: Disk) -> None:
    records = durable(disk)
    records.set("session", 0)
    opted_out = durable(disk, durability="interval")
    keys = [f"session:{number}" for number in range(16)]
    with ThreadPoolExecutor(len(keys)) as threads, disk.suffering("stall"):
        saves = [threads.submit(records.set, key, 1) for key in keys]
        await_condition(lambda: len(opted_out.get_many(keys)) == len(keys))
        assert plain_cache(disk).set("page", 1) and opted_out.set("visits", 1)
        assert not any(save.done() for save in saves)
        before = len(disk.syncs())
    assert all(save.result(WAIT_S) for save in saves)
    assert len(disk.syncs()) - before < len(keys)


def test_the_first_write_after_an_idle_time_takes_four_syncs(disk: Disk) -> None:
    records = durable(disk)
    plain_cache(disk).set(
        "page", 1
    )  # without an evictable record, the store would be marked clean only after ten minutes
    records.set("session", 1)
    await_condition(lambda: json.loads((disk.folder / STATE_FILE).read_text())["clean"])
    await_condition(lambda: disk.syncs()[-1] == CHECKPOINT_FILE, what="no checkpoint was taken ahead of time")
    before = len(disk.syncs())
    records.set("session", 2)
    assert len(disk.syncs()) - before <= 4
    assert after_a_power_cut(disk) == {"session": 2}


def test_a_failed_sync_loses_nothing_that_was_acknowledged_and_needs_no_restart(disk: Disk) -> None:
    records = durable(disk)
    records.set("before", 1)
    with disk.suffering("fail"):
        with pytest.raises(UnknownOutcome, match="could not sync"):
            records.set("during", b"x" * 20_000)
        assert after_a_power_cut(disk) == {"before": 1}
        # Further writes would soon overwrite the last checkpoint.
        with pytest.raises(StorageError, match="until its disk syncs again"):
            for number in range(1000):
                plain_cache(disk).set(f"page:{number}", b"x" * 20_000)
        assert after_a_power_cut(disk) == {"before": 1}
    records.set("after", 3)
    assert after_a_power_cut(disk) == {"before": 1, "during": b"x" * 20_000, "after": 3}


def test_a_node_returns_to_its_checkpoint_if_the_power_fails_after_a_sync(disk: Disk) -> None:
    records = durable(disk)
    records.set("before", 1)
    with disk.suffering("fail"):
        with pytest.raises(UnknownOutcome, match="could not sync"):
            records.set("during", 2)
        disk.node.kill()
    disk.cut_power(also_kept=[FAILED_SYNC_FILE])
    assert records.get_many(["before", "during"]) == {"before": 1}


def test_a_node_starts_on_a_failing_disk_and_is_critical_until_it_works(disk: Disk) -> None:
    def check() -> Ran:
        return run("keyspace_status", "--check", "--location", disk.node.location)

    durable(disk).set("before", 1)
    with disk.suffering("fail"):
        with pytest.raises(UnknownOutcome, match="could not sync"):
            durable(disk).set("during", 2)
        assert check().code == Health.CRITICAL
        disk.node.stop()
        assert "has stopped, but could not sync" in disk.node.errors()
        disk.node.start()
        assert durable(disk).get("before") == 1
        with pytest.raises(StorageError, match="until its disk syncs again"):
            plain_cache(disk).set("page", 1)
        assert check().out.startswith("CRITICAL: n1 cannot sync")
        assert after_a_power_cut(disk) == {"before": 1}
    await_condition(lambda: check().code == Health.OK, what="the node needs a write to notice that its disk works")
    # The check passes once the data is synced. The checkpoint follows a moment later, and no reply has promised it yet.
    await_condition(lambda: after_a_power_cut(disk) == {"before": 1, "during": 2}, what="the checkpoint does not move")


def test_other_programs_use_a_nodes_checkpoint_after_a_failed_sync(disk: Disk, tmp_path: Path) -> None:
    durable(disk).set("before", 1)
    with disk.suffering("fail"):
        with pytest.raises(UnknownOutcome, match="could not sync"):
            durable(disk).set("during", 2)
        disk.node.kill()
    folder = disk.node.data / STORE_FOLDER
    reader = DurableCache(str(folder), {})
    assert reader.get("before") == 1
    reader.shutdown()

    shutil.rmtree(folder)
    disk.copy_after_a_power_cut(folder)
    (folder / FAILED_SYNC_FILE).touch()
    assert "No damage was found" in run("keyspace_salvage", disk.node.data, "--to", tmp_path / "salvaged").out
    assert reader.get_many(["before", "during"]) == {"before": 1}
    reader.shutdown()
    disk.node.start()
    assert durable(disk).get_many(["before", "during"]) == {"before": 1}


def test_a_full_disk_loses_nothing_that_was_acknowledged_and_needs_no_restart(disk: Disk) -> None:
    import resource

    records = durable(disk)
    records.set("first", 1)
    # A limit on the size of files stands in for the full disk.
    resource.prlimit(disk.node.pid, resource.RLIMIT_FSIZE, (2**20, resource.RLIM_INFINITY))
    acknowledged: dict[str, Any] = {"first": 1}
    with pytest.raises((NoSpace, StorageError)):
        for number in range(1000):
            records.set(f"report:{number}", b"x" * 20_000)
            acknowledged[f"report:{number}"] = b"x" * 20_000
    assert after_a_power_cut(disk) == acknowledged
    resource.prlimit(disk.node.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    records.set("first", 2)
    assert after_a_power_cut(disk) == acknowledged | {"first": 2}


def test_what_a_command_has_copied_is_on_the_disk(disk: Disk, tmp_path: Path) -> None:
    source = DurableCache(str(tmp_path / "source"), {})
    source.set("invoice", 1041)
    source.shutdown()
    assert run("keyspace_copy", str(tmp_path / "source"), disk.node.location).code == 0
    assert after_a_power_cut(disk) == {"invoice": 1041}


def test_a_durable_alias_shares_the_circuit_breaker_of_its_node() -> None:
    with running_node() as node:
        params = {"OPTIONS": {"timeout_ms": 200}}
        cache = KeyspaceCache(node.location, params)
        records = DurableCache(node.location.removesuffix("/0") + "/1", params)
        node.send_signal(signal.SIGSTOP)
        try:
            for _ in range(5):
                with pytest.raises((DeadlineExceeded, NoConnection)):
                    cache.get("page")
            with pytest.raises(NoConnection, match="was not sent"):
                records.get("session")
        finally:
            node.send_signal(signal.SIGCONT)


def test_a_stalled_disk_opens_the_circuit_breaker_only_for_durable_writes(disk: Disk) -> None:
    records = durable(disk, timeout_ms=1000)
    cache = KeyspaceCache(disk.node.location.removesuffix("/0") + "/1", {"OPTIONS": {"timeout_ms": 1000}})
    records.set("session", 1)
    with ThreadPoolExecutor(5) as threads, disk.suffering("stall"):
        for save in [threads.submit(records.set, "session", 2) for _ in range(5)]:
            assert isinstance(save.exception(), UnknownOutcome)
        with pytest.raises(NoConnection, match="was not sent"):
            records.set("session", 3)
        assert cache.set("page", 1)


def test_cancelled_durable_writes_stop_no_cache_either(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LoopConnection, "_check_silence", lambda self: None)  # a probe's answer would close the breaker
    records = durable(disk, timeout_ms=1000)
    cache = KeyspaceCache(disk.node.location.removesuffix("/0") + "/1", {"OPTIONS": {"timeout_ms": 1000}})
    breaker = records._alias_state.pending._remote._retries.loops.breaker

    async def site() -> None:
        await records.aget("session")  # connects
        saves = [asyncio.create_task(records.aset("session", 2)) for _ in range(5)]
        await asyncio.sleep(0)  # lets them begin
        for save in saves:
            save.cancel()
        await until(lambda: breaker.is_open)
        assert await cache.aset("page", 1)

    records.set("session", 1)
    with disk.suffering("stall"):
        asyncio.run(site())


def test_a_node_that_reports_failed_syncs_does_not_count_as_silent(disk: Disk) -> None:
    records = durable(disk)
    records.set("session", 1)
    with disk.suffering("fail"):
        for _ in range(6):
            with pytest.raises(UnknownOutcome, match="could not sync"):
                asyncio.run(records.aset("session", 2))
