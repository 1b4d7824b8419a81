"""Data folders that are copied and moved: older copies that are put back, copies that are started elsewhere, and real moves.

The real rules decide: `node/cluster/fencing.py` and `node/cluster/relocation.py`. What nodes remember of each other lives as
long as their disks.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from django_keyspace.node.cluster import relocation
from django_keyspace.node.cluster.bootstrap import NotYet, State
from django_keyspace.node.cluster.fencing import Fence, StaleFolder, StartHistory
from django_keyspace.node.raft import MOVE, Change, Membership
from django_keyspace.node.state.identity import address_of, member_info
from tests.sim.assembly import CLUSTER
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.cluster import SimCluster
    from tests.sim.node import SimNode

TWIN_ATTEMPTS = 3


@dataclass
class Folder:
    """A node's data folder while the node is down.

    Attributes:
        root: its files.
        history: where it has lived, and its starts.
    """

    root: Any
    history: StartHistory


class Places:
    """Where each node's folder has lived, and what the members remember of each other.

    Arguments:
        cluster: whose.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.random = cluster.world.random("places")
        self.addresses: dict[str, str] = {}
        self.fences: dict[str, Fence] = {}
        self.memberships: dict[str, Membership] = {}
        self.backups: dict[str, Folder] = {}
        self.members: dict[str, tuple[Folder, int]] = {}  # while a copy is in their place, with its attempts
        self.copies: set[str] = set()

    # --- Starts -------------------------------------------------------------------------------------------------------

    def may_start(self, node: SimNode) -> bool:
        """Run a node's startup checks. If they fail, the simulated operator intervenes."""
        fence = self.fences.setdefault(node.id, Fence(None, StartHistory(self.address_of(node))))
        others = self.reachable(node)
        assert fence.history is not None
        if node.id in self.copies and not others:
            self.cluster.start_later(node)  # it would find out with its first link
            return False
        if fence.history.address != self.address_of(node) and not self.was_moved(node, others):
            return False
        try:
            for other in others:
                fence.require_newest(self.fences[other.id].last_start(node.id), node.id, other.id)
        except StaleFolder as error:
            self.is_stale(node, str(error))
            return False
        fence.history = fence.history.started(self.address_of(node), node.host, f"{self.random.getrandbits(32):08x}")
        return True

    def is_stale(self, node: SimNode, reason: str) -> None:
        if node.id not in self.copies:
            raise Violated(f"{node.id} is the member itself, and is taken for a copy: {reason}")
        self.copies.discard(node.id)
        self.world.counts["older_copy"] += 1
        node.trouble = reason  # the operator lets it join again

    def was_moved(self, node: SimNode, others: list[SimNode]) -> bool:
        address = self.address_of(node)
        membership = self.memberships.get(node.id, Membership())
        states = [State(one.id, self.address_of(one), CLUSTER, now=one.raft.membership) for one in others]
        try:
            relocation.decide(node.id, address, membership, states)
        except relocation.KnownElsewhere, NotYet:
            if node.id in self.members:
                self.end_twin(node)
            else:
                self.tell_move(node)
                self.cluster.start_later(node)
            return False
        if node.id in self.members:
            self.world.note(node.host, f"a copy of {node.id} takes part")
        return True

    def met(self, sender: SimNode, receiver: SimNode) -> None:
        """A frame has arrived: two nodes have a link."""
        if sender.id in self.fences and receiver.id in self.fences:
            self.fences[receiver.id].met(sender.id, self.fences[sender.id].start)

    def ended(self, node: SimNode, membership: Membership) -> None:
        """A process has ended; its log has these members."""
        self.memberships[node.id] = membership

    def address_of(self, node: SimNode) -> str:
        return self.addresses.get(node.host, f"{node.host}:7080")

    def reachable(self, node: SimNode) -> list[SimNode]:
        cut = self.cluster.network.cut
        return [
            other
            for other in self.cluster.nodes.values()
            if other is not node
            and other.is_running
            and other.id in self.fences
            and not {(node.host, other.host), (other.host, node.host)} & cut
        ]

    # --- Faults -------------------------------------------------------------------------------------------------------

    def copy(self, node: SimNode) -> bool:
        """Restore a backup that is older than the node's last start, or take one if there is none.

        One rule keeps it honest: all others have met the member since that start. Nobody else could tell.
        """
        start = self.fences[node.id].start
        others = [other for other in self.cluster.nodes.values() if other is not node and other.id in self.fences]
        if any(self.fences[other.id].last_start(node.id) != start for other in others):
            return False
        backup = self.backups.pop(node.id, None)
        node.kill()
        fence = self.fences[node.id]
        assert fence.history is not None
        if backup is None:
            self.backups[node.id] = self.folder_of(node)
        else:
            self.copies.add(node.id)
            self.cluster.suspects[node.id] = "an older copy"  # one loss at a time
            self.put(node, backup)
        self.cluster.start_later(node)
        return backup is not None

    def twin(self, node: SimNode) -> bool:
        """A copy of a member that is down is started on another address."""
        if node.id in self.members:
            return False
        node.kill()
        self.members[node.id] = self.folder_of(node), 0
        self.addresses[node.host] = f"{node.host}-copy:7080"
        self.cluster.start_later(node)
        # However far the copy came, the member starts again.
        self.world.at(self.random.randint(1_500_000, 3_000_000), None, self.end_twin, node, node.id)
        return True

    def end_twin(self, node: SimNode, node_id: str = "") -> None:
        """The copy ends, and the member starts at its address."""
        if (node_id or node.id) != node.id or node.id not in self.members:
            return
        folder, _ = self.members.pop(node.id)
        if node.is_up:
            node.kill()
        self.addresses[node.host] = folder.history.address
        self.put(node, folder)
        self.world.counts["twin_ended"] += 1
        self.cluster.start_later(node)

    def move(self, node: SimNode) -> bool:
        """A node gets another address, and its folder moves with it."""
        if node.id in self.members:
            return False
        node.kill()
        self.addresses[node.host] = f"{node.host}-{self.random.getrandbits(16):04x}:7080"
        self.cluster.start_later(node)
        return True

    def tell_move(self, node: SimNode) -> None:
        """The operator says that a node was moved."""
        leader = self.cluster.newest_leader()
        address = self.address_of(node)
        if leader is None:
            # Too many nodes are away for a leader: the operator says it on the node's own host.
            fence = self.fences[node.id]
            assert fence.history is not None
            fence.history = replace(fence.history, address=address, is_moved=True)
            self.world.counts["moved_without_leader"] += 1
            return
        if node.id not in leader.raft.membership.members:
            return
        if address_of(leader.raft.membership, node.id) != address:
            info = member_info(node.host, address)
            leader.runtime.change(Change(MOVE, node.id, info), self.moved)

    def moved(self, error: object) -> None:
        self.world.counts["members:move"] += error is None

    def folder_of(self, node: SimNode) -> Folder:
        history = self.fences[node.id].history
        assert history is not None
        return Folder(deepcopy(node.disk._root), replace(history))

    def put(self, node: SimNode, folder: Folder) -> None:
        """A node that is down has another folder from now on. Its store is made again from the snapshot and the journal."""
        node.disk._root = deepcopy(folder.root)
        node.new_store()
        self.fences[node.id].history = folder.history
