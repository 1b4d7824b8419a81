"""A store with non-evictable records returns to its last checkpoint after a power cut."""

import errno
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.client import embedded
from django_keyspace.exceptions import StorageError, UncleanStore, UnknownOutcome
from django_keyspace.operations.durability import SyncRule
from django_keyspace.store import Store, clock
from django_keyspace.store.concurrency.reader_table import _PIN_THREAD, ReaderTable
from django_keyspace.store.environment import checkpoints
from django_keyspace.store.files import checkpoint_file, folder
from django_keyspace.store.files.checkpoint_file import Checkpoint, read_checkpoint, save_checkpoint
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, STATE_FILE
from tests.store.environment.power_cuts import records
from tests.store.files.helpers import cut_power, make, next_id
from tests.store.helpers import MIB, got, put, val
from tests.support.earlier_releases import LAST_RELEASE, release_source

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="the simulation reads /proc")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make(tmp_path / "store", max_bytes=16 * MIB)
    put(store, b"cached")
    put(store, b"synced", kept=True)
    store.sync()
    yield store
    store._close()


def simulate(*flags: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.store.environment.power_cuts", *flags]
    return subprocess.run(command, capture_output=True, text=True, check=False, cwd=Path(__file__).parents[3])


@on_linux
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [8, pytest.param(20, marks=pytest.mark.exhaustive)])
def test_simulated_power_cuts(seed: int) -> None:
    done = simulate("--cuts", "200", "--seed", str(seed))
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    faults = ("kills", "freezes", "interrupts", "endings")
    assert min(counts[name] for name in ("rolled back", "cuts during recovery", "slices of recovery", *faults)) > 5


@on_linux
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_simulated_power_cuts_after_failed_syncs() -> None:
    done = simulate("--cuts", "200", "--failing-syncs")
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert min(counts[name] for name in ("failed syncs", "durable writes", "kills")) > 5


@on_linux
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_simulated_power_cuts_beside_a_worker_of_the_last_release(tmp_path: Path) -> None:
    done = simulate("--cuts", "100", "--beside", str(release_source(LAST_RELEASE, tmp_path)))
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["durable writes"] > 5


@pytest.mark.slow
@on_linux
def test_the_simulation_fails_without_pins() -> None:
    assert "AssertionError" in simulate("--cuts", "50", "--without-pins").stderr


