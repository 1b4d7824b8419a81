"""Aims faults at rare moments, which random faults hardly ever meet.

When a member replaces entries, stores a vote, installs a snapshot or starts a segment, its disk becomes slow and full.
Further work then queues up behind the write that is refused. A second fault follows while that work is still queued.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.disk import Faults
from tests.sim.journals import INSTALL, NEW_SEGMENT, REPLACEMENT, VOTE

if TYPE_CHECKING:
    from tests.sim.faults import Spirit
    from tests.sim.node import SimNode

CHANCES = {REPLACEMENT: 0.9, INSTALL: 0.9, VOTE: 0.1, NEW_SEGMENT: 0.05}
"""The share of each moment that is hit. Hitting most of the frequent ones would leave no time for the rare ones."""
SECOND_FAULTS = {
    "kill": 3.0, "power_cut": 3.0, "power_cut_somewhere": 1.0, "shutdown": 1.0, "pause": 1.0, "eio_sync": 0.5,
    "stop_leading": 10.0, "transfer": 1.0, "kill_leader": 2.0, "depose_leader": 1.0, "partition": 1.0,
    "no_room_for_metadata": 1.0,
}  # fmt: skip
"""Weights of the faults that follow. One that needs a victim takes the member that was hit."""
STORE_FILES = 6
"""A store that replaces another one takes at most so many new files."""


class Ambush:
    """Waits for rare moments, and injects faults then.

    Arguments:
        spirit: injects the second faults, and says when all faults end.

    Attributes:
        hits: by host, the moment at which it was hit, until its disk is repaired.
    """

    def __init__(self, spirit: Spirit) -> None:
        self.spirit = spirit
        self.world = spirit.world
        self.random = spirit.world.random("ambush")
        self.hits: dict[str, str] = {}

    def strike(self, node: SimNode, moment: str) -> None:
        """Perhaps hit a member that is about to write. This runs in the middle of its work, and so must not end its process."""
        if self.spirit.rests or self.random.random() >= CHANCES[moment]:
            return
        earlier = self.hits.get(node.host)
        if earlier is not None and CHANCES[earlier] >= CHANCES[moment]:
            return  # only a rarer moment overrides a hit, as when a replacement follows a vote
        self.hits[node.host] = moment
        self.world.counts[f"aimed:{moment}"] += 1
        write_ms = self.random.choice((30, 200, 400, 700))
        self.world.note(node.host, f"is hit at its {moment}, and each write takes {write_ms} ms")
        node.write_ms = write_ms
        self.fill(node, moment)
        if moment == REPLACEMENT:
            self.world.at(0, None, self.keep_leader_busy)
        self.spirit.later(0, write_ms, self.follow_up, node)
        self.spirit.later(write_ms, 3 * write_ms + 500, self.repair, node, moment)

    def fill(self, node: SimNode, moment: str) -> None:
        """Leave no room for new files, or for changing their names. As on btrfs, even allocated space may be refused."""
        if moment in (NEW_SEGMENT, INSTALL) and self.random.random() < 0.5:
            self.spirit.refuse_metadata(node, "journal")
            return
        if moment == INSTALL:
            node.store_disk.fill(self.random.randint(0, STORE_FILES + 2))
        node.disk.faults = Faults(enospc=self.random.choice((0.0, 0.5, 0.7)))
        # A member that sees a full disk takes no entries. So the space goes only just before the slow write ends.
        self.world.at(node.write_ms * 1000, None, self.take_space, node)

    def take_space(self, node: SimNode) -> None:
        if not self.spirit.rests:
            node.disk.capacity_bytes = node.disk.used_bytes

    def keep_leader_busy(self) -> None:
        """Have more entries arrive while the disk works on the first ones."""
        leader = self.spirit.cluster.newest_leader()
        if leader is not None:
            self.spirit.flood(leader)

    def follow_up(self, node: SimNode) -> None:
        if not self.spirit.rests:
            (name,) = self.random.choices(list(SECOND_FAULTS), list(SECOND_FAULTS.values()))
            self.spirit.inject(name, node)

    def repair(self, node: SimNode, moment: str) -> None:
        if self.hits.get(node.host) != moment:
            return  # a later hit has its own repair
        del self.hits[node.host]
        node.write_ms = 0
        node.free_disk()
