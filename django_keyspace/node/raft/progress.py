"""The leader's view of one peer: its position in the log, and what may be sent to it.

=============  =======================================================================================================
``probe``      The point where the logs diverge is unknown: send one append at a time, and wait for its reply.
``replicate``  The logs match: appends are pipelined, within the windows of messages and bytes.
``snapshot``   The peer needs compacted entries: no appends are sent until the snapshot has arrived.
=============  =======================================================================================================

::

    probe --accepted--> replicate --rejected, lost--> probe --log compacted--> snapshot --arrived, failed--> probe

An accepted probe counts only if it had entries, or if the peer has the whole log.
"""

import enum
from collections import deque

from .config import Config


class Flow(enum.Enum):
    """How entries are sent to a peer."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The replication state of one peer.

    Arguments:
        next_index: the first entry to try.
        tick: the current tick; a new leader gives its peers an election timeout to answer.

    Attributes:
        match: the peer's log is proven equal to the leader's, and durable there, up to this index (rule 13).
        next_index: the next entry to send.
        flow: how entries are sent; see the module's docstring.
        probing: an append was sent while probing and is unanswered.
        has_probed_entries: an unanswered probe had entries. Heartbeats overtake entries, so on a thin link they may still be
            on their way. Until the peer answers, further probes are empty, or their copies would clog the link.
        check: a lagging peer has answered a heartbeat. It needs an append, even an empty one, to reveal a lost message.
        pending_snapshot: index of the snapshot that is on its way.
        snapshot_tick: when that transfer last made progress.
        heard_tick: when the peer last answered anything in this term.
        sign_tick: when its last sign of life was accepted.
        behind_until_tick: when its last report that it is behind expires.
        backlog_until_tick: the same if that report was due to entries that it has yet to apply, and otherwise 0.
        round: the last heartbeat round that it answered.
        sent_commit: the last commit index that was sent to it.
    """

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "backlog_until_tick",
        "behind_until_tick",
        "check",
        "flow",
        "has_probed_entries",
        "heard_tick",
        "match",
        "next_index",
        "pending_snapshot",
        "probing",
        "round",
        "sent_commit",
        "sign_tick",
        "snapshot_tick",
    )

    def __init__(self, next_index: int, tick: int) -> None:
        self.match = 0
        self.next_index = next_index
        self.flow = Flow.PROBE
        self.probing = False
        self.has_probed_entries = False
        self.check = False
        self.pending_snapshot = 0
        self.snapshot_tick = 0
        self.heard_tick = self.sign_tick = tick
        self.behind_until_tick = 0
        self.backlog_until_tick = 0
        self.round = 0
        self.sent_commit = 0
        # The last index and the size of each unanswered append with entries, oldest first. Used only while replicating.
        self._inflight: deque[tuple[int, int]] = deque()
        self._inflight_bytes = 0

    @property
    def inflight_messages(self) -> int:
        """The number of unanswered appends."""
        return len(self._inflight)

    def _change_flow(self, flow: Flow, next_index: int) -> None:
        self.flow = flow
        self.next_index = next_index
        self._end_probe()
        self.check = False
        self.pending_snapshot = 0
        self._inflight.clear()
        self._inflight_bytes = 0

    def _end_probe(self) -> None:
        self.probing = self.has_probed_entries = False

    def become_probe(self) -> None:
        """Start probing for the end of the peer's log, after the pending snapshot if there is one."""
        self._change_flow(Flow.PROBE, max(self.match, self.pending_snapshot) + 1)

    def become_replicate(self) -> None:
        """Start sending appends without waiting for replies."""
        self._change_flow(Flow.REPLICATE, self.match + 1)

    def become_snapshot(self, index: int, tick: int) -> None:
        """Record that a snapshot up to `index` is being sent."""
        self._change_flow(Flow.SNAPSHOT, index + 1)
        self.pending_snapshot = index
        self.snapshot_tick = tick

    def snapshot_failed(self) -> None:
        """Record a failed snapshot transfer, and probe again."""
        self.pending_snapshot = 0
        self.become_probe()

    def has_room(self, config: Config) -> bool:
        """Return whether an append with entries may be sent now."""
        if self.flow is Flow.REPLICATE:
            return (
                len(self._inflight) < config.inflight_messages_max and self._inflight_bytes < config.inflight_bytes_max
            )
        return self.flow is Flow.PROBE and not self.probing and not self.has_probed_entries

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record that an append up to `last_index` was sent. It had no entries if `size_bytes` is 0."""
        # A probe leaves next_index alone, because it may be rejected. Pipelined appends assume that they are accepted.
        if self.flow is Flow.PROBE:
            self.probing = True
            if size_bytes:
                self.has_probed_entries = True
        elif size_bytes:
            self.next_index = last_index + 1
            self._inflight.append((last_index, size_bytes))
            self._inflight_bytes += size_bytes

    def accepted(self, index: int) -> None:
        """Record that the peer's log is durable and matches up to `index`. Replies may be late or duplicated."""
        self.match = max(self.match, index)
        self.next_index = max(self.next_index, self.match + 1)
        while self._inflight:
            last_index, size_bytes = self._inflight[0]
            if last_index > index:
                break
            self._inflight.popleft()
            self._inflight_bytes -= size_bytes
        self._end_probe()

    def has_missed_probe(self, index: int, last_index: int) -> bool:
        """Return whether a peer that accepts up to `index` still lacks entries, and has taken none from a probe.

        `last_index` is the end of the leader's log.
        """
        has_taken_entries = index >= self.next_index  # a probe's entries begin there
        has_whole_log = index >= last_index
        return not (has_taken_entries or has_whole_log)

    def is_stale_rejection(self, rejected_index: int) -> bool:
        """Return whether a rejection is outdated by later replies."""
        if self.flow is Flow.REPLICATE:
            return rejected_index <= self.match
        # While probing, only the reply to the current probe counts. That probe follows the entry before next_index.
        return self.flow is Flow.SNAPSHOT or rejected_index != self.next_index - 1

    def rejected(self, rejected_index: int, hint_index: int) -> None:
        """Record that the peer rejected `rejected_index`. `hint_index` is the last index at which the logs may match."""
        if self.flow is Flow.REPLICATE:
            self.become_probe()
            return
        self.next_index = max(min(rejected_index, hint_index + 1), self.match + 1)
        self._end_probe()
