"""Processes of earlier releases use the same folder, as during a deployment."""

import os
import subprocess
from pathlib import Path

import pytest

from django_keyspace.exceptions import UncleanStore
from django_keyspace.store.repair import startup
from django_keyspace.store.stores.replicated import ReplicatedStore
from tests.store import logged
from tests.store.earlier_process import ask
from tests.store.earlier_process import old as old
from tests.store.earlier_process import source as source
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import MIB, got, page_rows, put, val
from tests.support.earlier_releases import RELEASES

CACHE = """
from django.conf import settings
from django_keyspace.backend import KeyspaceCache
settings.configure(SECRET_KEY="k" * 50)
cache = KeyspaceCache(sys.argv[1], {})
"""
MEMBER = """
from types import SimpleNamespace as Logged
from django_keyspace.store.replicated import ReplicatedStore
member = ReplicatedStore(sys.argv[1] + "/theirs", StoreOptions("none", databases=2, replicated=True))
"""
INCR = ("incr", 0, b"n", 1, 0, None, 4)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["73b7dc9", "ebdcdf1"], indirect=True)
def test_an_earlier_release_misses_values_in_pieces_and_frees_them(old: subprocess.Popen[str], tmp_path: Path) -> None:
    store, page = make(tmp_path), os.urandom(50_000)
    put(store, b":1:order", page, kept=True)
    assert ask(old, f"exec({CACHE!r})") == "None" and ask(old, "len(cache.get('order'))") == "50000"
    for call in ("delete('k')", "set('k', 1)", "add('k', 1)", "get_or_set('k', 1)", "prune('k')", "clear()"):
        put(store, b":1:k", page)
        assert ask(old, "cache.get('k'), cache.get_many(['k']), cache.has_key('k')") == "(None, {}, False)"
        ask(old, f"cache.{call}")
        assert got(store, b":1:k") == (b"1" if "1" in call else None) and not page_rows(store), call
    store.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["ebdcdf1"], indirect=True)
def test_both_releases_apply_an_old_entry_to_pieces_alike(old: subprocess.Popen[str], tmp_path: Path) -> None:
    """A member may hold pieces and still get old entries, after a downgrade or in a cluster that began as a single node."""
    page = bytes(20_000)
    ours, theirs = (ReplicatedStore(str(tmp_path / name), logged.options()) for name in ("ours", "theirs"))
    for store in (ours, theirs):
        logged.write(
            store, *(logged.set_call(key, page) for key in (b"a", b"b", b"c")), logged.once(("remove", 0, b"c"))
        )
    theirs.end("the earlier release takes over")
    calls = [
        *((name, 0, b"a") for name in ("get", "length", "exists", "ttl")),
        ("get_many", 0, [b"a"]),
        ("list", 0, b"", b"", False, True, 9, True),
        ("incr", 0, b"a", 1, None, None, 0),
        ("append", 0, b"a", val(b"x"), None),
        ("cas", 0, ("value", b"a", None, page), None, None),
        ("rename", 0, b"a", b"d"),
        ("remove", 0, b"b"),
        logged.set_call(b"e", page),
        ("get", 0, b"e"),
    ]
    entry = logged.Logged(2, 0, [("once", logged.session_id(), 2, 2, False, ("batch", calls), None)], 3)
    assert ask(old, f"exec({MEMBER!r})") == "None"
    assert ask(old, f"member.apply_entries([{entry}]), member.digest()") == str(
        (ours.apply_entries([entry]), ours.digest())
    )
    ours.end("the test is over")


def test_compaction_waits_until_the_earlier_release_has_left(old: subprocess.Popen[str], tmp_path: Path) -> None:
    assert ask(old, "store.write('set', 0, b'x', (1, 4, bytes(7 << 20)), None, 'always')") == "True"
    assert ask(old, "store.write('delete', 0, b'x')") == "True"
    store = make(tmp_path, max_bytes=MIB)
    file = store.folder.identity()
    for number in range(1, 20, 2):
        put(store, b"k", bytes(10_000))
        assert (store.write(*INCR), ask(old, f"store.write{INCR}")) == (number, str(number + 1))
    assert store.folder.identity() == file
    ask(old, "store.shutdown()")
    store._opened().outgrown_bytes = 0
    put(store, b"k", bytes(20_000))
    assert store.folder.identity() != file and got(store, b"n") == b"20"
    store.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("has_left", [False, True])
def test_an_earlier_release_suspends_checkpoints(old: subprocess.Popen[str], tmp_path: Path, has_left: bool) -> None:
    store = make(tmp_path)
    put(store, b"kept", kept=True)
    assert store.folder.refresh().clean is None
    assert ask(old, f"store.write{INCR}") == "1"
    assert store.folder.refresh().clean is False
    if has_left:
        ask(old, "store._close()")
    store._maintenance.tick()
    assert store.write(*INCR) == 2
    ask(old, "store._close()")
    cut_power(store)
    if has_left:
        assert (got(store, b"kept"), got(store, b"n")) == (b"v", None)
    else:
        with pytest.raises(UncleanStore):
            store._opened()
    store.shutdown()


def test_an_earlier_release_refuses_a_store_that_needs_its_checkpoint(
    old: subprocess.Popen[str], tmp_path: Path
) -> None:
    store = make(tmp_path)
    store.folder._boot = "an earlier boot"
    put(store, b"kept", kept=True)
    store._close()
    assert ask(old, "store.read('get', 0, b'kept')") == "UncleanStore"


@pytest.mark.slow
@pytest.mark.parametrize("source", [*RELEASES, "e123679"], indirect=True)
def test_an_earlier_release_refuses_a_store_until_its_dropped_records_are_deleted(
    old: subprocess.Popen[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "_FIRST_SLICE_RECORDS", 0)
    store = make(tmp_path)
    store.folder._boot = "an earlier boot"
    put(store, b"kept", kept=True)
    put(store, b"cached")
    store.sync()
    store._close()
    store.folder._boot = None
    assert got(store, b"cached") is None
    assert ask(old, "store.read('get', 0, b'cached')") == "ForeignStore"
    while store.recover_slice():
        pass
    assert ask(old, "store.read('exists', 0, b'cached'), store.read('exists', 0, b'kept')") == "(False, True)"
    store.shutdown()
