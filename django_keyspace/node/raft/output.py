"""The core's output: work for the driver, and its status."""

from dataclasses import dataclass
from typing import NamedTuple

from .membership import Membership
from .messages import Entry, Message, SnapshotMeta
from .reads import ReadState
from .state import State
from .storage import HardState


class Ready(NamedTuple):
    """A batch of work for the driver. Each item is handed out only once.

    Attributes:
        number: for :meth:`Raft.persisted`, if `must_sync`.
        messages: to be sent at once.
        snapshot: a snapshot to install in place of store and log, before `entries` are written.
        entries: to be written to the log, which they replace from the first one's index on.
        hard_state: to be written together with the entries or after them, unless it is None.
        must_sync: whether the writes must be synced and then reported as persisted. A new commit index alone needs no
            sync.
        committed: durable and committed, for the state machine, in order.
        reads: reads that may be answered once the state machine has applied their index.
        refused_reads: ids of reads that were refused because this node lost its leadership. Retry them elsewhere.
    """

    number: int
    messages: tuple[Message, ...] = ()
    snapshot: SnapshotMeta | None = None
    entries: tuple[Entry, ...] = ()
    hard_state: HardState | None = None
    must_sync: bool = False
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadState, ...] = ()
    refused_reads: tuple[int, ...] = ()


class PeerStatus(NamedTuple):
    """The leader's view of a peer: see :class:`~django_keyspace.node.raft.progress.Progress`."""

    match: int
    next_index: int
    flow: str
    inflight_messages: int
    heard_ticks_ago: int


@dataclass(frozen=True, slots=True)
class Status:
    """The core's state at one moment, for status pages, metrics and traces.

    Attributes:
        leader_contact_ticks: ticks since this node heard from a leader, 0 for a leader itself, None if it knows of none.
        peers: the leader's view of each peer; empty on other nodes.
    """

    node: str
    role: str
    term: int
    vote: str
    leader: str | None
    commit: int
    applied: int
    stable: int
    first_index: int
    last_index: int
    last_term: int
    leader_contact_ticks: int | None
    membership: Membership
    transferee: str | None
    peers: dict[str, PeerStatus]


def status_of(state: State) -> Status:
    """Return a :class:`Status` with the core's current role, log position, membership and peers."""
    log = state.log
    peers = {
        peer: PeerStatus(
            progress.match,
            progress.next_index,
            progress.flow.value,
            progress.inflight_messages,
            state.ticks - progress.heard_tick,
        )
        for peer, progress in state.peers.items()
    }
    return Status(
        node=state.node,
        role=state.role.value,
        term=state.term,
        vote=state.vote,
        leader=state.leader,
        commit=log.commit,
        applied=log.applied,
        stable=log.stable,
        first_index=log.first_index,
        last_index=log.last_index,
        last_term=log.last_term,
        # How long ago the leader was heard: None if there is none, and 0 on the leader itself.
        leader_contact_ticks=None if state.leader is None else 0 if state.is_leader else state.elapsed_ticks,
        membership=state.membership,
        transferee=state.transferee,
        peers=peers,
    )


def describe(state: State) -> str:
    """Return the node's role and log position as one line for logs. Does not read the storage."""
    log = state.log
    return (
        f"{state.node} {state.role.value} term={state.term} vote={state.vote or '-'} leader={state.leader or '-'} "
        f"applied={log.applied} commit={log.commit} stable={log.stable} last={log.last_index}"
    )
