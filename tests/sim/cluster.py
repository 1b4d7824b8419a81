"""A whole cluster from one seed: nodes, network, clients, operator and fault injector; then healing and the final checks."""

import shutil
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django_keyspace.exceptions import KeyspaceError, NoConnection
from django_keyspace.node import raft as consensus
from django_keyspace.node.raft import make_membership
from tests.sim.aimed import Ambush
from tests.sim.assembly import assemble, patched
from tests.sim.backlogs import BacklogWatch
from tests.sim.checker import check
from tests.sim.clients import Call, SimClient
from tests.sim.door import serve
from tests.sim.early import BurstAmbush, EarlyWatch
from tests.sim.faults import BACKLOG_US_MAX, Spirit
from tests.sim.history import History
from tests.sim.leases import LeaseWatch
from tests.sim.network import Network
from tests.sim.node import SimNode
from tests.sim.operator import Operator
from tests.sim.places import Places
from tests.sim.profiles import PLACES, PROFILES, Plan, draw
from tests.sim.watch import Watch
from tests.sim.workload import BULKY, Wish
from tests.sim.world import Violated, World
from tests.store.helpers import spare_rows

DEFERRED_MAX = 3_000
"""So many frames wait for a stopped process; then the sender's buffers are full, and the rest is lost."""
HEAL_PASSES = 8
HEAL_MS = 40_000
"""After everything is healed, so much time passes at most until the cluster is whole."""
AGE_SLACK_US = 3_000_000
"""How much staler a replica may be than it reports: a deposed leader finds out within an election timeout."""
PAUSE_SLACK_US = 1_500_000
"""A paused process can only estimate how long ago its buffered messages were sent."""
FOLDER = "/dev/shm"
REDIAL_US = 60_000
"""So long after a process has ended, its peers are refused a new connection."""


