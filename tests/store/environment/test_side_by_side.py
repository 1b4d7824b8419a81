"""The durable writers of a folder wait for the disk at the same time."""

import multiprocessing
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from django_keyspace import keyspace
from django_keyspace.backend import DurableCache
from django_keyspace.store.environment.environment import Environment
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import counted, put
from tests.support.waiting import WAIT_S, await_condition

WRITERS = 4


def write_during_the_others_syncs(folder: str, way: str, barrier: Any) -> None:
    writer: Any = DurableCache(folder, {}) if way == "alias" else keyspace.Client(folder, raise_errors=True)
    writer.set("first", "1")
    barrier.wait(WAIT_S)
    sync = Environment.sync
    has_met = threading.Event()

    def sync_together(environment: Environment) -> None:
        if threading.current_thread() is threading.main_thread():
            barrier.wait(WAIT_S)
            has_met.set()
        sync(environment)

    Environment.sync = sync_together
    writer.set("second", "2")
    Environment.sync = sync
    assert has_met.is_set()


@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("way", ["alias", "client"])
@pytest.mark.parametrize("is_pool_worker", [False, True])
def test_the_syncs_of_processes_overlap(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, way: str, is_pool_worker: bool
) -> None:
    # The upkeep could take a writer's checkpoint for it.
    monkeypatch.setattr("django_keyspace.store.stores.maintenance.TICK_S", 3600)
    forking = multiprocessing.get_context("fork")
    arguments = (str(store_folder), way, forking.Barrier(WRITERS))
    writers = [
        forking.Process(target=write_during_the_others_syncs, args=arguments, daemon=is_pool_worker)
        for _ in range(WRITERS)
    ]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert [writer.exitcode for writer in writers] == [0] * WRITERS


def test_threads_that_write_during_a_sync_share_the_next_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path)
    put(store, b"first", kept=True)
    sync = Environment.sync
    syncs = []

    def sync_once_all_have_written(environment: Environment) -> None:
        syncs.append(environment)
        await_condition(lambda: counted(store) == WRITERS + 1)
        sync(environment)

    def write_durably(number: int) -> None:
        put(store, b"%d" % number, kept=True)
        store.protect_commits()

    with monkeypatch.context() as patch, ThreadPoolExecutor(WRITERS) as threads:
        patch.setattr(Environment, "sync", sync_once_all_have_written)
        list(threads.map(write_durably, range(WRITERS)))
    assert len(syncs) < WRITERS
    cut_power(store)
    assert counted(store) == WRITERS + 1
    store.shutdown()
