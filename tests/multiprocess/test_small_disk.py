"""A store on a disk that is smaller than its ``max_bytes``, or that other programs fill: a cache evicts, deletes always work."""

import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import lmdb
import pytest

from django_keyspace.backend import DurableCache, KeyspaceCache
from django_keyspace.exceptions import NoSpace
from django_keyspace.store import Store
from django_keyspace.store.stores import clearing
from django_keyspace.store.stores.maintenance import Maintenance
from tests.store import helpers

MIB = 1 << 20


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 24 megabytes."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", disk], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip("mounting a small disk is not allowed here")
    yield disk
    subprocess.run(["umount", "-l", disk], check=True)


@pytest.fixture
def make(disk: Path) -> Iterator[Any]:
    made = []

    def make(**options: Any) -> KeyspaceCache:
        cache = KeyspaceCache(str(disk / "store"), {"TIMEOUT": None, "OPTIONS": options})
        made.append(cache)
        return cache

    yield make
    for cache in made:
        cache.shutdown()


def fill(disk: Path) -> None:
    """Take the disk's last block, as another program does."""
    with open(disk / "ballast", "ab") as ballast:
        for size in (MIB, 4096):
            try:
                while True:
                    os.write(ballast.fileno(), bytes(size))
            except OSError:
                pass


@pytest.mark.parametrize("size", [50_000, 300])
@pytest.mark.exhaustive
def test_a_cache_that_is_larger_than_its_disk_evicts(make: Any, size: int) -> None:
    cache = make()
    for number in range(60 * MIB // size if size > 1000 else 60_000):
        assert cache.set(f"k{number}", os.urandom(size))
    assert cache.get(f"k{number}") is not None
    assert cache.delete(f"k{number}") is True
    cache.clear()
    assert cache.set("after", 1) and cache.get("after") == 1


@pytest.mark.parametrize("size", [50_000, 300])
@pytest.mark.exhaustive
def test_cache_keeps_working_when_other_programs_fill_the_disk(make: Any, disk: Path, size: int) -> None:
    cache = make()
    for number in range(8 * MIB // size):
        cache.set(f"k{number}", os.urandom(size))
    fill(disk)
    for number in range(3_000):
        assert cache.set(f"n{number}", os.urandom(size))
        assert cache.get(f"n{number}") is not None
    assert cache.delete(f"n{number}") is True
    cache.shutdown()
    assert cache.set("again", 1)
    cache.clear()
    assert cache.get("again") is None and cache.set("after", 1)


@pytest.mark.parametrize("seed", range(3))
def test_small_records_are_evicted_in_commits_that_fit_a_full_disk(make: Any, disk: Path, seed: int) -> None:
    random.seed(seed)
    cache = make()
    for start in range(0, 28_000, 20):
        cache.set_many({f"k{number}": os.urandom(300) for number in range(start, start + 20)})
    fill(disk)
    for number in range(600):
        if number % 50 == 0:
            cache._alias_state.engine.store.fit_to_disk()  # as upkeep does each second
        assert cache.set(f"n{number}", os.urandom(300))
    assert shutil.disk_usage(disk).free > 0, "eviction has used up the reserve, so the next commit may not fit"


@pytest.mark.exhaustive
def test_kept_records_on_a_full_disk_can_be_deleted_again_and_again(make: Any, disk: Path) -> None:
    cache = make(evictable=False)
    cache.set("first", 1)
    for _ in range(3):
        number = 0
        with pytest.raises(NoSpace, match="Nothing was written"):
            while True:
                cache.set(f"k{number}", os.urandom(5_000))
                number += 1
        fill(disk)
        assert cache.get("first") == 1 and number > 100
        for index in range(number):
            assert cache.delete(f"k{index}") is True
        assert cache.set("first", 1)
        cache.shutdown()


def test_clear_works_on_a_disk_without_a_free_block(make: Any, disk: Path) -> None:
    cache = make(evictable=False)
    cache.set_many({f"k{number}": os.urandom(300) for number in range(30_000)})
    fill(disk)
    cache.clear(everything=True)
    assert cache.get("k1") is None and cache.set("next", 1)
    fill(disk)
    assert cache.set("after", 1) and cache.delete("after")


@pytest.mark.exhaustive
def test_large_values_leave_room_for_others_and_for_a_clear(make: Any) -> None:
    cache = make()
    for number in range(25_000):
        cache.set(f"small{number}", os.urandom(1_000))
    for number in range(12):
        assert cache.set(f"large{number}", os.urandom(2_000_000))
    for number in range(20):
        assert cache.set(f"page{number}", os.urandom(20_000))
    assert cache.clear() > 20
    assert cache.set("large", os.urandom(2_000_000))


def test_eviction_shrinks_its_commits_to_fit_the_disk(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"max_bytes": 8 * MIB}})
    for start in range(0, 20_000, 50):
        cache.set_many({f"k{number}": os.urandom(300) for number in range(start, start + 50)})
    commit, refused = Store._commit, []

    def commit_small(store: Store, context: Any, *arguments: Any) -> None:
        if context.touched > 40:
            refused.append(context.touched)
            raise lmdb.DiskError("mdb_txn_commit: No space left on device")
        commit(store, context, *arguments)

    with monkeypatch.context() as patched:
        patched.setattr(Store, "_commit", commit_small)
        assert all(cache.set(f"n{number}", os.urandom(300)) for number in range(1_000))
    assert refused and cache.get("n999") is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    "call", [("delete_pattern", "*page*"), ("prune", "page"), ("clear",)], ids=lambda call: call[0]
)
def test_values_in_pieces_are_deleted_on_a_full_disk(make: Any, disk: Path, call: tuple[str, ...]) -> None:
    cache = make(durability="none")
    make(durability="none", evictable=False).set("order", 1)
    for _ in range(1_600):  # deleting 1,000 of them changes more pages than the reserve has
        cache.set(f"page{random.random()}", os.urandom(9_900))
    fill(disk)
    getattr(cache, call[0])(*call[1:])
    assert cache.keys("*") == ["order"]


