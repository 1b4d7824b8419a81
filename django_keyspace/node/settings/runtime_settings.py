"""Times and limits of a node's runtime."""

from dataclasses import dataclass, field
from typing import Final

from django_keyspace.node.raft import Config

ELECTION_TIMEOUT_MS: Final = 400
TICKS_PER_ELECTION: Final = 10
STUCK_DISK_MS: Final = 2_000
"""A leader waits this long for its disk. That leaves time for an election within a client's default timeout."""
CALLS_MAX: Final = 100_000
"""The maximum number of queued and in-flight writes. More are refused with :class:`Overloaded`."""
BYTES_MAX: Final = 256 * 1024 * 1024
"""The maximum total size of their frames."""
GROUP_CALLS_MAX: Final = 1_000
"""A group of writes accepts no further proposal once it has this many calls."""
GROUP_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size limit of a group, unless a single proposal is larger."""
_MIB: Final = 1024 * 1024


class Growing(int):
    """A default snapshot interval. It grows with the store, unlike the same number when an operator has chosen it."""


@dataclass(frozen=True, slots=True)
class RuntimeSettings:
    """Settings of one node's runtime; the same on all nodes of a cluster.

    Attributes:
        tick_ms: the time between two heartbeats; the election timeout is ``raft.election_ticks`` of them.
        raft: settings of the consensus core, in ticks.
        calls_max: the maximum number of queued and in-flight writes; more are refused.
        bytes_max: the same in bytes.
        group_calls_max: operations in one entry.
        group_bytes_max: the same in bytes, unless a single write is larger.
        entries_max: the maximum number of this node's entries in flight. Further writes queue for the next one.
        apply_here_bytes_max: committed entries up to this size are applied on the loop's thread.
        upkeep_ms: the interval of periodic maintenance: sweeps, sessions, snapshots and disk space.
        snapshot_entries: the number of applied entries between snapshots.
        snapshot_bytes: the same in bytes; the limit that is reached first applies. With the bundled log, both defaults
            are :class:`Growing`.
        tail_entries: entries before the snapshots that are kept for slow followers, so that a brief outage needs no snapshot.
        session_wait_ms: how long a session read waits for this node to catch up before it is sent to the leader.
        transfer_retry_ms: a snapshot's chunks are resent if they are not acknowledged within this time.
        entries_before_marks: the entries with which a burst of cache writes begins, before the voters are asked to get
            ready for early answers. Writing and removing a mark takes that many syncs.
        answers_early: whether this node takes part in early answers. Unlike the rest, this may differ between nodes.
    """

    tick_ms: int = ELECTION_TIMEOUT_MS // TICKS_PER_ELECTION
    raft: Config = field(default_factory=lambda: Config(election_ticks=TICKS_PER_ELECTION))
    calls_max: int = CALLS_MAX
    bytes_max: int = BYTES_MAX
    group_calls_max: int = GROUP_CALLS_MAX
    group_bytes_max: int = GROUP_BYTES_MAX
    entries_max: int = 16
    apply_here_bytes_max: int = 128 * 1024
    upkeep_ms: int = 1_000
    snapshot_entries: int = Growing(200_000)
    snapshot_bytes: int = Growing(256 * _MIB)
    tail_entries: int = 10_000
    session_wait_ms: int = 100
    transfer_retry_ms: int = 1_000
    entries_before_marks: int = 3
    answers_early: bool = False

    @property
    def election_timeout_ms(self) -> int:
        """The shortest time after which a node that hears no leader starts an election."""
        return self.tick_ms * self.raft.election_ticks
