"""Checks that a node with a backlog does not keep the leadership while another one could serve."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.cluster import SimCluster

CHECK_US = 100_000
PATIENCE_US = 5_000_000
"""Several election timeouts, because the successor may have just started, or an earlier choice may have died."""


class BacklogWatch:
    """Looks at the leader ten times a second. Only for mixes whose network and disks work."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.inherited: dict[int, int] = {}  # by term: what some node had applied when the term began
        self.applied = 0
        self.able_since_us: dict[tuple[int, str], int] = {}

    def check(self) -> None:
        world, leader = self.cluster.world, self.cluster.newest_leader()
        world.at(CHECK_US, None, self.check)
        running = [node for node in self.cluster.nodes.values() if node.is_running]
        applied_before = self.applied
        applied = self.applied = max((node.runtime.applied_index for node in running), default=0)
        before, self.able_since_us = self.able_since_us, {}
        if leader is None:
            return
        term = leader.runtime.term
        inherited = self.inherited.setdefault(term, applied_before)
        if leader.runtime.applied_index >= inherited:
            return
        world.counts["leader_with_backlog"] += 1
        for node in running:
            if node.runtime.applied_index == applied and node.runtime._applier.is_idle:
                since_us = self.able_since_us[term, node.id] = before.get((term, node.id), world.now_us)
                if world.now_us - since_us > PATIENCE_US:
                    raise Violated(f"{leader.id} leads with a backlog, while {node.id} could serve.")
