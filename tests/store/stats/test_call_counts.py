"""Counting calls by key: by all processes of a folder while it is watched, and never otherwise."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import Overloaded, StorageError
from django_keyspace.store import Store
from django_keyspace.store.reads.queries import READS
from django_keyspace.store.stats import call_counts
from django_keyspace.store.stats.call_counts import (
    WATCH_FOLDER,
    Counts,
    between,
    calls_by_key,
    count_call,
    watch_folder,
)
from tests.store.helpers import got, put, small_options

ANOTHER_PROCESS = """
import sys
from django_keyspace.store import StoreOptions, open_store
store = open_store(sys.argv[1], StoreOptions(databases=4))
for line in sys.stdin:
    store.count_if_watched()
    for _ in range(int(line)):
        store.read("get", 0, b"news")
    print("done", flush=True)
"""


@pytest.fixture
def store(tmp_path: Path) -> Any:
    store = Store(str(tmp_path / "store"), small_options())
    put(store, b"news", b"v")
    yield store
    store.shutdown()


def use(store: Store) -> None:
    assert got(store, b"news") == b"v" and got(store, b"none") is None
    store.read("get_many", 0, [b"news", b"none"])
    store.read("at", "session", 0, None, ("get", 0, b"news"))
    store.write("incr", 0, b"visits", 1, 0, "keep", 0)
    store.write("batch", [("get", 0, b"news"), ("delete", 0, b"none")])


def test_calls_are_counted_while_watched(store: Store) -> None:
    with watch_folder(store.path, 60) as counts:
        assert counts() == {}
        store.count_if_watched()
        use(store)
        before = counts()
        assert before == {(0, b"news"): [4, 0, 0], (0, b"none"): [2, 1, 2], (0, b"visits"): [0, 1, 0]}
        assert got(store, b"news") == b"v"
        assert between(before, counts()) == {(0, b"news"): [1, 0, 0]}
        store.count_if_watched()  # the same watch goes on
        assert between(before, counts()) == {(0, b"news"): [1, 0, 0]}
    assert not os.path.exists(os.path.join(store.path, WATCH_FOLDER))
    use(store)  # nobody reads these counts
    store.count_if_watched()
    assert store._reads is READS


def test_another_process_counts_too(store: Store) -> None:
    command = [sys.executable, "-c", ANOTHER_PROCESS, store.path]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as other,
        watch_folder(store.path, 60) as counts,
    ):
        assert other.stdin is not None and other.stdout is not None
        other.stdin.write("7\n")
        assert other.stdout.readline() == "done\n"
        store.count_if_watched()
        got(store, b"news")
        assert counts() == {(0, b"news"): [8, 0, 0]}
        other.communicate()
        assert counts() == {(0, b"news"): [8, 0, 0]}, "a process that has ended keeps its counts"


def test_watch_of_a_killed_process_expires(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    watch = watch_folder(store.path, 60)
    watch.__enter__()
    store.count_if_watched()
    assert store._reads is not READS
    with pytest.raises(Overloaded, match="Another operator"), watch_folder(store.path, 60):
        pass
    now_ms = call_counts.wall_ms()
    monkeypatch.setattr(call_counts, "wall_ms", lambda: now_ms + 61_000)
    store.count_if_watched()
    assert store._reads is READS
    assert os.listdir(os.path.join(store.path, WATCH_FOLDER)) == ["until"]
    with watch_folder(store.path, 60) as counts:  # takes the place of what was left
        store.count_if_watched()
        got(store, b"news")
        assert counts() == {(0, b"news"): [1, 0, 0]}


def test_later_watch_starts_at_zero(store: Store) -> None:
    for _ in range(2):
        with watch_folder(store.path, 60) as counts:
            store.count_if_watched()
            got(store, b"news")
            assert counts() == {(0, b"news"): [1, 0, 0]}


def test_full_table_counts_further_keys_by_prefix(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_counts, "KEYS_MAX", 2)
    with watch_folder(store.path, 60) as counts:
        store.count_if_watched()
        for key in (b"a", b"b", b"c", b"a"):
            got(store, key)
        assert counts() == {(0, b"a"): [2, 0, 2], (0, b"b"): [1, 0, 1], (0, b"..."): [1, 0, 1]}


def no_room(*_: object) -> None:
    raise OSError(28, "No space left on device")


def test_without_room_nothing_is_counted(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_counts, "create_with_room", no_room)
    with watch_folder(store.path, 60) as counts:
        store.count_if_watched()
        assert got(store, b"news") == b"v" and counts() == {}
    monkeypatch.setattr(call_counts, "make_folders", no_room)
    with pytest.raises(StorageError, match="No space left"), watch_folder(store.path, 60):
        pass


@pytest.mark.parametrize("cut", [lambda data: data[:-1], lambda data: b"", lambda data: b"\xff" * 40])
def test_truncated_files(store: Store, cut: Callable[[bytes], bytes]) -> None:
    with watch_folder(store.path, 60) as counts:
        store.count_if_watched()
        got(store, b"news")
        [names] = Path(store.path, WATCH_FOLDER).glob("*.keys")
        names.write_bytes(cut(names.read_bytes()))
        assert counts() == {}


def always(database: int, key: bytes) -> bool:
    return True


def test_keys_that_a_call_reads_and_writes() -> None:
    once = ("once", b"s" * 16, 1, 1, False, ("set", 0, b"a", (1, 0, b"x"), None, "always"), None)
    atomic = ("atomic", [], [("get", 1, b"b"), ("delete", 1, b"c")])
    assert list(calls_by_key(once, always)) == [(0, b"a", True, False)]
    assert list(calls_by_key(atomic, always)) == [(1, b"b", False, True), (1, b"c", True, False)]
    assert list(calls_by_key(("count", 0, b"a:"), always)) == [(0, b"a:", False, False)]


def test_a_call_that_nests_too_deep_counts_nothing() -> None:
    call: Any = ("get", 0, b"a")
    for _ in range(5_000):
        call = ("batch", [call])
    counts: Counts = {}
    count_call(counts, call, always)
    assert counts == {}
