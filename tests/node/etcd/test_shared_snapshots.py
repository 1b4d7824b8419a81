"""Snapshots in a folder that all nodes of a log in etcd reach."""

from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from django_keyspace.exceptions import NoSpace, StorageError
from django_keyspace.node.etcd.interfaces import Read
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.raft import make_membership
from django_keyspace.node.state.snapshot_files import KEPT, Snapshot, SnapshotStore
from tests.node.etcd.fleet import CLUSTER, Fleet, Node
from tests.node.replicas import MS, incr
from tests.sim.disk import Faults, SimDisk

# --- Files ------------------------------------------------------------------------------------------------------------


class Host:
    """A node's own snapshots, and its way to the folder."""

    def __init__(self, folder: SimDisk, name: str) -> None:
        self.disk = SimDisk(Random(name))
        self.snapshots = SnapshotStore(self.disk)
        self.shared = SharedSnapshots(folder, CLUSTER, name)

    def put(self, place: int) -> int:
        """Make a snapshot, and copy it to the folder."""
        self.snapshots.build(Snapshot(place, 0, make_membership(()), 5 * place, CLUSTER), [content(place)])
        return self.shared.put(self.snapshots, lambda: False)

    def fetch(self, index: int = 0) -> int | None:
        """Get the newest one from the folder. Returns: how far it reaches."""
        found = self.shared.fetch(self.snapshots, index)
        if found is None:
            return None
        with self.snapshots.reader(found) as reader:
            assert b"".join(reader) == content(found.last_index) and reader.snapshot.log_ms == 5 * found.last_index
        return found.last_index


def content(place: int) -> bytes:
    return b"%d," % place * 100_000


def name_of(place: int) -> str:
    return f"{place:020d}-{0:020d}.snapshot"


@pytest.fixture
def folder() -> SimDisk:
    return SimDisk(Random(1))


def test_node_fetches_the_newest_shared_snapshot(folder: SimDisk) -> None:
    first = Host(folder, "n1")
    assert Host(folder, "n2").fetch() is None
    assert [first.put(10), first.put(20)] == [10, 20]
    assert Host(folder, "n2").fetch() == 20
    assert Host(folder, "n2").fetch(20) is None, "it has as much already"


def test_damaged_snapshot_is_skipped(folder: SimDisk) -> None:
    first = Host(folder, "n1")
    first.put(10)
    first.put(20)
    folder.flip_bit(f"{CLUSTER}/{name_of(20)}")
    assert Host(folder, "n2").fetch() == 10
    folder.cut_short(f"{CLUSTER}/{name_of(10)}", 300_000)
    assert Host(folder, "n2").fetch() is None


def test_retention_covers_snapshots_of_all_nodes(folder: SimDisk) -> None:
    hosts = [Host(folder, "n1"), Host(folder, "n2")]
    for place in range(10, 100, 10):
        assert [host.put(place) for host in hosts] == [place, place]
    assert folder.names(CLUSTER) == [name_of(80), name_of(90)] and KEPT == 2
    late = Host(folder, "n3")
    assert late.put(50) == 90, "there is a newer one"
    assert folder.names(CLUSTER) == [name_of(80), name_of(90)]


def test_partial_snapshots_are_ignored_and_later_removed(folder: SimDisk) -> None:
    first = Host(folder, "n1")
    first.put(10)
    folder.create(f"{CLUSTER}/{name_of(15)}.n2.new")
    folder.create(f"{CLUSTER}/notes")
    assert Host(folder, "n3").fetch() == 10
    folder.create(f"{CLUSTER}/{name_of(30)}.n2.new")
    first.put(20)
    assert folder.names(CLUSTER) == [name_of(10), name_of(20), f"{name_of(30)}.n2.new", "notes"], "one may be under way"


def test_stopping_node_leaves_no_partial_snapshot(folder: SimDisk) -> None:
    first = Host(folder, "n1")
    first.put(10)
    first.snapshots.build(Snapshot(20, 0, make_membership(()), 0, CLUSTER), [content(20)])
    with pytest.raises(StorageError, match="stopped before"):
        first.shared.put(first.snapshots, lambda: True)
    assert folder.names(CLUSTER) == [name_of(10)]


def test_full_folder_is_pruned_for_the_next_snapshot(folder: SimDisk) -> None:
    first = Host(folder, "n1")
    first.put(10)
    first.put(20)
    folder.capacity_bytes = folder.used_bytes + 1_000
    with pytest.raises(NoSpace):
        first.put(30)
    assert folder.names(CLUSTER) == [name_of(20)]
    assert first.shared.put(first.snapshots, lambda: False) == 30


# --- Nodes ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """Two nodes, of which none runs yet."""
    fleet = Fleet(tmp_path, count=2, is_sharing=True, snapshot_entries=20, tail_entries=5)
    yield fleet
    fleet.close()


def has_first_entry(fleet: Fleet) -> bool:
    return bool(fleet.etcd.model.transact([], [Read(fleet.keys.entry(1))], []).found[0])


def start_alone(fleet: Fleet, name: str) -> Node:
    """Start one node, and wait until it leads."""
    fleet[name].start()
    assert fleet.leader() is fleet[name]
    return fleet[name]


