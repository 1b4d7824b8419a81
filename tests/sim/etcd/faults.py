"""The fault injector for nodes whose log is in etcd. It adds faults of etcd and of the links to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.node.etcd.fake import Faults
from tests.node.etcd.model import OPERATIONS_MAX, REQUEST_BYTES_MAX
from tests.sim.disk import Faults as DiskFaults
from tests.sim.disk import SimDisk
from tests.sim.faults import Spirit

if TYPE_CHECKING:
    from tests.sim.etcd.cluster import EtcdCluster
    from tests.sim.etcd.node import EtcdNode

HOSTS_MAX = 7


class EtcdSpirit(Spirit):
    """See :class:`Spirit`."""

    cluster: EtcdCluster

    # --- Etcd ---------------------------------------------------------------------------------------------------------

    def silence(self) -> bool:
        """Etcd loses its quorum."""
        etcd = self.cluster.etcd
        if etcd.faults.is_silent:
            return False
        etcd.silence()
        self.world.note("etcd", "is silent")
        self.later(100, self.random.choice((800, 5_000)), etcd.speak)
        return True

    def unsure(self) -> None:
        """Requests, or their answers, get lost."""
        faults = self.cluster.etcd.faults
        faults.lost_request, faults.lost_answer = (self.random.choice((0.0, 0.05, 0.3)) for _ in range(2))
        self.later(300, 3_000, self._be_sure)

    def _be_sure(self) -> None:
        faults = self.cluster.etcd.faults
        faults.lost_request = faults.lost_answer = 0.0

    def late(self) -> None:
        """Watches hear of things late."""
        faults = self.cluster.etcd.faults
        faults.late_watch, faults.late_ms = self.random.choice((0.05, 0.5)), self.random.choice((50, 500, 3_000))
        self.later(300, 4_000, setattr, faults, "late_watch", 0.0)

    def lose_lease(self) -> bool:
        """A lease ends before its time: mostly the leader's."""
        etcd = self.cluster.etcd
        leases = sorted(etcd.model.leases, key=lambda lease: sorted(etcd.model.leases[lease]))
        leading = [lease for lease in leases if self.cluster.keys.lead in etcd.model.leases[lease]]
        if not leases or etcd.faults.is_silent:
            return False
        lease = leading[0] if leading and self.random.random() < 0.7 else self.random.choice(leases)
        self.world.note("etcd", f"ends a lease of {sorted(etcd.model.leases[lease])}")
        etcd.lose_lease(lease)
        return True

    def compact(self) -> None:
        """Compact etcd's history up to the newest revision, as an operator might."""
        self.cluster.etcd.compact()

    def use_up_quota(self) -> bool:
        """Etcd takes no writes until an operator has made room."""
        model = self.cluster.etcd.model
        if model.is_full:
            return False
        model.quota_bytes = model.size_bytes + self.random.choice((0, 5_000))
        self.cluster.etcd.faults.applied_when_full = 0.5
        self.cluster.etcd.counts["full"] += 1
        self.world.note("etcd", "is nearly full")
        self.later(500, 4_000, self._make_room)
        return True

    def _make_room(self) -> None:
        model = self.cluster.etcd.model
        model.quota_bytes = 2**31
        self.cluster.etcd.compact()
        model.defragment()
        self.world.note("etcd", "has room again")

    def deny(self) -> None:
        """The user loses the permission to write the entries, or any key."""
        model = self.cluster.etcd.model
        model.read_only = self.random.choice((b"keyspace/", b"keyspace/sim/log/"))
        self.later(100, 3_000, setattr, model, "read_only", None)

    def lower_limits(self) -> None:
        """Requests reach a member that has lower limits."""
        model = self.cluster.etcd.model
        model.request_bytes_max, model.operations_max = self.random.choice((4_000, 15_000)), 4
        self.later(100, 3_000, self._reset_limits)

    def _reset_limits(self) -> None:
        model = self.cluster.etcd.model
        model.request_bytes_max, model.operations_max = REQUEST_BYTES_MAX, OPERATIONS_MAX

    def save(self) -> None:
        self.cluster.watch.save()

    def restore(self) -> bool:
        """Etcd goes back to a snapshot. Often a node misses that, and returns when the log has grown again."""
        if not self.cluster.watch.saved:
            return False
        self.random.choice((self.cut_off, self.cut_off_leader, self.pause, self.kill, self.grow))()
        self.cluster.watch.restore()
        return True

    # --- Links to etcd ------------------------------------------------------------------------------------------------

    def cut_off(self) -> bool:
        return self._cut_off(self.some())

    def cut_off_leader(self) -> bool:
        return self._cut_off(self.leader())

    def _cut_off(self, node: EtcdNode | None) -> bool:
        """A node does not reach etcd; clients may still reach the node."""
        if node is None or node.client.is_cut:
            return False
        self.world.note(node.host, "is cut off from etcd")
        node.client.cut()
        self.later(100, self.random.choice((1_000, 6_000)), node.client.mend)
        return True

    # --- Nodes --------------------------------------------------------------------------------------------------------

    def transfer(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        leader.runtime.transfer(lambda error: None)
        return True

    def grow(self) -> bool:
        """Add a node. It only has to start."""
        if len(self.cluster.members()) >= HOSTS_MAX:
            return False
        self.cluster.start_later(self.cluster.new_host())
        return True

    def leave(self) -> bool:
        """A node ends for good."""
        node = self.some()
        if node is None or len(self.cluster.members()) < 3 or not self.cluster.may_lose(node):
            return False
        node.kill()
        node.is_removed = True
        return True

    def lose_folder(self) -> bool:
        """The folder for snapshots cannot be used, or now and then not, or is full."""
        shared = self.cluster.shared
        if shared is None:
            return False
        mood = self.random.random()
        if mood < 0.3:
            shared.capacity_bytes = shared.used_bytes
        else:
            rate = 1.0 if mood < 0.6 else 0.05
            shared.faults = DiskFaults(eio_read=rate, eio_write=rate, eio_sync=rate, enospc=rate / 2)
        self.later(500, 6_000, self._mend_folder, shared)
        return True

    def _mend_folder(self, shared: SimDisk) -> None:
        shared.faults = DiskFaults()
        shared.capacity_bytes = 2**40

    def wipe(self) -> bool:
        """A host loses its disks, and the node begins anew."""
        node = self.some()
        if node is None or len(self.cluster.members()) < 2 or not self.cluster.may_lose(node):
            return False
        node.kill()
        node.wipe()
        self.cluster.start_later(node)
        return True

    def rest(self) -> None:
        """Mend everything."""
        super().rest()
        etcd = self.cluster.etcd
        etcd.faults = Faults()
        etcd.speak()
        etcd.model.read_only = None
        if etcd.model.is_full or etcd.model.quota_bytes < 2**31:
            self._make_room()
        if self.cluster.shared is not None:
            self._mend_folder(self.cluster.shared)
        for node in self.running():
            node.client.mend()
