"""Consensus: Raft, as Ongaro's dissertation describes it, without input, output, threads or clocks.

A :class:`Raft` is the consensus core of one node. It receives events (:meth:`~Raft.tick`, :meth:`~Raft.step`,
:meth:`~Raft.propose`, ...) and returns work (:meth:`~Raft.ready`). The *driver* carries out that work: it owns the disk, the
network, the clock and the state machine. The rules are numbered in ``docs/internals/consensus.md``.

The contract of the driver
--------------------------

Always

1.  One thread calls a core. Its storage (:class:`LogStorage`) is read on that thread too.
2.  After one or more calls, call :meth:`~Raft.ready` until it returns None. Several `Ready` may be in progress: the disk
    thread may still be writing the first when the driver takes the third.

With each `Ready`, in the order of their numbers

3.  Send `messages` at once. *The core holds back messages that depend on data that is not durable yet*, and releases them
    after step 5. Messages of a new term wait for the term and vote, and acknowledgements wait for their entries. So a
    leader sends appends while its own disk is still writing, and heartbeats never wait for entries.
4.  Make these durable, in this order, unless they are None or empty:

    - `snapshot`: install it in the store, then in the log. Unapplied `committed` entries of earlier `Ready` may be dropped.
    - `entries`: they replace the log from the first one's index on.
    - `hard_state`: last, because its commit index may refer to those entries.

    A crash may leave any prefix of that sequence. No sync is needed if `must_sync` is false. One sync may cover several
    `Ready`.
5.  If `must_sync` was true, call :meth:`~Raft.persisted` with the number, but only once the data is durable and visible
    through the storage. That covers all earlier numbers. Then go to step 2 for the acknowledgements, votes and commits.
6.  Apply `committed` to the state machine, in order and at any pace, then call :meth:`~Raft.applied`. These entries are
    durable on this node, so the state machine is never ahead of its log. The core hands out a bounded number of bytes at
    a time, and continues after `applied`. While a follower lags, call :meth:`~Raft.report_behind` with each tick.
    Peers learn of a commit with the next append or heartbeat. To tell them sooner, call :meth:`~Raft.send_commits`.
7.  Answer each of `reads` once the state machine has applied its index. Retry `refused_reads` on another node. Answer no
    read of any kind before :attr:`~Raft.replayed` is true.

If something fails

8.  **If step 4 fails, stop.** Call :meth:`~Raft.fail`, send nothing, retry nothing on the same files, and exit. After a
    failed sync, the disk's content is unknown until the next start.

    **If a full disk refuses step 4, write nothing of any later `Ready`**, not even a vote: it builds on what was refused.
    Call :meth:`~Raft.fail`, wait until the disk is idle, and create a new core from the storage, as after a crash. The
    process keeps running. Refuse proposals, and call :meth:`~Raft.set_may_lead` with False until there is room. If the
    driver notices the full disk *before* it proposes an entry, nothing is lost, and the core stays.
9.  A crash is safe at any point. At startup the storage shows what was durable, and `applied` is the index that the state
    machine stored in the same transaction as its data. A torn tail that was never reported as persisted may be truncated.
    If anything else is missing, the node must not start under its id: it may have lost a vote or an acknowledged entry.
10. :class:`BrokenInvariant` and :class:`Stopped` mean the same as 8. :class:`BadMessage` is the peer's fault: log it, drop
    the connection. :class:`Refused` is an answer for a client.

Time

11. Call :meth:`~Raft.tick` once per tick of a monotonic clock that keeps running while the machine sleeps. Deliver missed
    ticks (one election timeout's worth is enough) *before* stepping queued messages. A leader
    that slept must learn that it may have been replaced. A follower must not count its sleep against a heartbeat that it
    has only just read, so it may skip missed ticks, but never get them later. Never deliver more ticks than have passed.
    Report late ticks to a leader with :meth:`~Raft.was_away`, or it steps down before reading the replies that arrived
    meanwhile. A driver that is busy for long may send signs of life, which its peers pass to :meth:`~Raft.report_busy`.

Network

12. Messages may be lost, duplicated, delayed and reordered, so links need no delivery guarantees. But the handshake must
    verify the sender and its cluster. :func:`to_wire` and :func:`from_wire` convert messages for the network.
13. For a :class:`SnapshotRequest`, the driver sends the snapshot's bytes first and the message after them. The receiver
    steps the message once the file is complete, verified and durable, and then tells the sender, whose driver calls
    :meth:`~Raft.report_snapshot`. The sender also reports progress there. If the receiver's core does not ask to install
    the snapshot (`Ready.snapshot`), its log already covered it, and the driver deletes the file. A receiver that has applied
    the snapshot's last entry needs no file, but still steps the message: the leader learns its position from the answer.
14. When a connection breaks, call :meth:`~Raft.report_unreachable`, so that the core need not wait for a timeout.

Compaction

15. The log may be compacted up to a durable snapshot, but never past :attr:`Status.applied`. :meth:`LogStorage.snapshot`
    returns the newest snapshot. Keeping a tail of the log spares slow followers a snapshot transfer.

Light entries

16. Only a driver that calls :meth:`~Raft.offer` needs this. It sends the offers and their replies itself, and answers a
    light entry once :meth:`~Raft.report_held` covers it. Before a node reports that it holds an entry, a restart in the
    same boot must find that entry, and any other restart must create the core with ``is_sure=False``. After it has
    applied entries, and when it is elected, a leader calls :meth:`~Raft.report_forget` and :meth:`~Raft.pad`.

What the core decides by itself
-------------------------------

All queues are bounded: see :class:`Config`. A leader steps down if it has not heard from a majority for an election
timeout, or if its disk holds the cluster up (``slow_disks.py``). A node grants no vote within an election timeout of its start.
A leader that has applied its own removal announces that commit, transfers leadership and becomes a follower.
"""

