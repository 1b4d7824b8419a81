"""The parts of a runtime, and its status."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from django_keyspace.node import raft as consensus
from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.io.interfaces import Links, Scheduler
from django_keyspace.node.journal import Journal
from django_keyspace.node.journal.writer import Writer
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.node.state.mark import Mark
from django_keyspace.node.state.snapshot_files import SnapshotStore
from django_keyspace.node.state.state_machine import Machine


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts:
    """The dependencies of every log driver; see ``node/io/interfaces.py``."""

    clock: NodeClock
    scheduler: Scheduler
    snapshots: SnapshotStore
    machine: Machine
    random: Random
    settings: RuntimeSettings
    give_up: Callable[[str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts(NodeParts):
    """The additional dependencies of the Raft driver: a journal, its mark, and peer links."""

    writer: Writer
    journal: Journal
    mark: Mark
    links: Links


@dataclass(frozen=True, slots=True)
class RuntimeStatus:
    """A node's status at one moment.

    Attributes:
        core: the status of the consensus core.
        log_ms: the log clock.
        pending_calls: the number of queued and in-flight writes.
        is_full: whether the disk has no room.
        snapshots: the index of each snapshot.
        heard_ms_ago: how long ago this node knew of a leader that a majority follows; None if it does not know.
    """

    core: consensus.Status
    log_ms: int
    pending_calls: int
    is_full: bool
    snapshots: tuple[int, ...]
    heard_ms_ago: int | None
