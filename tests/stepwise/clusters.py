"""Clusters of three hosts, with the faults that can hit them and the state to which they must return."""

from collections.abc import Callable
from pathlib import Path

from django_keyspace.node.cluster.bootstrap import JOIN_TIMEOUT_S
from django_keyspace.node.etcd.interfaces import Read
from django_keyspace.node.server.scripts import CLEAR_WAIT_S
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.node.state.snapshot_transfer import RETRIES_MAX
from tests.node.etcd.fake import FakeEtcd
from tests.node.replicas import MS
from tests.sim.clock import SimClock
from tests.sim.process import SimScheduler
from tests.sim.world import Life, World
from tests.stepwise.etcd import KEYS, EtcdHost
from tests.stepwise.hosts import ELECTION_MS, SILENT_MEMBER_MS, Host
from tests.stepwise.network import Network
from tests.stepwise.steps import Fault, Step, Steps

OUTAGE_MS = 5 * ELECTION_MS
"""A power cut lasts long enough for the other members to elect a leader and write."""
_TIMEOUTS_MS = (
    1_000 * JOIN_TIMEOUT_S,
    1_000 * CLEAR_WAIT_S,
    SILENT_MEMBER_MS + RuntimeSettings().transfer_retry_ms * (RETRIES_MAX + 2),
)
PARTITION_MS = int(max(_TIMEOUTS_MS)) + 3 * ELECTION_MS
"""A partition outlasts the timeouts, so that nothing which was under way can simply continue."""
PATIENCE_MS = 60_000
"""How long after the repair a cluster may take to reach a state."""


class Cluster:
    """Three hosts that will form a bundled cluster. None of them runs yet."""

    def __init__(self, world: World, folder: Path) -> None:
        self.world = world
        self.steps = Steps(world)
        self.network = Network(world, self.steps)
        self.hosts: list[Host] = []
        self._folder = folder
        self._repaired_us = 0
        for _ in range(3):
            self.add_host()
        self._introduce()

    def add_host(self) -> Host:
        self.hosts.append(self._make_host(len(self.hosts) + 1))
        return self.hosts[-1]

    def _make_host(self, number: int) -> Host:
        return Host(self.network, self._folder, number)

    def _introduce(self) -> None:
        for host in self.hosts:
            host.flags = {"peers": tuple((other.name, other.address) for other in self.hosts if other is not host)}

    def close(self) -> None:
        self.steps.is_counting = False
        for host in self.hosts:
            host.kill()

    # --- Time ---------------------------------------------------------------------------------------------------------

    def run(self, duration_ms: int) -> None:
        self.world.run_until(self.world.now_us + duration_ms * MS)

    def wait(self, obstacle: Callable[[], str | None]) -> None:
        """Let time pass until a function names no obstacle any more. Fails with the last one."""
        begin_us = self.world.now_us
        while (reason := obstacle()) is not None:
            waited_us = self.world.now_us - max(begin_us, self._repaired_us)
            assert waited_us < PATIENCE_MS * MS, reason
            self.run(1 if self.world.now_us - begin_us < 50 * MS else 50)

    def until(self, holds: Callable[[], object], complaint: str) -> None:
        self.wait(lambda: None if holds() else complaint)

    # --- Faults -------------------------------------------------------------------------------------------------------

    def inflict(self, fault: Fault, step: Step) -> None:
        """Start a fault, and schedule its repair."""
        self.world.tell("fault", fault)
        if fault is Fault.HANDOVER:
            if (leader := self.leader) is not None:
                self.world.at(0, leader.loop, leader.execute, ("transfer_leadership", None), lambda error: None)
            return
        name = step.sender if fault in (Fault.SENDER_POWER, Fault.SENDER_PARTITION) else step.receiver
        victims = [host for host in self.hosts if host.name == name or fault is Fault.ALL_POWER]
        is_partition = fault in (Fault.SENDER_PARTITION, Fault.RECEIVER_PARTITION)
        duration_us = (PARTITION_MS if is_partition else OUTAGE_MS) * MS
        self._repaired_us = self.world.now_us + duration_us
        for host in victims:
            if is_partition:
                host.cut_off()
            else:
                host.cut_power()
            self.world.at(duration_us, None, host.repair)

    # --- State --------------------------------------------------------------------------------------------------------

    @property
    def leader(self) -> Host | None:
        """The newest leader that clients can reach."""
        leaders = [host for host in self.hosts if host.is_serving and not host.is_cut_off and host.runtime.leads]
        return max(leaders, key=lambda host: host.runtime.term, default=None)

    @property
    def members(self) -> list[Host]:
        """The hosts that should be running, and that the leader has not removed."""
        return [host for host in self.hosts if host.is_enabled and not self.is_removed(host)]

    @property
    def follower(self) -> Host:
        return next(host for host in self.members if host is not self.leader)

    def is_removed(self, host: Host) -> bool:
        return host.is_serving and host.runtime.node in self.leader.member.membership().retired

    def is_voter(self, host: Host) -> bool:
        return host.runtime.node in self.leader.member.membership().voters

    @property
    def survives_a_stop(self) -> bool:
        return len(self.members) > 2

    @property
    def holds(self) -> int:
        """How many holds the scripts of all hosts have asked for."""
        return sum(host.holds for host in self.hosts)

    def has_dropped(self, index: int) -> bool:
        """Return whether an entry is gone from the log."""
        return all(host.runtime.parts.journal.first_index() > index for host in self.members)

    def settle(self) -> None:
        """Wait for the repair, and until all members are ready and equal. Sends nothing."""
        self.wait(self._unsettled)
        digests = {host.name: host.machine.digest() for host in self.members}
        assert len(set(digests.values())) == 1, f"The stores differ at the same index: {digests}"

    def _unsettled(self) -> str | None:
        if self.world.now_us <= self._repaired_us:
            return "The fault lasts."
        leader = self.leader
        if leader is None or not leader.runtime.has_applied_all or leader.runtime.is_handing_over:
            return "No leader has applied its whole log."
        for host in self.members:
            if not host.is_serving:
                return f"{host} has not started."
            if reason := host.member.not_ready():
                return f"{host} is not ready: {reason}"
            if host.runtime.applied_index != leader.runtime.applied_index:
                return f"{host} stays at entry {host.runtime.applied_index} of {leader.runtime.applied_index}."
            if not host.threads.is_idle:
                return f"A script's thread on {host} never ends."
        return None


class EtcdCluster(Cluster):
    """Three hosts that share a log in the fake etcd."""

    def __init__(self, world: World, folder: Path) -> None:
        clock = SimClock(world.random("clock/etcd"), lambda: world.now_us)
        scheduler = SimScheduler(world, Life("etcd", lambda: None), clock, lambda thread: 0)
        self.etcd = FakeEtcd(scheduler, world.random("etcd"))
        super().__init__(world, folder)

    def _make_host(self, number: int) -> Host:
        return EtcdHost(self.network, self._folder, number, self.etcd)

    def _introduce(self) -> None:
        """No-op: the nodes find each other in etcd."""

    def is_removed(self, host: Host) -> bool:
        return False

    def has_dropped(self, index: int) -> bool:
        (found,) = self.etcd.transact([], [Read(KEYS.entry(index))], []).found
        return not found
