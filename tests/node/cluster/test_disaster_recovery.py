"""Recovering a new cluster from one node's folder: nothing is lost, all ids are new, and the old folder is unchanged."""

import shutil
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest
from django.core.management import CommandError, call_command

from django_keyspace.backend.locks import TOKEN_COUNTER
from django_keyspace.exceptions import ConfigurationError, DamagedJournal, NotSupported
from django_keyspace.management.commands import keyspace_recover
from django_keyspace.node.cluster import disaster_recovery
from django_keyspace.node.cluster.disaster_recovery import Findings, Recovery
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.journal import Batch, Journal
from django_keyspace.node.raft import (
    ADD,
    CHANGE,
    COMMANDS,
    NOOP,
    Change,
    Entry,
    HardState,
    Membership,
    bootstrap_snapshot,
    make_membership,
)
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.node.state.entries import is_forget, logged_calls, pack_calls
from django_keyspace.node.state.identity import Identity, addresses_of, member_info, read_identity, write_identity
from django_keyspace.node.state.mark import Mark
from django_keyspace.node.state.snapshot_files import Snapshot
from django_keyspace.node.state.startup import open_state
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import MODELS_BASE, Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import StoreOptions
from django_keyspace.store.files.folder import boot_id
from tests.node.replicas import incr, payload

VOTERS = ("n1.00000001", "n2.00000002", "n3.00000003")
MEMBERS = make_membership(VOTERS, info={one: member_info(one[:2], f"127.0.0.1:700{one[1]}") for one in VOTERS})
TERM, HARD_TERM = 3, 5
SEGMENT_BYTES = 8192
LOG_MS = 1_800_000_000_000


def entry(index: int) -> Entry:
    """Entry n adds n to the key ``n``; every tenth one has no operation, the twelfth adds a learner."""
    if index == 12:
        data = MEMBERS.after(Change(ADD, "n4.00000004", member_info("n4", "127.0.0.1:7004"))).to_bytes()
        return Entry(index, TERM, CHANGE, data)
    if index % 10 == 0:
        return Entry(index, TERM, NOOP, b"")
    return Entry(index, TERM, COMMANDS, pack_calls(LOG_MS + index, [incr(delta=index)]))


def total(last: int) -> int:
    return sum(index for index in range(1, last + 1) if index != 12 and index % 10)


def make_node(path: Path, *, last: int, commit: int, applied: int, compacted: int = 0) -> Path:
    """The folder of n1 after it has ended: a log up to ``last``, of which the store has what is ``applied``."""
    folder = DataFolder(str(path), "n1")
    folder.become(Identity("n1", "00000001", "c1", MEMBERS))
    machine = Machine.open(folder.disk, StoreOptions(), boot_id(), Random(1))
    journal, snapshots = open_state(folder.disk, machine, bootstrap_snapshot(MEMBERS), segment_bytes=SEGMENT_BYTES)
    folder.become(folder.identity.begun())
    journal.append([Batch(HardState(TERM, "n1.00000001", commit), [entry(index) for index in range(1, last + 1)])])
    journal.append([Batch(HardState(HARD_TERM, "n2.00000002", commit))])
    for index in range(1, applied + 1):
        machine.apply([logged_calls(entry(index))])
        if index == compacted:
            with machine.copy() as copy:
                made = Snapshot(index, TERM, membership_at(index), copy.log_ms, "c1")
                snapshots.build(made, copy)
            journal.note_snapshot(made.meta)
            journal.forget(index)
            journal.compact()
    journal.close()
    machine.close()
    folder.release()
    return path


def membership_at(index: int) -> Membership:
    return MEMBERS.after(Change(ADD, "n4.00000004", member_info("n4", "127.0.0.1:7004"))) if index >= 12 else MEMBERS


