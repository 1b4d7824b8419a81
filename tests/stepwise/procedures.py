"""The procedures of a cluster that are interrupted."""

from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from django_keyspace.dialects.redis.scripts import LIBRARY
from django_keyspace.node.etcd import pruning
from django_keyspace.node.state.snapshot_transfer import CHUNK_BYTES
from django_keyspace.operations.sliced_clear import clear_in_slices
from django_keyspace.scripting import script_call
from django_keyspace.scripting.runner import FREE_ATTEMPTS
from django_keyspace.scripting.values import decode
from django_keyspace.store.stores import clearing
from django_keyspace.store.tables import leftovers, pieces
from tests.node.replicas import incr, put, val
from tests.stepwise.client import Client
from tests.stepwise.clusters import Cluster, EtcdCluster
from tests.stepwise.hosts import ELECTION_MS, SEGMENT_BYTES, Host
from tests.stepwise.loop import running_host
from tests.stepwise.network import LATENCY_US
from tests.store.helpers import spare_rows

PRUNE_MS = 1_000
KILL_AFTER_US = LATENCY_US + 100
"""By then, the leader has received a write and passed it on."""


class Procedure:
    """Something that a cluster does in several steps.

    Attributes:
        limits: constants of the package that are lowered, as ``(module, name, value)``, so that little data is enough.
    """

    limits: tuple[tuple[Any, str, int], ...] = ()

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = Client(cluster)

    def lower_limits(self, stack: ExitStack) -> None:
        for module, name, value in ((pruning, "EVERY_MS", PRUNE_MS), *self.limits):
            stack.enter_context(patch.object(module, name, value))

    def start_cluster(self) -> None:
        for host in self.cluster.hosts:
            host.start()
        self.cluster.settle()
        self.client.count()
        self.cluster.run(ELECTION_MS)  # a leader hands over only to members that it has known for so long

    def prepare(self) -> None:
        """Reach the state in which the procedure begins."""

    def attempt(self) -> None:
        """Begin the procedure. An operator's request is sent only once, since a second one could hide a stall."""
        raise NotImplementedError

    def check(self) -> None:
        """Check what must hold once the cluster has settled, wherever the attempt was interrupted."""

    def repeat(self) -> None:
        """Finish the procedure, or do it again, without a fault. This must succeed."""
        self.prepare()
        self.attempt()
        self.cluster.settle()
        self.check()

    def demand(self, *call: Any) -> None:
        error = self.client.ask(*call)
        assert error is None, f"{call} was refused: {error}"
        self.cluster.settle()

    def stop(self, host: Host) -> None:
        host.stop()
        self.cluster.until(lambda: host.loop is None, f"{host} does not stop.")


# --- Members ----------------------------------------------------------------------------------------------------------


class Found(Procedure):
    """Three empty nodes form a cluster."""

    def start_cluster(self) -> None:
        """No-op: the attempt starts it."""

    def attempt(self) -> None:
        for host in self.cluster.hosts:
            host.start()

    def check(self) -> None:
        assert len({host.runtime.cluster for host in self.cluster.hosts}) == 1


class Join(Procedure):
    """A fourth node joins, and is promoted."""

    def prepare(self) -> None:
        self.newcomer = self._empty_host()
        self.newcomer.flags = {"join": tuple(host.address for host in self.cluster.members)}

    def _empty_host(self) -> Host:
        return self.cluster.add_host()

    def attempt(self) -> None:
        self.newcomer.start()
        self.cluster.settle()
        self.is_promoted = self.client.ask("change_member", "promote", self.newcomer.name) is None

    def check(self) -> None:
        assert self.cluster.is_voter(self.newcomer) or not self.is_promoted, "An acknowledged promotion is lost."

    def repeat(self) -> None:
        if not self.cluster.is_voter(self.newcomer):
            self.demand("change_member", "promote", self.newcomer.name)
        assert set(self.cluster.leader.member.membership().voters) == {host.runtime.node for host in self.cluster.hosts}


