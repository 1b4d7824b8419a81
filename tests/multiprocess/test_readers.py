"""The reader table: slots of dead processes are freed, and the package never opens LMDB's files itself."""

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import StorageError


def test_readers_table_full_of_dead_readers_is_cleared_and_the_read_done(fleet, folder):
    cache = KeyspaceCache(folder, {"TIMEOUT": None})
    cache.set("key", "value")
    reader = fleet.start("storing.take_all_reader_slots", folder=folder)
    assert reader.hear() == 2048
    with pytest.raises(StorageError, match=r"reader slots of .* are taken by running processes"):
        cache.get("key")

    reader.kill()
    assert cache.get("key") == "value"
    assert cache.set("key", "another")
    store = cache._alias_state.engine.store
    assert store.check_readers() == 0
    cache.shutdown()


def test_no_use_of_the_store_drops_the_locks_of_lmdb(fleet, folder):
    """Closing any descriptor of ``lock.mdb`` would."""
    assert "BlockingIOError" in fleet.run("storing.use_and_probe_lock", folder=folder)
