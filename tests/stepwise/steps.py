"""Counts the steps of a procedure, and names the faults that can interrupt each.

A step is the arrival of a message, or an operation that changes a disk. Periodic messages, such as heartbeats, are none.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from tests.sim.world import World

if TYPE_CHECKING:
    from tests.stepwise.hosts import Host


class Fault(StrEnum):
    """What happens just before a step. The host of a disk counts as the receiver."""

    SENDER_POWER = "sender-power"
    RECEIVER_POWER = "receiver-power"
    ALL_POWER = "all-power"
    SENDER_PARTITION = "sender-partition"
    RECEIVER_PARTITION = "receiver-partition"
    HANDOVER = "handover"


class Step(NamedTuple):
    """One step of a procedure.

    Attributes:
        what: the message or the disk operation.
        sender, receiver: the names of hosts; None for a client or etcd.
        continues: whether the same callback took the previous step. Only its host's power can fail between the two.
    """

    what: str
    sender: str | None
    receiver: str | None
    continues: bool = False

    def __str__(self) -> str:
        source = f" from {self.sender}" if self.sender else ""
        target = f" at {self.receiver}" if self.receiver else ""
        return f"{self.what}{source}{target}"

    def admits(self, fault: Fault) -> bool:
        """Return whether a fault can happen just before this step."""
        if fault in (Fault.SENDER_POWER, Fault.SENDER_PARTITION):
            return self.sender is not None
        if self.continues:
            return fault is Fault.RECEIVER_POWER
        if fault in (Fault.RECEIVER_POWER, Fault.RECEIVER_PARTITION):
            return self.receiver is not None
        return True


class Steps:
    """The steps of one run.

    Attributes:
        is_counting: whether the procedure is under way, and has not been interrupted yet.
        taken: the steps so far.
        before_step: called with each step and its number, before it happens.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._last_event = -1
        self.is_counting = False
        self.taken: list[Step] = []
        self.before_step: Callable[[int, Step], None] = lambda number, step: None

    def arrival(self, what: str, sender: Host | None, receiver: Host | None) -> None:
        """Note that a message is about to arrive."""
        self._take(Step(what, sender and sender.name, receiver and receiver.name))

    def disk_change(self, what: str, host: Host) -> None:
        """Note that a host is about to change its disk."""
        self._take(Step(what, None, host.name, continues=self._last_event == self._world.events))

    def _take(self, step: Step) -> None:
        if not self.is_counting:
            return
        number = len(self.taken)
        self.taken.append(step)
        self._last_event = self._world.events
        self._world.tell(f"step {number}", str(step))
        self.before_step(number, step)