def count_until_shortened(fleet: Fleet, node: Node) -> int:
    """Count until the log begins later. Returns: how far."""
    (counted,) = node.write(incr())
    while has_first_entry(fleet):
        (counted,) = node.write(incr())
        fleet.run(500)
    return counted


def test_one_node_trims_the_log_and_another_continues_without_it(fleet: Fleet) -> None:
    first = start_alone(fleet, "n1")
    counted = count_until_shortened(fleet, first)
    first.end()
    second = start_alone(fleet, "n2")
    assert second.here(b"n") == b"%d" % counted
    assert second.write(incr()) == [counted + 1]
    first.start()
    fleet.settle()


def test_log_is_not_trimmed_while_the_folder_is_unwritable(fleet: Fleet) -> None:
    assert fleet.shared is not None
    fleet.shared.faults = Faults(eio_write=1.0)
    first, second = fleet.start(), fleet.followers()[0]
    for _ in range(60):
        first.write(incr())
    fleet.run(40_000)
    assert all(node.runtime.parts.snapshots.latest for node in (first, second)), "which would do without a folder"
    assert has_first_entry(fleet)
    fleet.shared.faults = Faults()
    fleet.until(lambda: not has_first_entry(fleet))


def test_a_node_waits_while_the_folder_cannot_be_read(fleet: Fleet) -> None:
    assert fleet.shared is not None
    first = start_alone(fleet, "n1")
    counted = count_until_shortened(fleet, first)
    first.end()
    fleet.shared.faults = Faults(eio_read=1.0)
    second = fleet["n2"]
    second.start()
    fleet.until(lambda: "waiting for another node" in second.runtime.waits_for)
    fleet.run(5_000)
    assert second.is_up and not second.runtime.can_read
    fleet.shared.faults = Faults()
    fleet.until(lambda: second.leads)
    assert second.here(b"n") == b"%d" % counted


@pytest.mark.parametrize("is_damaged", [False, True], ids=["intact", "damaged"])
def test_a_node_is_killed_before_it_installs_a_copy_newer_than_the_folder(fleet: Fleet, is_damaged: bool) -> None:
    first, second = start_alone(fleet, "n1"), fleet["n2"]
    count_until_shortened(fleet, first)
    (counted,) = first.write(incr())
    second.thread_us["applier"] = 10_000 * MS
    second.start()
    snapshots = second.runtime.parts.snapshots
    fleet.until(lambda: snapshots.latest)
    assert second.runtime.applied_index == 0
    first.end()
    second.end()
    if is_damaged:
        second.disk.cut_short(snapshots.path(snapshots.latest.file_name), 1_000)
    second.thread_us.clear()
    assert start_alone(fleet, "n2").write(incr()) == [counted + 1]


def test_a_slow_node_refuses_a_copy_that_its_backlog_would_overtake(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = start_alone(fleet, "n1"), fleet["n2"]
    first.write(incr())
    outdated, answer = first.answer(("copy_begin",)), first.answer
    monkeypatch.setattr(first, "answer", lambda call: outdated if call == ("copy_begin",) else answer(call))
    first.write(incr())
    second.start()
    monkeypatch.setattr(second.runtime._applier, "_apply_queued", lambda: None)
    fleet.until(lambda: second.runtime.history.last.index > outdated["revision"])
    second.runtime._follower.stop()
    count_until_shortened(fleet, first)
    assert second.runtime.applied_index < outdated["revision"]
    received = second.runtime.history.last.index
    second.runtime.resume()
    fleet.until(lambda: second.runtime.applied_index)
    assert second.runtime.applied_index > received


def test_a_stopping_node_starts_no_other_copy(fleet: Fleet) -> None:
    first, second = start_alone(fleet, "n1"), fleet["n2"]
    count_until_shortened(fleet, first)
    fleet.shared.faults = Faults(eio_read=1.0)  # so that the node tries its peer first
    second.start()
    fleet.until(lambda: "copying the store" in second.runtime.waits_for)
    fleet.shared.faults = Faults()
    second.runtime.stop_leading(lambda error: None)
    first.end()
    fleet.run(5_000)
    assert second.runtime.parts.snapshots.latest is None


def test_a_node_names_each_step_of_catching_up(fleet: Fleet) -> None:
    first, second = start_alone(fleet, "n1"), fleet["n2"]
    count_until_shortened(fleet, first)
    first.end()
    second.start()
    for step in (
        "waiting for an answer from etcd",
        "fetching a snapshot from the folder",
        "installing a snapshot",
        "still reading the log",
    ):
        fleet.until(lambda step=step: step in str(second.runtime.not_ready()))


def test_a_node_that_wins_an_election_during_a_copy_starts_no_second_copy(fleet: Fleet) -> None:
    first, second = start_alone(fleet, "n1"), fleet["n2"]
    counted = count_until_shortened(fleet, first)
    first.end()
    fleet.run(10_000)  # until its lease has expired
    second.thread_us["snapshot"] = 2_000 * MS
    second.start()
    with mock.patch.object(second.machine, "install", wraps=second.machine.install) as install:
        fleet.until(lambda: second.runtime.waits_for)
        second.runtime.leadership.campaign()  # as if it had begun before the node missed an entry
        fleet.run(20_000)
    assert install.call_count == 1
    assert fleet.leader().write(incr()) == [counted + 1]
