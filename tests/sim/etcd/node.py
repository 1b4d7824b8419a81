"""A simulated node whose log is in etcd: its store and snapshots lie on simulated disks, and it has no journal."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from zlib import crc32

from django_keyspace.exceptions import KeyspaceError, NoConnection
from django_keyspace.node.etcd.driver import EtcdDriver
from django_keyspace.node.etcd.interfaces import EtcdUnknown
from django_keyspace.node.etcd.keys import NodeFacts
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.log.parts import NodeParts
from django_keyspace.node.state.entries import ENTRY_VERSION
from django_keyspace.node.state.generations import snapshot_to_start_from
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import Call
from tests.sim.assembly import options_of, settings_of
from tests.sim.disk import SimDisk
from tests.sim.node import SimNode
from tests.sim.world import Event

if TYPE_CHECKING:
    from tests.node.etcd.fake import FakeClient
    from tests.sim.etcd.cluster import EtcdCluster

CLUSTER = "etcd.c0ffee"
TICK_MS = 50
PIECE_BYTES = 100_000


class WatchedFolder(SharedSnapshots):
    """Counts what a node gets from the folder that all reach."""

    def __init__(self, node: EtcdNode, disk: SimDisk) -> None:
        super().__init__(disk, CLUSTER, node.host)
        self.world = node.world

    def fetch(self, snapshots: SnapshotStore, index: int) -> Snapshot | None:
        found = super().fetch(snapshots, index)
        self.world.counts["fetched"] += found is not None
        return found


class EtcdNode(SimNode):
    """See :class:`SimNode`.

    Attributes:
        client: its connection to etcd.
        snapshots: those on its disk, as its last process knew them.
    """

    cluster: EtcdCluster
    client: FakeClient
    snapshots: SnapshotStore

    @property
    def address(self) -> str:
        return f"{self.host}:7080"

    def assemble(self) -> None:
        """Open what the node has on its disks, and make its runtime: what ``node/etcd/node.py`` does."""
        plan = self.cluster.plan
        random = self.world.random(f"runtime/{self.id}/{self.lives}")
        self.copies: dict[int, bytes] = {}
        machine = self.machine = Machine.open(
            self.store_disk, options_of(plan), self.boot_id, random, upkeep=False, boot_ms=self.clock.monotonic_ms
        )
        snapshots = self.snapshots = SnapshotStore(self.disk)
        if not machine.is_trustworthy:
            snapshot = snapshot_to_start_from(snapshots, 1, "")
            if snapshot is None:
                machine.begin()
            else:
                machine.install(snapshots, snapshot)
        parts = NodeParts(
            clock=self.clock,
            scheduler=self.scheduler,
            snapshots=snapshots,
            machine=machine,
            random=random,
            settings=replace(settings_of(plan), tick_ms=TICK_MS, group_bytes_max=900_000),
            give_up=self.gives_up,
        )
        self.client = self.cluster.etcd.connect(self.scheduler)
        facts = NodeFacts(self.id, self.address, ENTRY_VERSION, has_leases=True)
        shared = WatchedFolder(self, self.cluster.shared) if self.cluster.shared is not None else None
        self.runtime = EtcdDriver(facts, CLUSTER, parts, self.client, self.cluster.keys, self.ask_other, shared)

    def stand_by(self) -> None:
        """One tick of the standby thread, whose client shares the host's network, but not the loop."""
        client = self.cluster.etcd.connect(self.cluster.etcd.scheduler)
        client.is_cut = self.client.is_cut
        self.runtime.stand_by(client, self.work_ms)

    def _end(self, how: str, told: bool = True) -> None:
        client = self.client if self.runtime is not None else None
        super()._end(how, told)
        if client is not None:
            client.close()

    def shut_down(self) -> None:
        self.runtime.stop()
        self.machine.close(clean=True)
        self.machine = None
        self._end("stopped")
        self.disk.kill()

    def _after_pause(self, events: list[Event]) -> list[Event]:
        """Timers and answers of etcd have no order among each other; and after a long while the answers were lost."""
        answers = [event for event in events if getattr(event.function, "__name__", "") == "deliver"]
        others = [event for event in events if event not in answers]
        if self.random.random() < 0.4 and not self.cluster.plan.profile.keeps_leader:
            for event in answers:
                self.world.counts["lost_while_stopped"] += 1
                event.arguments = event.arguments[0], EtcdUnknown("etcd did not answer in time: simulated.")
        return self.random.choice((events, [*answers, *others], [*others, *answers]))

    # --- Other nodes --------------------------------------------------------------------------------------------------

    def ask_other(self, address: str, call: Call, take: Callable[[list[Any]], None]) -> None:
        """Have another node do an operation."""
        life, network, other = self.life, self.cluster.network, address.partition(":")[0]

        def answer(result: Any) -> None:
            self.world.at(network.delay_us((other, self.host)), life, take, [result])

        def arrived() -> None:
            node = self.cluster.nodes[other]
            if node.life is None or {(self.host, other), (other, self.host)} & network.cut:
                answer(NoConnection("simulated: nobody is there"))
            else:
                self.world.at(0, node.life, handled, node)

        def handled(node: EtcdNode) -> None:
            try:
                result = node.serve_copy(call)
            except KeyspaceError as error:
                result = error
            answer(result)

        self.world.at(network.delay_us((self.host, other)), None, arrived)

    def serve_copy(self, call: Call) -> Any:
        """What ``server/backup_copies.py`` answers."""
        if call[0] == "node_status":
            return {"cluster": CLUSTER}
        if call[0] == "copy_begin":
            with self.machine.copy() as copy:
                self.copies[len(self.copies) + 1] = b"".join(copy)
                return {"copy": len(self.copies), "revision": copy.index, "log_ms": copy.log_ms}
        _, number, piece = call
        data = self.copies[number][(piece - 1) * PIECE_BYTES : piece * PIECE_BYTES]
        if not data:
            self.world.counts["copied"] += 1
        return crc32(data).to_bytes(4, "big") + data if data else b""

    # --- Inspection ---------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self.life is not None and self.runtime is not None and self.runtime.leads

    @property
    def has_durable_place(self) -> int:
        """The last entry that the node has even if the power goes out."""
        latest = self.snapshots.latest if self.lives else None
        return latest.last_index if latest is not None else 0

    def describe(self) -> str:
        if self.runtime is None:
            return "down"
        runtime = self.runtime
        role = f"leads in term {runtime.term}" if self.leads else "follows"
        return f"{role}, has applied {runtime.applied_index}{' and is replayed' if runtime.can_read else ''} {runtime.waits_for}"