def test_recovery_keeps_synced_records_and_logs_the_checkpoint(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    put(store, b"lost", kept=True)
    cut_power(store)
    assert store.folder.refusal() is None
    assert records(store) == {b"synced": b"v"}
    assert "back at its checkpoint of 20" in caplog.text and "1 evictable" in caplog.text


def test_revisions_and_ids_are_not_reused_with_a_wrong_clock(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: 1000)
    for count in (1, 1, 5000):
        last_id = max(next_id(store, count), next_id(store), next_id(store))
        revision = store.read("status")["revision"]
        cut_power(store)
        assert store.read("status")["revision"] > revision
        assert last_id < next_id(store) <= last_id + 1000


def test_a_cache_has_no_checkpoint_and_starts_empty_at_a_higher_revision(tmp_path: Path) -> None:
    store = make(tmp_path)
    for _ in range(2):
        put(store, b"cached")
        store._maintenance.tick()
        revision = store.read("status")["revision"]
        assert not (tmp_path / CHECKPOINT_FILE).exists()
        cut_power(store)
        assert records(store) == {} and store.read("status")["revision"] > revision
    store.shutdown()


def test_databases_that_the_recovering_process_does_not_use_are_cleared(store: Store) -> None:
    store.write("set", 1, b"cached", val(b"v"), None, "always")
    store.sync()
    cut_power(store)
    narrow = make(Path(store.path), databases=1)
    narrow.folder._boot = store.folder._boot
    assert got(narrow, b"synced") == b"v"
    narrow.shutdown()
    assert records(store) == {b"synced": b"v"}


def test_a_retried_write_counts_once_whether_or_not_it_was_rolled_back(store: Store) -> None:
    session = clock.wall_ms().to_bytes(8, "big") + bytes(16)

    def count(sequence: int, again: bool) -> Any:
        return store.write("once", session, sequence, 1, again, ("incr", 0, b"n", 1, 0, None, 0), None)

    count(1, False)
    store.sync()
    count(2, False)
    cut_power(store)
    assert [count(1, True), count(2, True), count(2, True)] == [1, 2, 2]


@pytest.mark.parametrize("fault", ["missing", "torn", "outdated"])
def test_doubtful_checkpoint_is_refused(store: Store, fault: str) -> None:
    file, data = Path(store.path, CHECKPOINT_FILE), Path(store.path, DATA_FILE)
    earlier = file.read_bytes()
    for _ in range(10):
        put(store, b"later", kept=True)
        store.sync()
    {
        "missing": file.unlink,
        "torn": lambda: file.write_bytes(earlier[:40] + file.read_bytes()[40:]),
        "outdated": lambda: file.write_bytes(earlier),
    }[fault]()
    cut_power(store)
    before = data.read_bytes()
    with pytest.raises(UncleanStore, match="keyspace_salvage"):
        store._opened()
    assert data.read_bytes() == before


def fail_to_save(*_: object) -> None:
    raise OSError(errno.EIO, "Input/output error")


def test_a_write_that_needs_a_checkpoint_is_refused_while_checkpoints_fail(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as broken:
        broken.setattr(checkpoints, "save_checkpoint", fail_to_save)
        with pytest.raises(UnknownOutcome):
            next_id(store)
        with pytest.raises(StorageError, match="takes no writes until its disk syncs"):
            next_id(store)
    assert store.folder.refresh().clean is None
    put(store, b"lost", kept=True)
    cut_power(store)
    assert records(store) == {b"synced": b"v"} and next_id(store) == 1000


def test_an_id_of_a_new_block_is_not_handed_out_if_its_checkpoint_fails(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert next_id(store, 999) == 999
    with monkeypatch.context() as broken:
        broken.setattr(checkpoints, "save_checkpoint", fail_to_save)
        with pytest.raises(UnknownOutcome, match="a power cut may undo it"):
            next_id(store)
    cut_power(store)
    assert next_id(store) == 1000


@pytest.mark.parametrize("is_fast_path", [True, False])
def test_a_write_with_commit_is_not_acknowledged_if_its_checkpoint_fails(
    store: Store, monkeypatch: pytest.MonkeyPatch, is_fast_path: bool
) -> None:
    store._close()
    monkeypatch.setattr(folder.Folder, "is_in_use", lambda _: True)  # by a worker with "interval"
    store = make(Path(store.path), durability="commit", max_bytes=16 * MIB)
    put(store, b"first", kept=True)
    with monkeypatch.context() as broken:
        broken.setattr(store._maintenance, "is_running", is_fast_path)
        broken.setattr(checkpoints, "save_checkpoint", fail_to_save)
        with pytest.raises(UnknownOutcome, match="a power cut may undo it"):
            put(store, b"lost", kept=True)
    monkeypatch.undo()
    cut_power(store)
    assert records(store) == {b"synced": b"v", b"first": b"v"}
    store._close()


def test_an_id_is_handed_out_if_a_signal_handler_closes_the_store_before_its_checkpoint(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    interrupted = store._opened().checkpoints

    def close_and_catch_up() -> bool:
        monkeypatch.undo()
        store.shutdown()
        return interrupted.catch_up()

    monkeypatch.setattr(interrupted, "catch_up", close_and_catch_up)
    assert next_id(store) == 1
    cut_power(store)
    assert next_id(store) == 1000


def test_without_a_pin_each_write_takes_a_checkpoint(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReaderTable, "pin", lambda *_: False)
    for number in range(10):
        put(store, b"k", b"%d" % number, kept=True)
    cut_power(store)
    assert got(store, b"k") == b"8"


def pinned(store: Store) -> list[str]:
    """Return the transaction in each slot for pins."""
    return [row.split()[2] for row in store.reader_table()[0].splitlines() if f" {_PIN_THREAD:x} " in row]


def pins_of_a_write(store: Store, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    seen: list[str] = []
    commit = store._commit
    with monkeypatch.context() as patch:
        patch.setattr(store, "_commit", lambda *arguments: (seen.extend(pinned(store)), commit(*arguments)))
        put(store, b"k")
    return seen


def fork_a_child_that_closes_the_store(store: Store) -> None:
    if not (child := os.fork()):
        store.handle.after_fork(announced=True)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("event", ["nothing", "resize", "fork", "failed write"])
def test_a_process_pins_in_one_slot_and_only_while_it_writes(
    store: Store, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    put(store, b"k")
    checkpoint = str(read_checkpoint(store.folder.file(CHECKPOINT_FILE)).transaction)
    if event == "resize":
        store.handle.resize(2**30)
    elif event == "fork":
        fork_a_child_that_closes_the_store(store)
    elif event == "failed write":
        with pytest.raises(TypeError):
            store.write("incr", 0, b"n")
    assert pinned(store) == ([] if event == "resize" else ["-"])
    with store.snapshot() as snapshot:  # may get the slot that the resize has freed, and must keep its own state
        assert pins_of_a_write(store, monkeypatch) == [checkpoint]
        assert f" {snapshot.txn.id()}\n" in store.reader_table()[0]
    assert pinned(store) == ["-"]


def test_a_reentrant_call_does_not_free_the_slot_that_is_being_reserved(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment, slots_seen = store._opened(), []
    readers, own_slots = environment.readers, environment.readers._own_slots

    def interrupted(table: Any) -> set[int]:
        slots_seen.append(found := own_slots(table))
        if len(slots_seen) == 2:  # the outer call has found its slot, and has not written to it yet
            readers.reserve_slot(environment.lmdb)
            assert own_slots(table) == found != set()
        return found

    monkeypatch.setattr(readers, "_own_slots", interrupted)
    readers.reserve_slot(environment.lmdb)
    assert len(slots_seen) == 2 and pinned(store) == ["-"]


@pytest.mark.parametrize("by", ["upkeep", "opening"])
def test_the_writes_of_a_killed_process_get_a_checkpoint(store: Store, by: str) -> None:
    put(store, b"last", kept=True)
    for step in [store.repair_checkpoint] * 2 if by == "upkeep" else [store._close, store._opened]:
        step()
    cut_power(store)
    assert got(store, b"last") == b"v"


def test_a_pool_workers_increment_of_a_kept_counter_survives_a_power_cut(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedded, "ends_without_notice", lambda: True)
    engine = embedded.EmbeddedEngine(store, sync_rule=SyncRule.NEVER)
    assert [engine.write("incr", 1, b"n", 1, 0, None, 0) for _ in range(2)] == [1, 2]
    cut_power(store)
    assert store.write("incr", 1, b"n", 1, 0, None, 0) == 3


def test_the_first_kept_record_may_be_a_large_one(tmp_path: Path) -> None:
    store = make(tmp_path, max_bytes=MIB)
    put(store, b"k", bytes(50_000), kept=True)
    assert store.folder.refresh().clean is None
    store.shutdown()


def test_checkpoints_keep_the_file_small(store: Store) -> None:
    for number in range(1000):
        put(store, b"k%d" % (number % 50), bytes(3000))
    assert os.path.getsize(store.folder.file(DATA_FILE)) < 1.6 * MIB


def test_checkpointed_store_survives_shrinking(store: Store) -> None:
    put(store, b"large", bytes(7 * MIB))
    store.write("delete", 0, b"large")
    store._close()
    small = make(Path(store.path), max_bytes=MIB)
    assert small.read("status")["file_bytes"] < MIB
    cut_power(small)
    assert got(small, b"synced") == b"v"
    small.shutdown()


def test_a_restored_copy_of_a_store_in_use_notes_its_first_unsynced_write(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store._close()
    store.folder.mark_clean()
    put(store, b"k")
    assert json.loads((tmp_path / STATE_FILE).read_text())["clean"] is False
    store.shutdown()


def test_slow_process_does_not_rewind_the_checkpoint(tmp_path: Path) -> None:
    path = str(tmp_path / CHECKPOINT_FILE)
    first, second, third = (Checkpoint(number, bytes(checkpoint_file.ROOTS_BYTES), bytes(28)) for number in (1, 2, 3))
    save_checkpoint(path, first, None)
    save_checkpoint(path, third, first)
    save_checkpoint(path, second, first)
    assert read_checkpoint(path) == third


def test_a_stored_checkpoint_of_format_1_is_recovered(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("checkpoint-1.zip"), tmp_path)
    store = make(tmp_path)
    assert records(store) == {b"synced": b"v"}
    store.shutdown()


def test_a_write_that_is_aborted_without_a_pin_does_not_disable_later_pins(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LMDB remembers the oldest reader that an aborted transaction saw, and trusts it in later ones."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    for number in range(8):
        put(store, b"k%d" % number, bytes(3000), kept=True)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(ReaderTable, "pin", lambda *_: False)
        patch.setattr(store, "_commit", interrupt)
        put(store, b"large", bytes(100_000))
    for number in range(8):
        put(store, b"later%d" % number, bytes(3000))
    cut_power(store)
    assert got(store, b"synced") == b"v"


def test_the_first_kept_record_waits_for_a_sync_that_an_interrupt_has_cut_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    store = make(tmp_path)
    put(store, b"cached")
    for owner, name in ((store.folder, "mark_clean"), (checkpoints, "save_checkpoint")):
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(owner, name, interrupt)
            put(store, b"kept", kept=True)
    cut_power(store)
    assert got(store, b"kept") is None
    store.shutdown()


def test_a_sync_makes_the_withdrawal_of_the_checkpoint_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, synced = make(tmp_path), []
    put(store, b"k", kept=True)
    store.folder.mark_dirty()  # as by a process that is frozen before it syncs the folder
    monkeypatch.setattr("django_keyspace.store.files.folder.sync_folder", synced.append)
    store.sync()
    assert synced == [str(tmp_path)]
    store.shutdown()


def test_revisions_continue_from_the_clock_however_many_commits_were_lost(store: Store) -> None:
    before_us = clock.wall_ms() * 1000
    cut_power(store)
    assert store.read("status")["revision"] > before_us


def test_revisions_are_not_reused_if_the_clock_is_behind_them(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "revision_floor", lambda log_ms=0: 0)
    for _ in range(5):
        put(store, b"lost", kept=True)
    revision = store.read("status")["revision"]
    cut_power(store)
    assert store.read("status")["revision"] > revision


def test_no_write_is_covered_until_the_state_file_is_durable(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: str) -> None:
        raise OSError(errno.EIO, "Input/output error")

    store.mark_clean()
    with monkeypatch.context() as patch:
        patch.setattr(folder, "sync_folder", fail)
        for _ in range(2):  # the second write finds the new state, which a power cut would undo
            with pytest.raises(StorageError, match="Input/output error"):
                put(store, b"k", kept=True)
    assert got(store, b"k") is None
    put(store, b"k", kept=True)