class Started:
    """A node's folder as a start finds it, with all of its log applied."""

    def __init__(self, path: Path) -> None:
        identity = read_identity(HostDisk(str(path)))
        assert identity is not None
        self.folder = DataFolder(str(path), identity.node)
        self.machine = Machine.open(self.folder.disk, StoreOptions(), boot_id(), Random(1))
        self.journal, self.snapshots = open_state(
            self.folder.disk, self.machine, identity.bootstrap, segment_bytes=SEGMENT_BYTES
        )
        self.applied_at_start = self.machine.applied_index
        last = self.journal.last_index()
        entries = self.journal.entries(self.applied_at_start + 1, last, 2**40) if last > self.applied_at_start else []
        self.kinds = {one.index: one.kind for one in entries}
        for one in entries:
            self.machine.apply([logged_calls(one)])
        record = self.machine.read(0, "get", 0, b"n")
        self.count = int(payload(record)) if record is not None else 0
        self.members = self.journal.snapshot().membership
        assert not self.journal.changes()

    def close(self) -> None:
        self.journal.close()
        self.machine.close()
        self.folder.release()


def recover(path: Path, to: Path) -> tuple[Findings, Identity]:
    with Recovery(str(path), segment_bytes=SEGMENT_BYTES) as recovery:
        return recovery.findings, recovery.make(str(to), "127.0.0.1:9000")


@pytest.mark.parametrize("was_rebooted", [False, True])
def test_rule_77_recovery_takes_the_tail_back_or_empties_the_cache(tmp_path: Path, was_rebooted: bool) -> None:
    old = make_node(tmp_path / "old", last=5, commit=5, applied=5)
    disk = HostDisk(str(old))
    with closing(Journal.open(disk)) as journal:
        mark = Mark(disk, journal, "an earlier boot" if was_rebooted else boot_id())
        mark.create(seed=1).append([entry(6), entry(7)], synced_index=5)
        mark.close_tail()
    _, identity = recover(old, tmp_path / "new")
    assert not identity.may_be_marked
    with closing(Started(tmp_path / "new")) as started:
        assert started.count == total(5 if was_rebooted else 7)
        assert is_forget(started.journal.entries(6, 6, 0)[0]) is was_rebooted


@pytest.mark.parametrize(
    ("last", "commit", "applied", "compacted"),
    [(25, 25, 25, 0), (25, 20, 17, 0), (25, 20, 0, 0), (25, 22, 20, 15), (9, 9, 9, 0)],
)
def test_recovered_cluster_has_every_logged_entry(
    tmp_path: Path, last: int, commit: int, applied: int, compacted: int
) -> None:
    old = make_node(tmp_path / "old", last=last, commit=commit, applied=applied, compacted=compacted)
    findings, identity = recover(old, tmp_path / "new")
    assert (findings.last_index, findings.last_term, findings.commit, findings.applied) == (last, TERM, commit, applied)
    assert findings.log_ms == LOG_MS + last
    assert findings.membership == membership_at(last) and findings.address == "127.0.0.1:7001"
    assert [name for name, _, _ in findings.others] == (["n2", "n3", "n4"] if last >= 12 else ["n2", "n3"])
    started = Started(tmp_path / "new")
    try:
        assert started.count == total(last) and started.machine.applied_index == last
        assert started.journal.hard_state() == HardState(HARD_TERM, "", last)
        assert started.members == make_membership(
            [identity.member_id], info={identity.member_id: member_info("n1", "127.0.0.1:9000")}
        )
        assert CHANGE not in started.kinds.values()
    finally:
        started.close()


def test_recovered_cluster_and_member_get_new_ids(tmp_path: Path) -> None:
    old = make_node(tmp_path / "old", last=20, commit=20, applied=20)
    ids = set()
    for name in ("a", "b"):
        _, identity = recover(old, tmp_path / name)
        ids |= {identity.cluster, identity.member_id}
        assert identity.initialised and identity == read_identity(HostDisk(str(tmp_path / name)))
        assert addresses_of(identity.members) == {identity.member_id: "127.0.0.1:9000"}
    assert len(ids) == 4 and not ids & {"c1", *VOTERS}


