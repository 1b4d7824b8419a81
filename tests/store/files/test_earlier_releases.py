"""Processes of earlier releases use the same folder, as during a deployment."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import UncleanStore
from django_keyspace.store.files import startup
from tests.earlier_releases import RELEASES, release_source
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import MIB, got, put

PROGRAM = """
import sys
from django_keyspace.store import Store, StoreOptions
store = Store(sys.argv[1], StoreOptions(databases=2))
store._maintenance.start = lambda: None
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except Exception as error:
        print(type(error).__name__, flush=True)
"""
INCR = ("incr", 0, b"n", 1, 0, None, 4)


@pytest.fixture(scope="module", params=RELEASES)
def source(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return release_source(request.param, tmp_path_factory.mktemp("release"))


@pytest.fixture
def old(source: Path, tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    environment = os.environ | {"PYTHONPATH": str(source)}
    with subprocess.Popen([sys.executable, "-c", PROGRAM, tmp_path], cwd=source, env=environment, **pipes) as process:
        yield process


def ask(process: subprocess.Popen[str], expression: str) -> str:
    print(expression, file=process.stdin, flush=True)
    return process.stdout.readline().strip()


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
    assert store.recover_slice() is None
    assert ask(old, "store.read('exists', 0, b'cached'), store.read('exists', 0, b'kept')") == "(False, True)"
    store.shutdown()