from .config import Config
from .core import Raft
from .errors import (
    BadMessage,
    BrokenInvariant,
    ChangeRefused,
    EntryTooLarge,
    InvalidConfig,
    NotLeader,
    Overloaded,
    RaftError,
    Refused,
    Stopped,
    TransferRefused,
)
from .membership import ADD, MOVE, PROMOTE, REMOVE, Change, Membership, make_membership, membership_from_bytes
from .messages import (
    CHANGE,
    COMMANDS,
    NOOP,
    AppendRequest,
    AppendResponse,
    Entry,
    Heartbeat,
    HeartbeatResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    SnapshotMeta,
    SnapshotRequest,
    TimeoutNow,
    UnsureVote,
    VoteRequest,
    VoteResponse,
    entry_from_wire,
    from_wire,
    to_wire,
)
from .offers import Way
from .output import PeerStatus, Ready, Status
from .reads import ReadState
from .state import Role
from .storage import HardState, LogStorage, bootstrap_snapshot

__all__ = [
    "ADD",
    "CHANGE",
    "COMMANDS",
    "MOVE",
    "NOOP",
    "PROMOTE",
    "REMOVE",
    "AppendRequest",
    "AppendResponse",
    "BadMessage",
    "BrokenInvariant",
    "Change",
    "ChangeRefused",
    "Config",
    "Entry",
    "EntryTooLarge",
    "HardState",
    "Heartbeat",
    "HeartbeatResponse",
    "InvalidConfig",
    "LogStorage",
    "Membership",
    "Message",
    "NotLeader",
    "Overloaded",
    "PeerStatus",
    "PreVoteRequest",
    "PreVoteResponse",
    "Raft",
    "RaftError",
    "ReadState",
    "Ready",
    "Refused",
    "Role",
    "SnapshotMeta",
    "SnapshotRequest",
    "Status",
    "Stopped",
    "TimeoutNow",
    "TransferRefused",
    "UnsureVote",
    "VoteRequest",
    "VoteResponse",
    "Way",
    "bootstrap_snapshot",
    "entry_from_wire",
    "from_wire",
    "make_membership",
    "membership_from_bytes",
    "to_wire",
]
