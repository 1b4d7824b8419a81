"""A node's state machine: choosing and trusting the current store, and replacing it from a snapshot."""

import dataclasses
import errno
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from django_keyspace.exceptions import ConfigurationError, DamagedSnapshot, DiskFailed, StorageError
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.io.scheduler import LoopScheduler
from django_keyspace.node.log import served_member
from django_keyspace.node.state.entries import LoggedCalls
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.store import StoreOptions, WritableStore, forget_store, open_store
from django_keyspace.store.files import pacing
from django_keyspace.store.files.folder import DATA_FILE, boot_id
from django_keyspace.store.repair import compaction
from django_keyspace.store.stores import registry
from tests.node.journal.helpers import MEMBERS
from tests.node.state.helpers import NOW_MS, OPTIONS, Host, write
from tests.store.helpers import MIB, small_options, val
from tests.support.waiting import await_condition

WAIT_S = 30


def set_call(key: bytes, payload: bytes = b"v", expire: Any = None) -> Any:
    return ("set", 0, key, val(payload), expire, "always")


def has(machine: Machine, key: bytes) -> bool:
    return bool(machine.read(NOW_MS, "exists", 0, key))


def take_snapshot(machine: Machine, snapshots: SnapshotStore, **fields: Any) -> Snapshot:
    with machine.copy() as copy:
        made = Snapshot(copy.index, 1, MEMBERS, copy.log_ms, "c1")._replace(**fields)
        snapshots.build(made, copy)
    return made


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    host.close()
    left = [path for path in registry._stores if Path(path).is_relative_to(tmp_path.resolve())]
    assert not left, "a machine has left a store in the registry"


# --- Beginning and ending


def test_a_new_machine_has_no_store_until_it_begins(host: Host) -> None:
    machine = host.open()
    assert machine.is_trustworthy is False
    with pytest.raises(StorageError, match="no store yet"):
        machine.apply([])
    machine.begin()
    assert (machine.is_trustworthy, machine.applied_index, machine.log_ms) == (True, 0, 0)
    assert machine.apply([LoggedCalls(1, 0, ()), LoggedCalls(2, NOW_MS, [set_call(b"a")])]) == [[], [True]]
    assert (machine.applied_index, machine.log_ms) == (2, NOW_MS)
    assert has(machine, b"a")


@pytest.mark.parametrize(
    ("clean", "boot", "is_trusted"),
    [(True, "boot-1", True), (True, "boot-2", True), (False, "boot-1", True), (False, "boot-2", False)],
)
def test_store_is_trusted_in_the_same_boot_or_after_a_clean_close(
    host: Host, clean: bool, boot: str, is_trusted: bool
) -> None:
    machine = host.begun()
    write(machine, set_call(b"a"))
    machine.close(clean=clean)
    again = host.open(boot=boot)
    assert again.is_trustworthy is is_trusted
    if is_trusted:
        assert again.applied_index == 1 and has(again, b"a")
        write(again, set_call(b"b"))
        again.close(clean=False)
        assert host.open(boot=boot).applied_index == 2, "it notes that it is not clean any more"
        assert host.open(boot="boot-3").is_trustworthy is False
    else:
        again.begin()
        assert again.applied_index == 0 and not has(again, b"a")