def test_old_folder_is_unchanged(tmp_path: Path) -> None:
    old = make_node(tmp_path / "old", last=25, commit=20, applied=17)
    recover(old, tmp_path / "new")
    with Recovery(str(old)) as recovery:
        assert recovery.findings.applied == 17 and recovery.findings.last_index == 25
        assert recovery.findings.identity == Identity("n1", "00000001", "c1", MEMBERS, True)


def test_store_damaged_by_a_power_cut_is_rebuilt_first(tmp_path: Path) -> None:
    old = make_node(tmp_path / "old", last=25, commit=25, applied=25, compacted=15)
    state = old / "store-1" / "keyspace.json"
    state.write_text(state.read_text().replace('"clean": true', '"clean": false').replace(boot_id(), "another boot"))
    findings, _ = recover(old, tmp_path / "new")
    assert findings.applied == 15
    started = Started(tmp_path / "new")
    assert started.count == total(25)
    started.close()


def test_unrecoverable_folders_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="There is no folder"):
        Recovery(str(tmp_path / "nowhere"))
    with pytest.raises(ConfigurationError, match="not the data folder"):
        Recovery(str(tmp_path))
    DataFolder(str(tmp_path / "alone"), "n1").release()
    with pytest.raises(NotSupported, match="Start it normally"):
        Recovery(str(tmp_path / "alone"))
    old = make_node(tmp_path / "old", last=5, commit=5, applied=5)
    serving = DataFolder(str(old), "n1")
    with pytest.raises(ConfigurationError, match="is in use by node n1"):
        Recovery(str(old))
    serving.release()
    shutil.rmtree(old / "journal")
    with pytest.raises(DamagedJournal, match="recover from the folder of another node"):
        Recovery(str(old))
    DataFolder(str(old), "n1").release()  # the lock was released


def test_existing_target_is_not_overwritten(tmp_path: Path) -> None:
    old = make_node(tmp_path / "old", last=5, commit=5, applied=5)
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "somebody's").write_text("work")
    for to in (tmp_path / "new", old):
        with pytest.raises(ConfigurationError, match="is not empty"):
            recover(old, to)
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["somebody's"]


def test_interrupted_recovery_leaves_a_folder_that_nodes_refuse(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = make_node(tmp_path / "old", last=25, commit=20, applied=17)
    append, calls = Journal.append, 0

    def breaks(self: Journal, batches: list[Batch]) -> None:
        nonlocal calls
        calls += 1
        if calls == 2:
            raise KeyboardInterrupt
        append(self, batches)

    monkeypatch.setattr(Journal, "append", breaks)
    with pytest.raises(KeyboardInterrupt):
        recover(old, tmp_path / "new")
    monkeypatch.undo()
    assert read_identity(HostDisk(str(tmp_path / "new"))) is None
    with pytest.raises(Exception, match="identity is unknown"):
        DataFolder(str(tmp_path / "new"), "n1")
    recover(old, tmp_path / "again")


def test_large_logs_are_copied_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.node.cluster.disaster_recovery.CHUNK_BYTES", 200)
    old = make_node(tmp_path / "old", last=60, commit=60, applied=5)
    recover(old, tmp_path / "new")
    started = Started(tmp_path / "new")
    assert started.count == total(60)
    started.close()


def test_fencing_tokens_continue_above_those_of_lost_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace_recover, "_ask_others", lambda findings, options: [])
    old = make_node(tmp_path / "old", last=5, commit=5, applied=5)
    call_command("keyspace_recover", "--data", str(old), "--to", str(tmp_path / "new"), "--yes")
    with closing(Started(tmp_path / "new")) as node:
        assert int(payload(node.machine.read(0, "get", *TOKEN_COUNTER))) > LOG_MS * 1000


