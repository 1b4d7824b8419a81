"""Simulated nodes whose log is in a fake etcd."""

from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

from django_keyspace.node.etcd import appending, pruning
from django_keyspace.node.etcd.interfaces import Compare, Done, Put
from django_keyspace.node.etcd.keys import INDEX_DIGITS, Keys
from django_keyspace.node.state.snapshot_files import FILE_NAME
from tests.node.etcd.fake import FakeEtcd
from tests.node.etcd.model import Operation
from tests.sim.clock import SimClock
from tests.sim.cluster import Result, SimCluster
from tests.sim.disk import SimDisk
from tests.sim.etcd.faults import EtcdSpirit
from tests.sim.etcd.node import CLUSTER, EtcdNode
from tests.sim.etcd.profiles import MIXES
from tests.sim.etcd.restores import RestoreWatch
from tests.sim.etcd.watch import EtcdWatch
from tests.sim.process import SimScheduler
from tests.sim.world import Life, Violated

TIMEOUT_MS = 2_000
PRUNE_MS = 700
TAIL_BYTES = 10_000
SMALL_REQUEST_BYTES = 150
LARGE_VALUES_REQUEST_BYTES = 20_000
"""Many entries are larger, and are written in pieces."""


class NoOperator:
    """Leaves the membership alone: nodes join and leave by themselves."""

    is_idle = True
    task = ()


class EtcdCluster(SimCluster):
    """See :class:`SimCluster`.

    Attributes:
        etcd: it.
        keys: of the log.
        shared: a folder for snapshots that all nodes reach; None if there is none.
    """

    mixes = MIXES
    gives_claims = False
    nodes: dict[str, EtcdNode]
    watch: EtcdWatch

    def __init__(self, seed: int, *, profile: str | None = None, say: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, profile=profile, say=say)
        world = self.world
        clock = SimClock(world.random("clock/etcd"), lambda: world.now_us)
        scheduler = SimScheduler(world, Life("etcd", lambda: None), clock, lambda thread: 0)
        self.etcd = FakeEtcd(scheduler, world.random("etcd"), timeout_ms=TIMEOUT_MS)
        self.keys = Keys("sim")
        self.etcd.transact([], [Put(self.keys.cluster, CLUSTER.encode())], [])
        self.shared = SimDisk(world.random("disk/shared")) if world.random("shared").random() < 0.5 else None
        transact = self.etcd.transact

        def watched(compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation]) -> Done:
            done = transact(compares, success, failure)
            self.watch.saw_written(success if done.succeeded else failure)
            return done

        self.etcd.transact = watched

    # --- Parts --------------------------------------------------------------------------------------------------------

    def make_node(self, host: str) -> EtcdNode:
        return EtcdNode(self, host, None)

    def found(self) -> None:
        """A node becomes a member by starting."""

    def make_watch(self) -> EtcdWatch:
        return RestoreWatch(self) if self.plan.profile.faults.keys() & {"save", "restore"} else EtcdWatch(self)

    def make_operator(self) -> Any:
        return NoOperator()

    def make_spirit(self) -> EtcdSpirit:
        return EtcdSpirit(self)

    def open_node(self, node: EtcdNode) -> None:
        node.assemble()

    def ended(self, node: EtcdNode, told: bool) -> None:
        """Nodes have no links to each other."""

    def run(self) -> Result:
        """Do it all, with a log that is shortened often, and perhaps with small requests: see :meth:`SimCluster.run`."""
        small_bytes = LARGE_VALUES_REQUEST_BYTES if self.plan.tight else SMALL_REQUEST_BYTES
        request_bytes = self.world.random("limits").choice((appending.REQUEST_BYTES, small_bytes))
        with (
            patch.object(pruning, "EVERY_MS", PRUNE_MS),
            patch.object(pruning, "TAIL_BYTES", TAIL_BYTES),
            patch.object(appending, "REQUEST_BYTES", request_bytes),
        ):
            return super().run()

    def heal(self) -> None:
        if isinstance(self.watch, RestoreWatch):
            self.watch.settle()
        else:
            super().heal()

    def check(self) -> None:
        if not isinstance(self.watch, RestoreWatch):
            super().check()

    # --- Inspection ---------------------------------------------------------------------------------------------------

    def leader_sees_full_disks(self) -> bool:
        """Nodes on etcd report no disks to each other."""
        return False

    def newest_leader(self) -> EtcdNode | None:
        leaders = [node for node in self.nodes.values() if node.is_running and node.leads]
        return max(leaders, key=lambda node: node.runtime.term) if leaders else None

    def members(self) -> list[EtcdNode]:
        """All nodes that have not left for good."""
        return [node for node in self.nodes.values() if not node.is_removed]

    def is_whole(self) -> bool:
        return self.newest_leader() is not None and all(
            node.is_running and node.runtime.can_read and node.machine.applied_index == self.watch.last_committed
            for node in self.members()
        )

    def may_lose(self, node: EtcdNode) -> bool:
        """Whether another node has what the log does not have any more, whatever happens to its power."""
        first = self.watch.first_index
        if self.shared is not None:
            names = [name for name in self.shared.names(CLUSTER) if FILE_NAME.fullmatch(name)]
            return first == 1 or (bool(names) and int(names[-1][:INDEX_DIGITS]) >= first - 1)
        others = [other for other in self.members() if other is not node]
        return all(other.is_running and other.runtime.can_read for other in others) and any(
            other.has_durable_place >= first - 1 for other in others
        )

    def finish(self) -> None:
        for node in self.members():
            self.watch.compare_digest(node, node.machine.applied_index)
            self.watch.finish(node)
        for node in self.nodes.values():
            node.collect()
        self.world.counts.update({f"etcd:{kind}": count for kind, count in self.etcd.counts.items()})
        self.world.counts["events"] = self.world.events
        if self.etcd.model.is_full:
            raise Violated("The quota of etcd is used up after healing")