class SimCluster:
    """One run.

    Arguments:
        seed: decides everything.
        plan: in place of what the seed draws.
        profile: the name of the mix of faults, in place of what the seed draws.
        say: takes the lines of a trace.

    Attributes:
        nodes: by host.
        suspects: nodes on whose disk a bit has changed, with the file's name, until that is settled.
    """

    mixes = PROFILES
    """What a seed draws from."""
    gives_claims = True

    def __init__(
        self,
        seed: int,
        *,
        plan: Plan | None = None,
        profile: str | None = None,
        say: Callable[[str], None] | None = None,
    ) -> None:
        self.world = World(seed, say)
        self.seed = seed
        self.plan = plan or draw(self.world.random("plan"), profile, self.mixes)
        self.random = self.world.random("cluster")
        self.history = History()
        self.nodes: dict[str, SimNode] = {}
        self.hosts_by_id: dict[str, str] = {}
        self.suspects: dict[str, str] = {}
        self.clients: list[SimClient] = []
        self.watch = self.make_watch()
        self.lease_watch = LeaseWatch(self)
        self.early_watch = EarlyWatch(self)
        self.network = Network(self.world, self.deliver)
        self.places = Places(self) if set(self.plan.profile.faults) & set(PLACES) else None

    # --- The run ------------------------------------------------------------------------------------------------------

    def run(self) -> Result:
        """Do it all. Raises :class:`Violated`."""
        base = FOLDER if Path(FOLDER).is_dir() else None
        self.folder = Path(tempfile.mkdtemp(prefix="keyspace-sim-", dir=base))
        try:
            with patched(self.world, self.plan):
                self.begin()
                self.world.run_until(self.world.now_us + self.plan.trouble_ms * 1000)
                if self.plan.profile.keeps_leader and self.world.counts["leader"] > 1:
                    raise Violated("A node that was only busy has caused an election.")
                self.heal()
                self.check()
            return Result(self.seed, self.plan, self.world.counts, self.world.now_us, self.world.digest, self.history)
        finally:
            for node in self.nodes.values():
                node.drop()
            shutil.rmtree(self.folder, ignore_errors=True)

    def has_begun(self) -> bool:
        """Whether the first election is over, and all nodes have applied an entry."""
        return all(node.is_up and node.runtime.applied_index for node in self.nodes.values())

    def begin(self) -> None:
        """Start the nodes, the clients and the fault injector."""
        hosts = [f"n{number}" for number in range(1, self.plan.nodes + 1)]
        for host in hosts:
            self.nodes[host] = self.make_node(host)
        self.found()
        for node in self.nodes.values():
            self.world.at(self.random.randrange(300_000), None, self._start, node, node.id)
        self.operator = self.make_operator()
        for number in range(1, self.plan.clients + 1):
            threads = self.random.choice((2, 3) if self.plan.lease_ms else (1, 1, 2))
            self.clients.append(SimClient(self, f"c{number}", threads, self.plan.think_ms))
        self.spirit = self.make_spirit()
        if self.plan.profile.aims:
            self.watch.on_moment = Ambush(self.spirit).strike
        if self.plan.profile.answers_early:
            self.early_watch.on_moment = BurstAmbush(self).strike
        if self.plan.profile.checks_backlogs:
            BacklogWatch(self).check()

    # --- Hooks for other kinds of log ---------------------------------------------------------------------------------

    def make_node(self, host: str) -> SimNode:
        """A host that has no data yet."""
        return SimNode(self, host, None)

    def found(self) -> None:
        """The first nodes agree on who is a member."""
        membership = make_membership(node.id for node in self.nodes.values())
        for node in self.nodes.values():
            node.bootstrap = consensus.bootstrap_snapshot(membership)

    def make_watch(self) -> Watch:
        """Create the invariant checker."""
        return Watch(self)

    def make_operator(self) -> Any:
        """Create the operator, which changes the membership."""
        return Operator(self)

    def make_spirit(self) -> Spirit:
        """Create the fault injector."""
        return Spirit(self)

    # --- The end of a run ---------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Mend everything; then there must be a leader, a write must pass, and all members must hold the same."""
        world = self.world
        world.note("world", "everything is healed")
        self.spirit.rest()
        for node in self.nodes.values():
            if not node.is_up and not node.is_removed:
                self.start_later(node)
        deadline_us = world.now_us + (HEAL_MS + HEAL_PASSES * self.plan.profile.pass_ms) * 1000
        world.run_until(max(world.now_us + 2_000_000, *(node.applies_at_us for node in self.nodes.values())))
        for client in self.clients:
            client.is_stopping = True
        last: Call | None = None
        may_be_full = self.plan.tight
        while world.now_us < deadline_us:
            world.run_until(world.now_us + 250_000)
            if any(client.under_way for client in self.clients) or not self.operator.is_idle:
                continue
            if may_be_full:  # of records that cannot be evicted, in which case a refusal would be correct
                may_be_full = False
                Call(self.clients[0], "c1.room", Wish("write", ("delete_many", 0, tuple(BULKY))), 20_000)
            elif last is None:
                if self.leader_sees_full_disks():
                    continue  # a member that restarts with room sends no report, so its last one has to expire
                wish = Wish("write", ("set", 0, b"last", self.clients[0].workload.value(), None, "always"))
                last = Call(self.clients[0], "c1.last", wish, 20_000)
            elif last.is_over and self.is_whole() and not self.spare_rows():
                break
        if last is None or not last.is_over or isinstance(last.result, KeyspaceError):
            raise Violated(f"No write passes after healing: {self.describe()}")
        if not self.is_whole():
            raise Violated(f"Not all members catch up after healing: {self.describe()}")
        if rows := self.spare_rows():
            raise Violated(f"Rows of deleted records are never freed, such as {rows[0]!r}: {self.describe()}")
        self.finish()

    def leader_sees_full_disks(self) -> bool:
        """Whether the leader refuses writes because of what the members have reported."""
        leader = self.newest_leader()
        return leader is not None and leader.runtime.lacks_majority_with_room

    def spare_rows(self) -> list[bytes]:
        """The rows in the leader's store that no record needs."""
        leader = self.newest_leader()
        return spare_rows(leader.machine.store) if leader else []

    def check(self) -> None:
        """Ask the checker about what clients have seen."""
        pauses = self.plan.profile.answers_early or any("pause" in name for name in self.plan.profile.faults)
        slack_us = AGE_SLACK_US + (PAUSE_SLACK_US if pauses else 0)
        if "backlog" in self.plan.profile.faults:  # a node measures its long delay with a clock that drifts
            slack_us += int(self.plan.drift_max * BACKLOG_US_MAX)
        report = check(self.history, evicting=self.plan.tight, slack_us=slack_us)
        self.world.counts["undecided"] += len(report.undecided)
        if report.violations:
            raise Violated("\n\n".join(violation.text for violation in report.violations[:3]))

    def is_whole(self) -> bool:
        """Whether all members run and have applied the same."""
        leader = self.newest_leader()
        if leader is None:
            return False
        members = [self.nodes[self.hosts_by_id[node]] for node in leader.raft.membership.members]
        last = leader.raft._state.log.last_index
        return all(
            node.is_running and node.machine.applied_index == last >= self.watch.last_committed for node in members
        )

    def finish(self) -> None:
        """Run the final checks."""
        leader = self.newest_leader()
        assert leader is not None
        for member in leader.raft.membership.members:
            node = self.nodes[self.hosts_by_id[member]]
            self.watch.compare_digest(node, node.machine.applied_index)
            self.watch.finish(node)
        for node in self.nodes.values():
            node.collect()
        self.world.counts["events"] = self.world.events

    def describe(self) -> str:
        """All nodes, one per line."""
        return (
            "".join(
                f"\n  {host}: {node.describe()} {node.trouble or ''}{' removed' if node.is_removed else ''}"
                for host, node in self.nodes.items()
            )
            + f"\n  operator: {self.operator.task}, calls under way: {[c.under_way for c in self.clients]}"
        )

    # --- Nodes --------------------------------------------------------------------------------------------------------

    def new_host(self) -> SimNode:
        """Add a host whose node is not a member yet."""
        host = f"n{len(self.nodes) + 1}"
        self.nodes[host] = self.make_node(host)
        return self.nodes[host]

    def start_later(self, node: SimNode) -> None:
        """Restart the node after a delay."""
        delay_us = self.random.randint(50_000, self.random.choice((300_000, 3_000_000)))
        self.world.at(delay_us, None, self._start, node, node.id)

    def _start(self, node: SimNode, node_id: str) -> None:
        if node.id == node_id and not node.is_up and not node.is_removed and not node.trouble:
            if self.places is None or self.places.may_start(node):
                node.start()

    def open_node(self, node: SimNode) -> None:
        """Make the process of a node: see ``assembly.py``."""
        assemble(self, node)
        if self.suspects.get(node.id, "").startswith("journal"):
            del self.suspects[node.id]  # the journal was read at the start, all of it

    def ended(self, node: SimNode, told: bool) -> None:
        """A process has ended.

        Arguments:
            told: whether its peers notice.
        """
        for other in self.nodes.values():
            if other is node:
                continue
            if not self.plan.profile.answers_early:  # there, frames may outlive a restart
                self.network.break_link(node.host, other.host)
            if told and other.life is not None:
                delay_us = self.random.randrange(300, 5_000)
                self.world.at(delay_us, other.life, other.lost_peer, node.id)
                self.world.at(delay_us + REDIAL_US, other.life, other.lost_peer, node.id, True)

    def break_link(self, one: SimNode, other: SimNode) -> None:
        """The connection between two nodes breaks, and both notice."""
        self.network.break_link(one.host, other.host)
        for here, there in ((one, other), (other, one)):
            if here.life is not None:
                delay_us = self.random.randrange(300, 50_000)
                # Sometimes a live peer is wrongly reported as dead.
                self.world.at(delay_us, here.life, here.lost_peer, there.id, delay_us % 3 == 0)

    def host_of(self, node_id: str) -> str | None:
        """Where a node is."""
        return self.hosts_by_id.get(node_id)

    def member_hosts(self) -> list[str]:
        """The hosts that clients have been told about, except for retired ones."""
        return [host for host, node in self.nodes.items() if not node.is_removed]

    def newest_leader(self) -> SimNode | None:
        """The node that claims leadership in the highest term."""
        leaders = [node for node in self.nodes.values() if node.is_running and node.leads]
        return max(leaders, key=lambda node: node.raft.term) if leaders else None

    def is_settled(self, leader: SimNode) -> bool:
        """Whether the leader's members are committed."""
        state = leader.raft._state
        return bool(state.has_committed_in_term and state.history.latest_index <= state.log.commit)

    def may_lose(self, node: SimNode) -> bool:
        """Whether the cluster has promised to survive the loss of this node's disks, now."""
        for node_id, name in list(self.suspects.items()):
            holder = self.nodes[self.hosts_by_id[node_id]]
            if name.startswith("snapshots") and not holder.disk.has(name):
                del self.suspects[node_id]
        leader = self.newest_leader()
        return bool(
            self.operator.is_idle
            and not self.suspects
            and leader is not None
            and self.is_settled(leader)
            and len(leader.raft.membership.voters) >= 3
            and node.id in leader.raft.membership.members
        )

    # --- Frames -------------------------------------------------------------------------------------------------------

    def deliver(self, from_host: str, sender: str, to_host: str, to: str, frame: Any) -> None:
        """A frame arrives at a host: it reaches the process that it is for, if there is one."""
        node = self.nodes[to_host]
        life = node.life
        if life is None or node.id != to or self.nodes[from_host].id != sender:
            return
        if self.places is not None:
            self.places.met(self.nodes[from_host], node)
        if life.paused and len(life.deferred) > DEFERRED_MAX:
            self.world.counts["buffer_full"] += 1
            return
        self.world.at(0, life, node.arrive, sender, frame)

    def hello(self, client: str, host: str, met: Callable[[int], None]) -> None:
        """A client greets a node, and learns its log clock."""
        self._travel(client, host, lambda node: self._reply(client, host, met, node.runtime.log_time_ms()), None)

    def ask(self, client: str, host: str, request: Any, answered: Callable[[Any], None]) -> None:
        """A client's request travels to a node, and the answer back."""

        def arrived(node: SimNode) -> None:
            serve(node, int(client[1:]), request, lambda answer: self._reply(client, host, answered, answer))

        self._travel(client, host, arrived, lambda: answered(NoConnection("Nobody is there.")))

    def _travel(
        self, client: str, host: str, arrived: Callable[[SimNode], None], refused: Callable[[], None] | None
    ) -> None:
        """A request in flight. A host without the process refuses it at once."""
        if self._is_lost((client, host)):
            return

        def at_host() -> None:
            node = self.nodes[host]
            if node.life is not None:
                self.world.at(0, node.life, handled, node)
            elif refused is not None and not self._is_lost((host, client)):
                self.world.at(self.network.delay_us((host, client)), None, refused)

        def handled(node: SimNode) -> None:
            if not node.runtime.is_over:
                arrived(node)

        self.world.at(self.network.delay_us((client, host)), None, at_host)

    def _reply(self, client: str, host: str, answered: Callable[[Any], None], answer: Any) -> None:
        if not self._is_lost((host, client)):
            self.world.at(self.network.delay_us((host, client)), None, answered, answer)

    def _is_lost(self, link: tuple[str, str]) -> bool:
        if link in self.network.cut:
            self.world.counts["cut_request"] += 1
            return True
        share = 0.0 if self.spirit.rests else self.plan.profile.lose_requests
        if share and self.random.random() < share:
            self.world.counts["lost_request"] += 1
            return True
        return False


@dataclass
class Result:
    """What became of a run."""

    seed: int
    plan: Plan
    counts: Counter[str]
    virtual_us: int
    digest: int
    history: History