def test_fencing_tokens_are_raised_before_a_node_can_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write_and_end(disk: HostDisk, identity: Identity) -> None:
        write_identity(disk, identity)
        raise KeyboardInterrupt

    monkeypatch.setattr(keyspace_recover, "_ask_others", lambda findings, options: [])
    monkeypatch.setattr(disaster_recovery, "write_identity", write_and_end)
    old = make_node(tmp_path / "old", last=5, commit=5, applied=5)
    with pytest.raises((KeyboardInterrupt, CommandError)):
        call_command("keyspace_recover", "--data", str(old), "--to", str(tmp_path / "new"), "--yes")
    with closing(Started(tmp_path / "new")) as node:
        counter = node.machine.read(0, "get", *TOKEN_COUNTER)
        assert counter is not None
        assert int(payload(counter)) > LOG_MS * 1000


@pytest.mark.parametrize(("flags", "skipped"), [([], 1_000_000), (["--skip-ids", "0"], 0), (["--skip-ids", "7"], 7)])
def test_each_sequence_skips_ids(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: list[str], skipped: int
) -> None:
    def draw(database: int, key: bytes) -> Call:
        return "incr", database, key, 5, 0, None, 0

    monkeypatch.setattr(keyspace_recover, "_ask_others", lambda findings, options: [])
    monkeypatch.setattr(f"{__name__}.StoreOptions", partial(StoreOptions, databases=20))
    stored = [(MODELS_BASE, b"sshop.order\0"), (MODELS_BASE + 19, b"sshop.order\0")]
    unapplied = (MODELS_BASE + 1, b"sshop.item\0")
    others = [(0, b"shop"), (MODELS_BASE, b"vshop.order\0")]
    entries = [
        [draw(*address) for address in (*stored, *others)],
        [("atomic", [], [draw(*unapplied)]), draw(*others[0])],
    ]
    monkeypatch.setattr(
        f"{__name__}.entry", lambda index: Entry(index, TERM, COMMANDS, pack_calls(LOG_MS, entries[index - 1]))
    )
    old = make_node(tmp_path / "old", last=2, commit=1, applied=1)
    call_command("keyspace_recover", "--data", str(old), "--to", str(tmp_path / "new"), "--yes", *flags)
    with closing(Started(tmp_path / "new")) as node:
        counters = [int(payload(node.machine.read(0, "get", *address))) for address in (*stored, unapplied, *others)]
    assert counters == [5 + skipped] * 3 + [10, 5]


def test_a_negative_number_of_skipped_ids_is_refused(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="--skip-ids must be between 0"):
        call_command("keyspace_recover", "--data", str(tmp_path), "--to", str(tmp_path / "new"), "--skip-ids=-1")


UPKEEP: list[Call] = [
    ("sweep", 100),
    ("free_leftovers", 4096),
    ("expire_sessions", [b"s" * 16]),
    collection_call(0, "reclaim", (b"lost", bytes(8))),
]


@pytest.mark.parametrize(
    ("tail", "kinds", "added"),
    [
        ([[call] for call in UPKEEP], [NOOP] * 4, 0),
        ([UPKEEP[:1], [incr(delta=100)], UPKEEP], [COMMANDS, COMMANDS, NOOP], 100),
        ([[("evict", [(0, b"other")]), incr(delta=100)]], [COMMANDS], 100),
        ([[collection_call(0, "sadd", (b"set", b"reclaim"))]], [COMMANDS], 0),
    ],
)
def test_only_the_upkeep_after_the_last_write_is_left_out(
    tmp_path: Path, tail: list[list[Call]], kinds: list[int], added: int
) -> None:
    old = make_node(tmp_path / "old", last=9, commit=9, applied=9)
    entries = [Entry(index, TERM, COMMANDS, pack_calls(LOG_MS + index, calls)) for index, calls in enumerate(tail, 10)]
    with closing(Journal.open(HostDisk(str(old)), segment_bytes=SEGMENT_BYTES)) as journal:
        journal.append([Batch(None, entries)])
    recover(old, tmp_path / "new")
    with closing(Started(tmp_path / "new")) as started:
        assert list(started.kinds.values()) == kinds
        assert started.count == total(9) + added
