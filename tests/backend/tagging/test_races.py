"""Processes that race to compute, read and invalidate a tagged value never read an outdated one."""

import contextlib
import multiprocessing
import statistics
import time
import timeit
from pathlib import Path
from typing import Any

import django
import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.methods.tagger import depends_on
from django_keyspace.backend.tagging import computations, tag_store
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.testing import running_cluster, running_node
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.slow, pytest.mark.stress]
CHANGES = 60


def connect(location: str) -> KeyspaceCache:
    return KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 30_000}})


def read(location: str, shared: Any, options: dict[str, Any], checks_start: bool, unit_s: float) -> None:
    """``shared`` has the database's row, the last row whose invalidation has returned, reads, stale reads, and a stop flag."""
    django.setup()
    computations.note_use()
    if not checks_start:
        tag_store._start_of = lambda tags: b""
    cache = connect(location)

    def fragment() -> int:
        row = shared[0]
        time.sleep(4 * unit_s)
        depends_on("row")
        return row

    while not shared[4]:
        invalidated = shared[1]
        with contextlib.suppress(KeyspaceError):
            row = cache.get_or_set("page", lambda: cache.get_or_set("fragment", fragment), **options)
            shared[2] += 1
            shared[3] += row < invalidated
        time.sleep(0.0005)


def race(location: str, halfway: Any = str, *, checks_start: bool = True) -> int:
    """Return the number of stale reads."""
    context, cache = multiprocessing.get_context("spawn"), connect(location)
    shared = context.RawArray("q", 5)
    # A computation must outlast an invalidation, or the two never overlap.
    unit_s = max(0.0005, statistics.median(timeit.repeat(lambda: cache.invalidate_tags("row"), number=1, repeat=9)))
    readers = [
        context.Process(target=read, args=(location, shared, options, checks_start, unit_s))
        for options in ({}, {"lock": 2})
    ]
    for reader in readers:
        reader.start()
    try:
        for change in range(1, CHANGES + 1):
            reads = shared[2]
            await_condition(lambda reads=reads: shared[2] > reads + 2)
            for _ in range(2):  # the second change meets the computation that the first one has caused
                shared[0] += 1
                cache.invalidate_tags("row")
                shared[1] = shared[0]
                time.sleep(unit_s * (change % 8))
            if change == CHANGES // 2:
                halfway()
    finally:
        shared[4] = 1
        for reader in readers:
            reader.join()
        cache.shutdown()
    assert [reader.exitcode for reader in readers] == [0, 0]
    return shared[3]


def test_no_stale_reads_in_a_folder(store_folder: Path) -> None:
    assert race(str(store_folder)) == 0


@pytest.mark.exhaustive
def test_reads_are_stale_without_the_start_check(store_folder: Path) -> None:
    assert any(race(str(store_folder), checks_start=False) for _ in range(5))


@pytest.mark.node
@pytest.mark.exhaustive
def test_no_stale_reads_on_a_node() -> None:
    with running_node() as node:
        assert race(node.location) == 0
        assert any(race(node.location, checks_start=False) for _ in range(5))


@pytest.mark.node
@pytest.mark.exhaustive
def test_no_stale_reads_when_the_cluster_leader_is_killed() -> None:
    with running_cluster() as cluster:
        assert race(cluster.location, lambda: cluster.leader().kill()) == 0
        assert any(race(cluster.location, checks_start=False) for _ in range(5))
