"""The file stays small with idle readers. Full stores and full disks give clear errors and recover."""

import os
import subprocess
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import NoSpace
from django_keyspace.store.environment.checkpoints import Checkpoints
from django_keyspace.store.stores.maintenance import Maintenance

MIB = 1 << 20


@pytest.fixture
def make_cache(folder):
    """A cache of this process on the test's folder."""
    made = []

    def make(**options):
        cache = KeyspaceCache(folder, {"TIMEOUT": None, "OPTIONS": options})
        made.append(cache)
        return cache

    yield make
    for cache in made:
        cache.shutdown()


def _file_bytes(folder: str) -> int:
    return os.path.getsize(Path(folder) / "data.mdb")


def test_idle_readers_do_not_grow_the_file(fleet, folder, make_cache, monkeypatch):
    # The upkeep is a reader too, and the file would grow while a busy machine pauses its thread.
    monkeypatch.setattr(Maintenance, "start", lambda self: None)
    cache = make_cache()
    cache.set_many({f"key{number}": b"x" * 100 for number in range(1000)})
    for number in range(200):  # allocates the pages that overwriting cycles through
        cache.set(f"key{number}", b"y" * 100)
    before = _file_bytes(folder)
    readers = [fleet.start("storing.read_and_idle", folder=folder) for _ in range(2)]
    for reader in readers:
        assert reader.hear() == "idle"
    own = cache.iter_keys("key*")
    next(own)

    for number in range(2000):
        cache.set(f"key{number % 1000}", b"z" * 100)

    assert _file_bytes(folder) <= 2 * before
    assert len(list(own)) == 999
    for reader in readers:
        reader.tell("go on")
        assert reader.result() == 1000


@pytest.mark.stress
@pytest.mark.exhaustive
def test_full_cache_evicts_and_never_fails(fleet, folder, make_cache):
    options = {"max_bytes": 2 * MIB, "timeout_ms": 30_000}
    actors = [fleet.start("storing.fill", folder=folder, name=name, count=5000, options=options) for name in "abcd"]
    told = [actor.result() for actor in actors]

    assert [each["errors"] for each in told] == [{}] * 4
    assert sum(each["written"] for each in told) * 3000 > 3 * options["max_bytes"]  # it was full several times over
    cache = make_cache(**options)
    status = cache.status()
    assert status["used_bytes"] <= options["max_bytes"] * 1.25
    assert status["records"] > 100
    assert _file_bytes(folder) < 4 * options["max_bytes"]


@pytest.mark.slow
def test_a_durable_write_succeeds_if_another_process_outgrows_the_map_before_its_sync(
    fleet, folder, make_cache, monkeypatch
):
    options = {"map_bytes": MIB, "value_bytes_max": 64 << 10, "evictable": False}
    cache = make_cache(**options)
    cache.set("first", 1)
    take = Checkpoints.take

    def grow_and_take(checkpoints, *arguments):
        monkeypatch.setattr(Checkpoints, "take", take)
        filler = fleet.start("storing.fill", folder=folder, name="a", count=600, options=options)
        assert filler.result()["errors"] == {}
        return take(checkpoints, *arguments)

    monkeypatch.setattr(Checkpoints, "take", grow_and_take)
    cache.set("second", 2)
    assert _file_bytes(folder) > MIB and cache.get("second") == 2


@pytest.mark.slow
@pytest.mark.parametrize("max_bytes", [64 * MIB, 1 << 50], ids=["large disk", "small disk"])
def test_the_upkeep_of_an_idle_process_follows_a_map_that_another_has_outgrown(
    fleet, folder, make_cache, monkeypatch, max_bytes
):
    monkeypatch.setattr(Maintenance, "start", lambda self: None)
    options = {"map_bytes": MIB, "max_bytes": max_bytes, "value_bytes_max": 64 << 10}
    cache = make_cache(**options)
    cache.set("first", 1)
    filler = fleet.start("storing.fill", folder=folder, name="a", count=600, options=options)
    assert filler.result()["errors"] == {}
    store = cache._alias_state.engine.store

    store._maintenance.tick()

    assert store.last_revision() > 600


@pytest.mark.stress
@pytest.mark.parametrize("map_bytes", [MIB, 64 * MIB])
@pytest.mark.exhaustive
def test_full_key_value_store_raises_no_space_and_recovers_after_deletes(fleet, folder, make_cache, map_bytes):
    options = {"max_bytes": 2 * MIB, "map_bytes": map_bytes, "value_bytes_max": 64 << 10, "evictable": False}
    options["timeout_ms"] = 30_000
    actors = [fleet.start("storing.fill", folder=folder, name=name, count=1000, options=options) for name in "abc"]
    told = [actor.result() for actor in actors]
    assert {word for each in told for word in each["errors"]} == {"NoSpace"}

    cache = make_cache(**options)
    keys = cache.list_keys()
    assert all(cache.get(key) is not None for key in keys[:50])
    for _ in range(3):  # full, emptied, full again: it never wedges
        with pytest.raises(NoSpace, match="max_bytes"):
            for number in range(2000):
                cache.set(f"more{number}", os.urandom(6000))
        keys = cache.list_keys()
        for key in keys[: len(keys) // 2]:
            assert cache.delete(key)
        assert cache.set("after", "room")
        assert cache.get("after") == "room"


def _assert_survived(told: dict) -> None:
    error, first, stored, after, reopened = told["told"]
    assert error.split(":")[0] in ("NoSpace", "StorageError"), told
    assert "Nothing was" in error, told
    assert told["written"] > 20 and told["missing"] == 0, told
    assert (first, stored, after, reopened) == ("here", "True", "room", "room"), told


def test_file_size_limit_gives_a_clear_error_and_recovers(fleet, folder):
    _assert_survived(fleet.run("storing.fill_limited_file", folder=folder))


@pytest.fixture
def small_disk(tmp_path):
    """A disk of four megabytes."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", disk], capture_output=True, check=False)
    if mounted.returncode != 0:
        pytest.skip("mounting a small disk is not allowed here")
    yield disk
    subprocess.run(["umount", "-l", disk], check=True)


def test_full_disk_gives_a_clear_error_serves_reads_and_recovers(fleet, small_disk):
    ballast = small_disk / "ballast"
    ballast.write_bytes(b"x" * 2 * MIB)
    told = fleet.run("storing.fill_disk", folder=str(small_disk / "store"), ballast=str(ballast))

    _assert_survived(told)
    assert told["told"][0].startswith("NoSpace: ") and " disk " in told["told"][0], told