class Replace(Join):
    """A follower that has lost its disk joins under its old name, and is promoted."""

    def _empty_host(self) -> Host:
        host = self.cluster.follower
        host.kill()
        host.replace_disks()
        self.cluster.run(ELECTION_MS)
        return host


class RemoveFollower(Procedure):
    """A running follower is removed."""

    def prepare(self) -> None:
        self.leaving = self.cluster.follower

    def attempt(self) -> None:
        self.is_removed = self.client.ask("change_member", "remove", self.leaving.name) is None

    def check(self) -> None:
        assert self.cluster.is_removed(self.leaving) or not self.is_removed, "An acknowledged removal is lost."

    def repeat(self) -> None:
        if not self.cluster.is_removed(self.leaving):
            self.demand("change_member", "remove", self.leaving.name)
        assert self.cluster.is_removed(self.leaving)
        self.cluster.until(self.leaving.member.not_ready, f"{self.leaving} was removed, but says that it is ready.")
        self.stop(self.leaving)


class RemoveLeader(RemoveFollower):
    """The leader removes itself."""

    def prepare(self) -> None:
        self.leaving = self.cluster.leader


class Transfer(Procedure):
    """The leader hands over while a write is under way."""

    def attempt(self) -> None:
        self.client.send(("transfer_leadership", None), lambda error: None)
        self.client.count()

    def repeat(self) -> None:
        self.cluster.run(3 * ELECTION_MS)  # with etcd, a former leader stands back for so long
        leader = self.cluster.leader
        self.demand("transfer_leadership", None)
        assert self.cluster.leader is not leader


class Takeover(Procedure):
    """The leader is killed while a write is under way, and returns after another node has taken over."""

    def attempt(self) -> None:
        leader = self.cluster.leader
        self.cluster.world.at(KILL_AFTER_US, None, leader.kill)
        self.client.count()
        self.cluster.until(lambda: leader.loop is None, "The leader was not killed.")
        self.cluster.until(lambda: self.cluster.leader, "No node takes over.")
        leader.start()


# --- Snapshots --------------------------------------------------------------------------------------------------------


