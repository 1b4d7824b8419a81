"""Several processes share a cache in a folder, on every system."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import KeyTooLong, StorageError
from django_keyspace.store import Store
from django_keyspace.store.environment.access_frequency import USAGE_FILE
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.files.checkpoint_file import read_checkpoint
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, STATE_FILE
from django_keyspace.store.repair.salvage import salvage
from django_keyspace.store.writes.key_limit import STORED_KEY_BYTES_MAX
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import MIB, got, put, val
from tests.support.doc_pages import ROOT
from tests.support.waiting import await_condition

pytestmark = pytest.mark.slow


class Worker:
    """A process of ``folder_worker.py``. Calling it evaluates an expression there."""

    def __init__(self, folder: Path, options: dict[str, Any]) -> None:
        command = [sys.executable, "-m", "tests.platforms.folder_worker", str(folder), json.dumps(options)]
        self.process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, expression: str) -> None:
        print(expression, file=self.process.stdin, flush=True)

    def answer(self) -> dict[str, Any]:
        return json.loads(self.process.stdout.readline())

    def result(self) -> Any:
        answer = self.answer()
        assert "error" not in answer, answer["error"]
        return answer["result"]

    def __call__(self, expression: str) -> Any:
        self.send(expression)
        return self.result()

    def error_of(self, expression: str) -> str:
        self.send(expression)
        return self.answer()["error"]

    def stop(self) -> None:
        self.process.stdin.close()
        assert self.process.wait(60) == 0

    def kill(self) -> None:
        with self.process:
            self.process.kill()


Start = Callable[..., list[Worker]]


@pytest.fixture
def start(store_folder: Path) -> Iterator[Start]:
    workers: list[Worker] = []

    def start_workers(count: int, **options: Any) -> list[Worker]:
        workers.extend(Worker(store_folder, {"timeout_ms": 60_000} | options) for _ in range(count))
        return workers[-count:]

    yield start_workers
    for worker in workers:
        worker.kill()


def together(workers: list[Worker], expression: str) -> list[Any]:
    for worker in workers:
        worker.send(expression)
    return [worker.result() for worker in workers]


@pytest.mark.parametrize(
    "options", [{}, {"evictable": False}, pytest.param({"durability": "commit"}, marks=pytest.mark.exhaustive)], ids=str
)
def test_three_processes_count_exactly_while_one_is_killed(start: Start, options: dict[str, Any]) -> None:
    victim, *others = workers = start(3, **options)
    assert sorted(together(workers, "cache.add('n', 0)")) == [False, False, True]
    numbers = [number for counted in together(workers, "count('n', 100)") for number in counted]
    assert victim("hang_in_a_write('n')") == "writing"
    assert together(others, "cache.get('n')") == [300, 300], "readers neither wait nor see the open transaction"
    for worker in others:
        worker.send("count('n', 100)")
    victim.kill()
    numbers += [number for worker in others for number in worker.result()]
    assert sorted(numbers) == list(range(1, 501))
    assert start(1, **options)[0]("cache.incr('n')") == 501


@pytest.mark.exhaustive
def test_a_write_behind_a_stuck_writer_times_out_and_a_new_process_still_reads(start: Start) -> None:
    (stuck,) = start(1, evictable=False)
    stuck("cache.set('n', 1)")
    stuck("hang_in_a_write('n')")
    (late,) = start(1, evictable=False, timeout_ms=300)
    assert late("cache.get('n')") == 1
    assert late.error_of("cache.incr('n')").startswith("LockTimeout")
    stuck.kill()
    assert late("cache.incr('n')") == 2


def test_locks_tags_collections_and_clearing_reach_all_processes(start: Start) -> None:
    one, two, three = workers = start(3)
    one("cache.set('n', 0)")
    together(workers, "count_under_lock('n', 10)")
    assert two("cache.get('n')") == 30

    one("cache.set('page', 'old', tags=['shop'])")
    assert two("cache.get('page')") == "old"
    three("cache.invalidate_tags('shop')")
    assert together(workers, "cache.get('page')") == [None] * 3

    together(workers, "[cache.rpush('jobs', number) for number in range(200)]")
    popped = together(workers, "[cache.lpop('jobs') for _ in range(200)]")
    assert sorted(job for jobs in popped for job in jobs) == sorted(list(range(200)) * 3)

    two("cache.clear()")
    assert together(workers, "cache.get('n')") == [None] * 3


@pytest.mark.parametrize(
    "options", [{}, pytest.param({"map_bytes": MIB, "evictable": False}, marks=pytest.mark.exhaustive)], ids=str
)
def test_all_processes_follow_a_growing_map(start: Start, store_folder: Path, options: dict[str, Any]) -> None:
    reader, *writers = start(3, compressor=None, **options)
    reader("cache.set('first', 1)")
    for number, writer in enumerate(writers):
        writer.send(f"fill('{number}:', 200, 100_000)")
    for writer in writers:
        writer.result()
    assert reader("[len(cache.get(f'{writer}:199')) for writer in (0, 1)]") == [100_000] * 2
    assert start(1, **options)[0]("cache.incr('first'), len(cache.keys())") == [2, 401]
    assert reader("cache.incr('first')") == 3
    assert os.path.getsize(store_folder / DATA_FILE) <= 128 * MIB


@pytest.mark.exhaustive
def test_a_small_map_grows_beside_a_much_larger_one(start: Start) -> None:
    (small,), (large,) = start(1, map_bytes=MIB, compressor=None), start(1)
    small("cache.set('first', 1)")
    assert large("cache.incr('first')") == 2
    small("fill('', 40, 100_000)")
    assert large("len(cache.get('39'))") == 100_000


@pytest.mark.skipif(not IS_WINDOWS, reason="other systems replace the file at once")
@pytest.mark.exhaustive
def test_a_damaged_cache_starts_empty_once_the_other_processes_have_ended(start: Start, store_folder: Path) -> None:
    one, other = workers = start(2, compressor=None)
    together(workers, "fill('', 20, 100)")
    with open(store_folder / DATA_FILE, "r+b") as file:
        file.seek(2 * 4096)
        file.write(bytes(MIB))
    assert "Stop them" in one.error_of("cache.get('1')")
    other.kill()
    assert one("cache.get('1'), cache.add('1', 1)") == [None, True]


def test_a_full_cache_keeps_what_another_process_reads(start: Start, store_folder: Path) -> None:
    reader, writer = start(2, max_bytes=4 * MIB, compressor=None)
    reader("fill('hot:', 20, 3000)")
    writer("fill('early:', 400, 3000)")
    await_condition(lambda: writer("cache.set('x', 1)") and (store_folder / USAGE_FILE).stat().st_size > 4096)
    await_condition(lambda: reader("cache.get('x') and is_noting_reads()"))
    for turn in range(20):
        assert reader("len(cache.get_many([f'hot:{number}' for number in range(20)]))") >= 18
        writer(f"fill('{turn}:', 200, 3000)")
    assert writer("len(cache.keys())") < 4 * MIB // 3000


def test_the_folder_can_be_moved_and_deleted_once_its_processes_have_ended(start: Start, store_folder: Path) -> None:
    workers = start(2, evictable=False)
    together(workers, "cache.set('k', 'v')")
    for worker in workers:
        worker.stop()
    assert json.loads((store_folder / STATE_FILE).read_text())["clean"] is True
    moved = store_folder.rename(store_folder.with_name("moved é"))
    cache = KeyspaceCache(str(moved), {})
    assert cache.get("k") == "v"
    cache.shutdown()
    shutil.rmtree(moved)


def test_a_store_returns_to_its_checkpoint_which_writes_do_not_move(tmp_path: Path) -> None:
    store = make(tmp_path)
    for number in range(100):
        put(store, b"%d" % number, b"before" * 100, kept=True)
    store.sync()
    checkpoint = read_checkpoint(str(tmp_path / CHECKPOINT_FILE))
    for number in range(100):
        put(store, b"%d" % number, b"after" * 100, kept=True)
    assert checkpoint is not None and read_checkpoint(str(tmp_path / CHECKPOINT_FILE)) == checkpoint
    cut_power(store)
    assert {got(store, b"%d" % number) for number in range(100)} == {b"before" * 100}
    put(store, b"new", kept=True)
    store.shutdown()


def test_an_outgrown_file_shrinks_when_a_process_opens_it_alone(tmp_path: Path) -> None:
    store = make(tmp_path, max_bytes=2 * MIB)
    with store._opened().begin():  # a stuck reader keeps all old pages
        for number in range(100):
            put(store, b"k", b"%100000d" % number, kept=True)
    assert store.read("status")["file_bytes"] > 10 * MIB
    store.shutdown()
    assert int(got(store, b"k")) == 99 and store.read("status")["file_bytes"] < MIB
    store.shutdown()


def test_a_copy_is_complete_or_can_be_left_early(tmp_path: Path) -> None:
    store, copied = make(tmp_path / "store"), tmp_path / "copy"
    for number in range(30):
        put(store, b"%d" % number, b"\r\n\x1a" * 30_000, kept=True)
    with store.copy() as copy:
        next(iter(copy))
    copied.mkdir()
    with store.copy() as copy:
        (copied / DATA_FILE).write_bytes(b"".join(copy))
    store.shutdown()
    (tmp_path / "salvaged").mkdir()
    assert salvage(str(copied), str(tmp_path / "salvaged")).records == 30
    for folder in (copied, tmp_path / "salvaged"):
        store = make(folder)
        assert got(store, b"29") == b"\r\n\x1a" * 30_000
        store.shutdown()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    yield (made := make(tmp_path))
    made.shutdown()


def test_a_store_works_again_after_its_map_could_not_grow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path, map_bytes=MIB)
    put(store, b"k")
    with monkeypatch.context() as patch, pytest.raises(StorageError, match="Nothing was written"):
        patch.setattr(Environment, "grown_map_bytes", lambda _: 2**62)
        put(store, b"large", bytes(2 * MIB))
    put(store, b"large", bytes(2 * MIB))
    assert got(store, b"k") == b"v"
    store.shutdown()


def test_the_longest_key_can_expire(store: Store) -> None:
    key = b"k" * STORED_KEY_BYTES_MAX
    put(store, key, expire=60_000)
    assert store.write("set_expiry", 0, key, 30_000)
    assert got(store, key) == b"v" and 0 < store.read("ttl", 0, key) <= 30_000


@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows has a lower limit")
def test_longer_keys_are_refused_and_never_found(store: Store) -> None:
    put(store, b"short")
    for key in (b"k" * (STORED_KEY_BYTES_MAX + 1), b"k" * 1024):
        for call in [
            ("set", 0, key, val(b"v"), 60_000, "always"),
            ("set_many", 0, [(b"other", val(b"v")), (key, val(b"v"))], None),
            ("incr", 0, key, 1, 0, None, 0),
            ("incr_float", 0, key, 1.0, 0.0, None, 0),
            ("append", 0, key, val(b"v"), None),
            ("cas", 0, ("absent", key), val(b"v"), None),
            ("rename", 0, b"short", key),
            ("set_expiry", 0, key, 60_000),
            ("collection_write", 0, "sadd", [key, b"member"], 0, 0, None),
            ("atomic", [], [("delete", 0, b"short"), ("set", 0, key, val(b"v"), None, "always")]),
        ]:
            with pytest.raises(KeyTooLong, match=r"limit of a store on Windows is 500 .* Shorten the key"):
                store.write(*call)
        assert got(store, key) is None and not store.write("delete", 0, key)
        assert store.write("delete_many", 0, [key]) == store.write("prune", 0, key) == 0
    assert store.read("list", 0, b"", b"", False, True, 10, False) == ([b"short"], False)