@pytest.mark.slow
@pytest.mark.parametrize("evictable", [True, False])
def test_a_full_disk_takes_new_values_before_a_clear_has_freed_its_rows(
    make: Any, disk: Path, monkeypatch: pytest.MonkeyPatch, evictable: bool
) -> None:
    monkeypatch.setattr(clearing, "FREEING_S", 0)
    monkeypatch.setattr(Maintenance, "_free_leftovers", lambda self: None)
    cache, writer = make(durability="none"), make(durability="none", evictable=evictable)
    for number in range(400):
        cache.set(f"page{number}", os.urandom(30_000), 3_600)
    fill(disk)
    assert cache.clear() == 400
    values = {f"new{number}": os.urandom(30_000 if evictable else 3_000) for number in range(250)}
    for key, value in values.items():
        writer.set(key, value)
    assert writer.get_many(values) == values


def cache_pages(cache: KeyspaceCache, sessions: KeyspaceCache, draw: random.Random, rounds: int) -> None:
    """Overwrite a part of the cache, and scatter non-evictable records between its pages."""
    for _ in range(rounds):
        cache.set_many({f"page{draw.random()}": draw.randbytes(draw.randrange(20_000)) for _ in range(16)})
        sessions.set(f"session{draw.randrange(200)}", bytes(3_000))