class Compact(Procedure):
    """Each member makes a snapshot, and the entries before the previous one are dropped."""

    def prepare(self) -> None:
        self.client.count()
        self.old_index = self.cluster.leader.runtime.applied_index
        self._fill_a_segment()
        if not isinstance(self.cluster, EtcdCluster):  # etcd's log is pruned up to the latest snapshot
            self._make_snapshots()
            self.cluster.run(ELECTION_MS)
            self._fill_a_segment()

    def _fill_a_segment(self) -> None:
        for key in (b"report", b"chart"):
            self.client.store(key, SEGMENT_BYTES // 2)
        self.cluster.settle()

    def _make_snapshots(self) -> None:
        for host in self.cluster.members:
            host.loop.call_soon(host.make_snapshot)

    def attempt(self) -> None:
        self._make_snapshots()
        self.cluster.run(3 * PRUNE_MS)  # etcd is compacted one round after the pruning

    def repeat(self) -> None:
        super().repeat()
        self._await_compaction()

    def _await_compaction(self) -> None:
        self.cluster.until(lambda: self.cluster.has_dropped(self.old_index), "The log is not compacted.")


class Install(Compact):
    """A member returns after the entries that it lacks were dropped, and gets a snapshot."""

    def prepare(self) -> None:
        self.late = self.cluster.follower
        self.stop(self.late)
        self.client.store(b"photo", CHUNK_BYTES)  # the snapshot then has two chunks
        super().prepare()
        self._make_snapshots()
        self._await_compaction()

    def attempt(self) -> None:
        self.late.start()

    def check(self) -> None:
        assert self.late.runtime.parts.snapshots.latest.last_index > self.old_index, "No snapshot has arrived."


# --- Writes -----------------------------------------------------------------------------------------------------------


class Increment(Procedure):
    """A client increments a counter, and retries until it has an answer."""

    def attempt(self) -> None:
        self.client.count()


class LargeDeletion(Procedure):
    """A deletion leaves rows behind, which later entries free."""

    limits = ((leftovers, "STEP_BYTES", 1),)
    FILES = 2

    def prepare(self) -> None:
        for number in range(self.FILES):
            self.client.write(put(b"file:%d" % number, bytes(pieces.WHOLE_BYTES_MAX + 1), kept=False))

    def attempt(self) -> None:
        before = self.cluster.leader.runtime.applied_index
        assert self.client.write(("prune", 0, b"file:")) == self.FILES
        self.cluster.until(self._is_freed, "Rows that no record needs are never freed.")
        assert self.cluster.leader.runtime.applied_index > before + 1, "The deletion has left nothing for later."

    def _is_freed(self) -> bool:
        leader = self.cluster.leader
        if leader is None or not leader.runtime.has_applied_all:  # after a power cut, its store starts empty
            return False
        return not spare_rows(leader.machine.store)


class SlicedClear(Procedure):
    """A client clears the pages beside a durable key, with a request and a hold for each slice."""

    limits = ((clearing, "SLICE_RECORDS", 3),)
    PAGES = tuple(b"page:%d" % number for number in range(7))

    def prepare(self) -> None:
        self.client.write(("set_many", 0, [(key, val(kept=False)) for key in self.PAGES], None))
        self.holds_before = self.cluster.holds

    def attempt(self) -> None:
        calls = clear_in_slices(0)
        result = None
        try:
            while True:
                result = self.client.write(calls.send(result))
        except StopIteration as end:
            deleted = end.value
        assert deleted == len(self.PAGES), f"The clear reports {deleted} of {len(self.PAGES)} keys."

    def check(self) -> None:
        machine = self.cluster.leader.machine
        assert not [key for key in self.PAGES if machine.read(0, "get", 0, key)], "Pages have survived the clear."

    def repeat(self) -> None:
        super().repeat()
        assert self.cluster.holds > self.holds_before + 1, "The clear has not run in slices."


class NodeClear(SlicedClear):
    """The same in one request, for which the node runs all slices."""

    def attempt(self) -> None:
        self.client.write(("clear", 0, False))


class ScriptHold(Procedure):
    """A script keeps losing conflicts against another client, and then runs while all other writes wait."""

    SCRIPT = script_call(0, "exec", [[[b"get", b"stock"], [b"incr", b"orders"]], [], 0], library=LIBRARY)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.orders = 0

    def prepare(self) -> None:
        self.holds_before = self.cluster.holds

    def attempt(self) -> None:
        self.cluster.leader.threads.before_turns = [self._change_stock] * FREE_ATTEMPTS
        self.orders += 1
        _, orders = decode(self.client.write(self.SCRIPT))
        assert orders == self.orders, f"Run number {self.orders} of the script has counted {orders} orders."

    def _change_stock(self) -> None:
        """Queue a write that the script's next run cannot see yet, but that is logged first."""
        running_host().execute(incr(b"stock"), lambda result: None)

    def repeat(self) -> None:
        super().repeat()
        assert self.cluster.holds > self.holds_before, "The script has not asked for a hold."


BUNDLED = {
    "found": Found,
    "join": Join,
    "replace": Replace,
    "remove-follower": RemoveFollower,
    "remove-leader": RemoveLeader,
    "compact": Compact,
    "install": Install,
    "transfer": Transfer,
    "incr": Increment,
    "large-deletion": LargeDeletion,
    "sliced-clear": SlicedClear,
    "node-clear": NodeClear,
    "script-hold": ScriptHold,
}
ON_ETCD = {
    "takeover": Takeover,
    "prune": Compact,
    "catch-up": Install,
    "transfer": Transfer,
    "incr": Increment,
    "node-clear": NodeClear,
}
PROCEDURES: dict[str, tuple[type[Cluster], type[Procedure]]] = {
    **{name: (Cluster, procedure) for name, procedure in BUNDLED.items()},
    **{f"etcd-{name}": (EtcdCluster, procedure) for name, procedure in ON_ETCD.items()},
}