def test_store_is_never_opened_after_a_power_cut(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = host.begun()
    write(machine, set_call(b"a"))
    snapshots = SnapshotStore(host.disk())
    snapshot = take_snapshot(machine, snapshots)
    machine.close(clean=False)
    Path(host.disk().path("store-1/data.mdb")).write_bytes(b"rubbish" * 10_000)
    opened: list[str] = []
    open_environment = WritableStore._open_environment

    def note(self: WritableStore) -> Any:
        opened.append(Path(self.path).name)
        return open_environment(self)

    monkeypatch.setattr(WritableStore, "_open_environment", note)
    again = host.open(boot="boot-2")
    again.install(snapshots, snapshot)
    assert has(again, b"a") and again.applied_index == snapshot.last_index
    assert opened == ["store-2"]
    assert host.disk().list() == ["generation.json", "snapshots", "store-2"]


def test_store_that_cannot_be_opened_is_rebuilt(host: Host) -> None:
    machine = host.begun()
    write(machine, set_call(b"a"))
    machine.close(clean=True)
    Path(host.disk().path("store-1/data.mdb")).write_bytes(b"rubbish" * 10_000)
    again = host.open()
    assert again.is_trustworthy is False
    again.begin()
    assert again.applied_index == 0


@pytest.mark.parametrize(
    ("options", "message"),
    [(OPTIONS, "different options"), (dataclasses.replace(OPTIONS, replicated=True), "already open")],
)
def test_a_store_that_others_use_in_this_process_is_left_alone(host: Host, options: StoreOptions, message: str) -> None:
    machine = host.begun()
    path = machine.store.path
    machine.close()
    other = open_store(path, options)
    try:
        with pytest.raises((StorageError, ConfigurationError), match=message):
            host.open()
        assert other.read("exists", 0, b"a") is False
    finally:
        forget_store(other)


def test_machines_of_one_process_have_equal_stores_at_equal_indices(host: Host) -> None:
    machines = [host.begun(f"n{number}") for number in range(5)]
    for index in range(1, 6):
        calls = [set_call(b"k%d" % index, expire=1_000), ("incr", 0, b"n", index, 0, None, 0)]
        assert [machine.apply([LoggedCalls(index, NOW_MS + index, calls)]) for machine in machines] == [
            [[True, sum(range(index + 1))]]
        ] * 5
        assert len({machine.digest() for machine in machines}) == 1
    write(machines[0], set_call(b"k"))
    assert len({machine.digest() for machine in machines}) == 2


def test_reads_and_upkeep_are_at_log_time(host: Host) -> None:
    machine = host.begun()
    write(machine, set_call(b"a", expire=1_000))
    assert machine.read(NOW_MS + 999, "exists", 0, b"a") is True
    assert machine.read(NOW_MS + 1_000, "exists", 0, b"a") is False
    assert machine.due(NOW_MS) == []
    assert machine.due(NOW_MS + 60_000) == [("sweep", 500)]
    machine.now_ms = lambda: NOW_MS + 1_000
    assert machine.store.read("exists", 0, b"a") is False
    snapshots = SnapshotStore(host.disk())
    machine.install(snapshots, take_snapshot(machine, snapshots))
    assert machine.store.read("exists", 0, b"a") is False, "the next store has the same clock"


def test_plan_lists_the_evictions_to_log(host: Host) -> None:
    machine = host.begun()
    value = val(b"x" * 2_000)
    write(machine, ("set_many", 0, [(b"k%04d" % number, value) for number in range(1_100)], None))
    calls = [set_call(b"new", bytes(100_000))]
    plan = machine.plan(calls, NOW_MS)
    assert plan.evict and plan.refusal is None
    assert write(machine, ("evict", plan.evict), *calls) == [len(plan.evict), True]
    kept = val(b"x" * 2_000, kept=True)
    write(machine, ("set_many", 0, [(b"k%04d" % number, kept) for number in range(1_100)], None))
    calls.append(("delete", 0, b"k0000"))
    plan = machine.plan(calls, NOW_MS)
    while plan.evict:
        write(machine, ("evict", plan.evict))
        plan = machine.plan(calls, NOW_MS)
    assert plan.refusal is not None, "what was evicted and came again is not on its way out"
    assert machine.growing(calls) == [True, False]


# --- Snapshots


def test_a_copy_is_the_store_at_one_index(host: Host) -> None:
    machine = host.begun()
    write(machine, set_call(b"a"))
    digest = machine.digest()
    snapshots = SnapshotStore(host.disk())
    with machine.copy() as copy:
        write(machine, set_call(b"b"), log_ms=NOW_MS + 5)
        assert (copy.index, copy.log_ms) == (1, NOW_MS)
        snapshot = Snapshot(copy.index, 1, MEMBERS, copy.log_ms, "c1")
        snapshots.build(snapshot, copy)
    other = host.begun("n2")
    other.install(snapshots, snapshot)
    assert (other.applied_index, other.log_ms, other.digest()) == (1, NOW_MS, digest)
    assert write(other, set_call(b"b"), log_ms=NOW_MS + 5) == [True]
    assert other.digest() == machine.digest()


def test_rule_35_installed_snapshot_replaces_the_current_store(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot, digest = take_snapshot(machine, snapshots), machine.digest()
    write(machine, set_call(b"b"))
    old = machine.store
    machine.install(snapshots, snapshot)
    assert (machine.applied_index, machine.digest(), machine.is_trustworthy) == (1, digest, True)
    assert has(machine, b"a") and not has(machine, b"b")
    for use in (lambda: old.read("exists", 0, b"a"), old.digest, lambda: old.copy().__enter__()):
        with pytest.raises(StorageError, match="replaced"):
            use()
    assert host.disk().list() == ["generation.json", "snapshots", "store-2"]
    machine.close(clean=False)
    assert host.open().applied_index == 1
    assert host.open(boot="boot-2").is_trustworthy is False, "an installed store was not synced"


def test_usage_scores_survive_a_snapshot_install(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    usage = machine.store._opened().usage
    usage.begin(OPTIONS.max_bytes, OPTIONS.max_bytes, NOW_MS)
    write(machine, set_call(b"k"))
    for _ in range(3):
        usage.note(0, b"k")
    score = usage.score(0, b"k")
    machine.install(snapshots, take_snapshot(machine, snapshots))
    assert machine.generation == 2 and machine.store._opened().usage.score(0, b"k") == score > 0


def test_a_snapshot_that_holds_another_index_stops_the_node(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot = take_snapshot(machine, snapshots, last_index=7)
    with pytest.raises(DamagedSnapshot, match="applied entry 1, not 7"):
        machine.install(snapshots, snapshot)


def test_a_damaged_snapshot_changes_nothing(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot = take_snapshot(machine, snapshots)
    path = Path(host.disk().path(f"snapshots/{snapshot.file_name}"))
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    with pytest.raises(DamagedSnapshot):
        machine.install(snapshots, snapshot)
    assert has(machine, b"a")
    assert write(machine, set_call(b"b")) == [True]
    assert host.disk().list() == ["generation.json", "snapshots", "store-1"]


def test_a_crash_before_the_old_store_is_removed_leaves_the_new_one(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot = take_snapshot(machine, snapshots)
    write(machine, set_call(b"b"))
    remove = HostDisk.remove

    def fail(self: HostDisk, name: str) -> None:
        if name == "store-1":
            raise DiskFailed("as if the process was killed")
        remove(self, name)

    with monkeypatch.context() as patch:
        patch.setattr(HostDisk, "remove", fail)
        with pytest.raises(DiskFailed):
            machine.install(snapshots, snapshot)
    assert host.disk().list() == ["generation.json", "snapshots", "store-1", "store-2"]
    machine.close(clean=False)
    again = host.open()
    assert again.applied_index == 1
    assert host.disk().list() == ["generation.json", "snapshots", "store-2"]


def test_install_asks_a_running_script_to_release_the_old_store(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot = take_snapshot(machine, snapshots)
    old, reading, seen = machine.store, threading.Event(), []

    def run_script() -> None:
        with old.snapshot() as state:
            reading.set()
            await_condition(state.is_wanted_back, WAIT_S)
            seen.append(state.txn.get(b"a", db=state.environment.databases[0]) is not None)

    thread = threading.Thread(target=run_script)
    thread.start()
    assert reading.wait(WAIT_S)
    machine.install(snapshots, snapshot)
    thread.join(WAIT_S)
    assert seen == [True]
    assert has(machine, b"a")


def test_reads_continue_while_stores_are_replaced(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot = take_snapshot(machine, snapshots)
    reads: list[Any] = []
    done = threading.Event()

    def read() -> None:
        try:
            while not done.is_set():
                reads.append(has(machine, b"a"))
        except BaseException as error:
            reads.append(error)

    thread = threading.Thread(target=read)
    thread.start()
    for _ in range(10):
        seen = len(reads)
        machine.install(snapshots, snapshot)
        await_condition(lambda seen=seen: len(reads) > seen, WAIT_S)  # type: ignore[misc]
    done.set()
    thread.join(WAIT_S)
    assert set(map(repr, reads)) == {"True"}
    assert host.disk().list() == ["generation.json", "snapshots", "store-11"]


def test_a_read_does_not_reopen_a_store_that_has_just_been_replaced(host: Host) -> None:
    machine, snapshots = host.begun(), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot, handle = take_snapshot(machine, snapshots), machine.store.handle

    def open_late() -> Any:
        del handle.open
        machine.install(snapshots, snapshot)
        return handle.open()

    handle.open = open_late
    assert has(machine, b"a")
    assert host.disk().list() == ["generation.json", "snapshots", "store-2"]


READER = """
import sys
from django_keyspace.store import WritableStore, StoreOptions, open_store
from django_keyspace.store.environment.environment import META_RETIRED
store = open_store(sys.argv[1], StoreOptions(durability="none", databases=2, map_bytes=2**26))
with store.snapshot() as snapshot:
    print("reading", flush=True)
    sys.stdin.readline()
    record = snapshot.txn.get(b"a", db=snapshot.environment.databases[0])
    before = snapshot.environment.read_meta(snapshot.txn)
    with_new_transaction = snapshot.environment.lmdb
snapshot.txn.abort()
with with_new_transaction.begin() as txn:
    after = snapshot.environment.read_meta(txn)
print(record is not None, bool(before.flags & META_RETIRED), bool(after.flags & META_RETIRED), flush=True)
"""


def test_another_process_keeps_reading_and_sees_the_replaced_mark(host: Host) -> None:
    machine, snapshots = host.begun(boot=boot_id()), SnapshotStore(host.disk())
    write(machine, set_call(b"a"))
    snapshot = take_snapshot(machine, snapshots)
    command = [sys.executable, "-c", READER, machine.store.path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        try:
            assert reader.stdout is not None
            assert reader.stdout.readline() == "reading\n"
            machine.install(snapshots, snapshot)
            answer, _ = reader.communicate("go on\n", timeout=WAIT_S)
        finally:
            reader.kill()
    assert answer == "True False True\n"
    assert has(machine, b"a")


def test_applying_and_reading_on_two_threads(host: Host) -> None:
    """As a node does it: entries on one thread, reads, plans and copies on others, while the map grows."""
    machine = host.open(options=small_options(max_bytes=64 * MIB, map_bytes=MIB))
    machine.begin()
    errors: list[BaseException] = []
    done = threading.Event()

    def guarded(work: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            try:
                work()
            except BaseException as error:
                errors.append(error)

        return run

    def look() -> None:
        while not done.is_set():
            index = machine.applied_index
            number = machine.read(NOW_MS, "get", 0, b"n")
            assert index == 0 or number is not None
            machine.plan([set_call(b"k")], NOW_MS)
            machine.due(NOW_MS)

    def apply_all() -> None:
        try:
            for number in range(1, 61):
                value = bytes(100_000)
                write(machine, ("incr", 0, b"n", 1, 0, None, 0), set_call(b"k%d" % number, value))
        finally:
            done.set()

    threads = [threading.Thread(target=guarded(work)) for work in (look, apply_all)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    assert not errors
    assert machine.applied_index == 60


@pytest.mark.parametrize(("max_bytes", "waits"), [(12 * MIB, True), (256 * MIB, False)])
def test_writes_to_a_full_store_keep_pace_with_a_copy(host: Host, max_bytes: int, waits: bool) -> None:
    machine = host.open("n1", options=small_options(max_bytes=max_bytes))
    machine.begin()
    write(machine, *(set_call(b"%d" % number, bytes(MIB)) for number in range(11)))
    with machine.copy() as copy:
        assert not machine.outruns_copy()
        write(machine, set_call(b"new", bytes(MIB * 3 // 2)))
        verdicts = [machine.outruns_copy() for _ in copy]
        assert verdicts[0] is waits and not verdicts[-1]
        write(machine, set_call(b"new", bytes(4 * MIB)))
        assert not machine.outruns_copy(), "the copy's transaction has ended"


# --- The size of the file, and its way to the disk


def inflated(host: Host) -> tuple[Machine, Path]:
    """Return a machine whose data file is far larger than its data, and that file."""
    machine = host.begun()
    write(machine, *[set_call(b"%d" % number, bytes(100_000)) for number in range(120)])
    write(machine, ("delete_many", 0, [b"%d" % number for number in range(10, 120)]), ("free_leftovers", 2**30))
    return machine, Path(machine.store.path, DATA_FILE)


@pytest.mark.parametrize("clean", [True, False])
def test_an_oversized_file_shrinks_at_a_restart(host: Host, clean: bool) -> None:
    machine, data = inflated(host)
    before = machine.digest_at()
    machine.close(clean=clean)
    machine = host.open()
    assert data.stat().st_size < 2 * MIB and machine.digest_at() == before
    write(machine, set_call(b"not synced"))
    machine.close(clean=False)
    assert not host.open(boot="boot-2").is_trustworthy


@pytest.mark.parametrize("clean", [True, False])
def test_a_power_cut_while_the_file_shrinks_leaves_a_whole_store_or_an_untrusted_one(
    host: Host, monkeypatch: pytest.MonkeyPatch, clean: bool
) -> None:
    machine, data = inflated(host)
    before = machine.digest_at()
    machine.close(clean=clean)
    synced, cuts = {data.stat().st_ino} if clean else set(), []

    def cut() -> None:
        cuts.append(name := f"cut{len(cuts)}")
        shutil.copytree(host.disk().root, host.disk(name).root, dirs_exist_ok=True)
        for file in data.parent.glob(f"{DATA_FILE}*"):
            if file.stat().st_ino not in synced:
                Path(host.disk(name).root, data.parent.name, file.name).write_bytes(b"\xde\xad" * 4_096)

    def with_cuts(step: Callable[..., object]) -> Callable[..., object]:
        return lambda *arguments: (cut(), step(*arguments), cut())

    with monkeypatch.context() as patch:
        patch.setattr(compaction, "sync_file", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
        for name in ("sync_file", "replace_file"):
            patch.setattr(compaction, name, with_cuts(getattr(compaction, name)))
        host.open()
    assert len(cuts) == 4
    for name in cuts:
        rebooted = host.open(name, "boot-2")
        assert rebooted.is_trustworthy is clean
        if clean:
            assert rebooted.digest_at() == before and not Path(rebooted.store.path, f"{DATA_FILE}.new").exists()


def test_dirty_pages_are_written_back_in_steps_after_enough_writes(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    ranges = []
    monkeypatch.setattr(pacing, "write_back_range", lambda _, *where: not ranges.append(where))
    machine, data = inflated(host)
    machine.store._maintenance.tick()
    write(machine, set_call(b"too little for another round"))
    machine.store._maintenance.tick()
    assert ranges == [(offset, 4 * MIB) for offset in range(0, data.stat().st_size, 4 * MIB)]


def test_each_small_record_counts_as_a_dirty_page(host: Host) -> None:
    machine = host.begun()
    write(machine, ("set_many", 0, [(b"%d" % number, val(b"v")) for number in range(1_024)], None))
    assert machine.store.dirtied_bytes >= pacing.STEP_BYTES


def test_a_failed_write_back_counts_as_a_failed_sync(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: int) -> bool:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(pacing, "write_back_range", fail)
    machine, _ = inflated(host)
    with pytest.raises(StorageError, match="Input/output error"):
        machine.store._maintenance.tick()
    assert machine.store.folder.has_failed_sync()


@pytest.mark.parametrize("slow_step", [None, "copy", "verify", "install"])
def test_a_stopping_member_cancels_only_slow_work_on_snapshots(
    host: Host, monkeypatch: pytest.MonkeyPatch, slow_step: str | None
) -> None:
    def begin(step: str) -> None:
        if step == slow_step:
            reached.set()
            snapshots.cancelled.wait(WAIT_S)

    def pieces(copy: Any) -> Iterator[bytes]:
        begin("copy")
        yield from copy
        begin("verify")

    def work() -> None:
        with machine.copy() as copy:
            snapshots.build(Snapshot(copy.index, 1, MEMBERS), pieces(copy))
        begin("install")
        machine.install(snapshots, snapshots.latest)

    monkeypatch.setattr(served_member, "SNAPSHOT_GRACE_S", 0 if slow_step else WAIT_S)
    machine, snapshots, scheduler = host.begun(), SnapshotStore(host.disk()), LoopScheduler(Mock())
    reached = threading.Event()
    scheduler.in_thread(served_member.SNAPSHOT_THREAD, work, lambda _: None)
    assert not slow_step or reached.wait(WAIT_S)
    served_member.stop_threads(scheduler, snapshots)
    assert len(host.disk().list(snapshots.folder)) == (0 if slow_step in ("copy", "verify") else 1)
    assert machine.generation == (1 if slow_step else 2)
