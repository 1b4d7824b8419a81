"""A quiet store is marked clean soon only if a power cut would cost it records, since the next write pays for that."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from django_keyspace.store import Store
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import got, put
from tests.support.doc_pages import ROOT


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make(tmp_path / "store")
    put(store, b"order", kept=True)
    store.protect_commits()
    yield store
    store._close()


def idle(store: Store, seconds: int) -> None:
    for _ in range(seconds):
        store._maintenance.tick()


def test_a_store_of_durable_records_is_marked_clean_after_ten_minutes(store: Store) -> None:
    idle(store, 590)
    assert store.folder.refresh().clean is None
    idle(store, 20)
    assert store.folder.refresh().clean is True


@pytest.mark.parametrize(
    "put_at_risk",
    [lambda store: put(store, b"cached"), Store.note_unsynced_write],
    ids=["an evictable record", "a write that did not wait for its sync"],
)
def test_a_store_that_a_power_cut_would_harm_is_marked_clean_after_seconds(
    store: Store, put_at_risk: Callable[[Store], object], caplog: pytest.LogCaptureFixture
) -> None:
    put_at_risk(store)
    cached = got(store, b"cached")
    idle(store, 5)
    cut_power(store)
    assert (got(store, b"order"), got(store, b"cached")) == (b"v", cached)
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the simulation reads /proc")
def test_simulated_power_cuts_before_and_after_the_ten_minutes() -> None:
    command = [sys.executable, "-m", "tests.store.environment.quiet_power_cuts"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert counts.pop("at a commit or a sync") > 50
    assert set(counts) == {*(f"after {pause_s} s, covered" for pause_s in (0, 7, 60, 590)), "after 610 s, clean"}
