"""A standalone node's store, read by another process: the clock that decides expiry."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.store import clock, open_store
from django_keyspace.store.stores.read_only import ReadOnlyStore
from django_keyspace.store.stores.registry import forget_store
from tests.store.helpers import MIB, small_options
from tests.support.waiting import await_condition

HOUR_MS = 3_600_000

WRITER = """
import sys
from django_keyspace.store import clock, open_store
from tests.store.helpers import put, small_options

real = clock.wall_ms
clock.wall_ms = lambda: real() + int(sys.argv[2])
store = open_store(sys.argv[1], small_options())
put(store, b"gone", expire=("at", clock.wall_ms() - 1))
put(store, b"there", expire=7_200_000)
store.shutdown()
"""

WRITING = """
import sys
from django_keyspace.store import open_store
from tests.store.helpers import put, small_options

store = open_store(%r, small_options(max_bytes=%d))
for number in range(10):
    put(store, b"session%%d" %% number, b"x" * 2_000)
print("begun", flush=True)
for turn, _ in enumerate(sys.stdin):
    for number in range(60):
        put(store, b"page%%d.%%d" %% (turn, number), b"x" * 2_000)
    print("done", flush=True)
print(store.counters.evicted)
store.shutdown()
"""


def write_ahead(folder: Path, ahead_ms: int) -> None:
    """Have another process write with a wall clock that is set back afterwards: two records, one of them over already."""
    subprocess.run([sys.executable, "-c", WRITER, str(folder), str(ahead_ms)], check=True)


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "store"
    forget_store(visited(tmp_path / "store"))


def visited(folder: Path) -> ReadOnlyStore:
    store = open_store(folder, small_options(), ReadOnlyStore)
    assert isinstance(store, ReadOnlyStore)
    return store


def read(store: ReadOnlyStore, name: str, key: bytes, later_ms: int = 0) -> Any:
    return store.read_at(0, clock.wall_ms() + later_ms, name, (0, key))[0]


def test_records_expire_by_the_wall_clock(folder: Path) -> None:
    write_ahead(folder, 0)
    store = visited(folder)
    for _ in range(2):  # when it is opened, and after that
        assert read(store, "get", b"gone") is None and read(store, "get", b"there") is not None
        assert 0 < read(store, "ttl", b"there") <= 2 * HOUR_MS
    assert read(store, "get", b"there", later_ms=2 * HOUR_MS) is None


def test_expired_records_stay_expired_when_the_wall_clock_is_set_back(folder: Path) -> None:
    write_ahead(folder, HOUR_MS)
    store = visited(folder)
    for _ in range(2):
        assert read(store, "get", b"gone") is None, "by the wall clock it has an hour left"
    first = read(store, "ttl", b"there")
    assert 0 < first <= 2 * HOUR_MS, "by the wall clock it has three"
    await_condition(lambda: read(store, "ttl", b"there") < first)
    assert read(store, "get", b"there", later_ms=4 * HOUR_MS) is None


def test_node_time_is_used_when_it_is_ahead(folder: Path) -> None:
    write_ahead(folder, 0)
    store = visited(folder)
    assert read(store, "get", b"there") is not None
    store.note_log_time(clock.wall_ms() - HOUR_MS)
    assert read(store, "get", b"there") is not None
    store.note_log_time(clock.wall_ms() + 2 * HOUR_MS)
    assert read(store, "get", b"there") is None
    store.note_log_time(clock.wall_ms())
    assert read(store, "get", b"there") is None, "it never goes back"


def test_replica_reads_count_as_uses(tmp_path: Path) -> None:
    """The reader opened the store before it began to fill."""
    node = WRITING % (str(tmp_path / "store"), MIB)
    with subprocess.Popen(
        [sys.executable, "-c", node], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as writer:
        assert writer.stdin is not None and writer.stdout is not None
        assert writer.stdout.readline() == "begun\n"
        store = open_store(tmp_path / "store", small_options(max_bytes=MIB), ReadOnlyStore)
        assert isinstance(store, ReadOnlyStore)
        for turn in range(20):
            for number in range(10):
                found = store.read_at(0, clock.wall_ms() + turn * 3_000, "get", (0, b"session%d" % number))[0]
                assert found is not None, f"after {turn} times a quarter of the store"
            writer.stdin.write("more\n")
            writer.stdin.flush()
            assert writer.stdout.readline() == "done\n"
        writer.stdin.close()
        assert int(writer.stdout.readline()) > 100, "some were evicted"
    forget_store(store)