@pytest.mark.slow
@pytest.mark.parametrize(("durability", "put", "take"), [("commit", "set", "pop"), ("interval", "rpush", "lpop")])
def test_large_kept_values_fit_beside_a_full_cache(make: Any, durability: str, put: str, take: str) -> None:
    options, draw = {"max_bytes": 16 * MIB, "durability": durability}, random.Random(1)
    cache, kept, values = make(**options), make(**options, evictable=False, database=1), {}
    cache_pages(cache, kept, draw, 300)
    for number in range(30):
        cache_pages(cache, kept, draw, 16)
        values[number] = draw.randbytes(draw.randrange(MIB // 2, MIB))
        getattr(kept, put)(number, values[number])
        if number >= 2:
            assert getattr(kept, take)(number - 2) == values.pop(number - 2)
        assert cache.status()["used_bytes"] > 11 * MIB, "the cache was given up"
    for alias in (cache, kept):
        keys = alias.list_keys("page") + alias.list_keys("session")
        assert len(alias.get_many(keys)) == len(keys) > 100


@pytest.mark.slow
def test_cached_values_give_way_when_other_programs_fill_the_disk(make: Any, disk: Path) -> None:
    cache, kept = make(durability="commit"), make(durability="commit", evictable=False, database=1)
    cache_pages(cache, kept, random.Random(1), 70)
    fill(disk)
    for number in range(12):
        assert kept.set(number, bytes(400_000))


@pytest.mark.parametrize("durability", ["commit", "interval"])
def test_a_kept_write_that_the_disk_always_refuses_raises(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, durability: str
) -> None:
    options = {"max_bytes": 8 * MIB, "durability": durability}
    cache, kept = (KeyspaceCache(store_folder, {"OPTIONS": options | {"evictable": flag}}) for flag in (True, False))
    cache_pages(cache, kept, random.Random(1), 40)
    commit = Store._commit

    def refuse_kept(store: Store, context: Any, *arguments: Any) -> None:
        if context.kept:
            context.txn = mock.Mock(wraps=context.txn, **{"commit.side_effect": lmdb.DiskError("No space left")})
        commit(store, context, *arguments)

    with monkeypatch.context() as patched, pytest.raises(NoSpace, match="Nothing was written"):
        patched.setattr(Store, "_commit", refuse_kept)
        kept.set("report", bytes(200_000))
    assert kept.get("report") is None and len(cache.list_keys("page")) > 200


def test_the_state_file_can_be_written_on_a_full_disk(disk: Path) -> None:
    store = Store(str(disk / "store"), helpers.small_options())
    helpers.put(store, b"k")
    store.fit_to_disk()
    fill(disk)
    store.folder.mark_clean()
    assert json.loads((disk / "store" / "keyspace.json").read_text())["clean"] is True
    store.shutdown()


DURABLE_WRITER = """
import itertools, os, signal, sys
from django.conf import settings
settings.configure()
from django_keyspace.backend import DurableCache
from django_keyspace.exceptions import NoSpace
folder, max_bytes, name = sys.argv[1:]
records = DurableCache(folder, {"OPTIONS": {"max_bytes": max_bytes, "timeout_ms": 60_000}})
for number in itertools.count():
    try:
        records.set(f"{name}:{number}", os.urandom(30_000))
    except NoSpace:
        break
    print(f"{name}:{number}", flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["the disk", "max_bytes"])
def test_durable_writers_that_run_out_of_room_lose_nothing_and_can_delete(disk: Path, limit: str) -> None:
    folder = disk / "store"
    max_bytes = 1024 * MIB if limit == "the disk" else 4 * MIB
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    writers = [
        subprocess.Popen([sys.executable, "-c", DURABLE_WRITER, folder, str(max_bytes), name], **pipes)
        for name in "abcd"
    ]
    outputs = [writer.communicate() for writer in writers]
    assert not any("Traceback" in errors for _, errors in outputs), outputs
    acknowledged = [key for keys, _ in outputs for key in keys.split()]
    assert len(acknowledged) > 50
    # The next boot returns to the checkpoint.
    state = json.loads((folder / "keyspace.json").read_text())
    (folder / "keyspace.json").write_text(json.dumps(state | {"boot_id": "another"}).ljust(4096))
    if limit == "the disk":
        fill(disk)
    records = DurableCache(str(folder), {"OPTIONS": {"max_bytes": max_bytes}})
    try:
        assert all(map(records.has_key, acknowledged))
        assert all(map(records.delete, acknowledged))
        assert records.set("later", bytes(30_000))
    finally:
        records.shutdown()
