"""Chooses the followers that confirm a safe read, and how long the read waits for them. Sans-IO.

A leader can answer a safe read at once, and add a *claim*: its Raft term and the voters. The client meanwhile asks some
followers, the *witnesses*, for a *report* of their term. The answer holds if the leader and the witnesses that agree
are a majority. A witness that fails is *set aside*: it is not asked for a while.

``operations/provisional.py`` has the rule that accepts a read. Nothing here affects that: after a poor choice, the read
is repeated, and the leader asks a majority itself. So threads share this state without a lock.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django_keyspace.client.retries import Ask
from django_keyspace.client.topology import Cluster
from django_keyspace.operations.provisional import is_confirmed, may_be_provisional, supporter
from django_keyspace.protocol.addresses import Endpoint

WAIT_S_MIN: Final = 0.01
WAIT_S_MAX: Final = 0.1
"""After the leader's answer, a read waits for its witnesses as long as the leader took, within these limits."""
ASIDE_S_MIN: Final = 0.25
ASIDE_S_MAX: Final = 8.0
"""A witness that has failed is not asked for a while. The time doubles with each further failure."""
BUSY_CALLS: Final = 8
BUSY_S: Final = 0.05
"""A process with that many calls in flight is busy for this long. Its reads share the leader's rounds, which is less work."""
CHOICE_S: Final = 0.25
"""How long reads keep the witnesses that they have chosen, unless one of them fails or delays a read."""
_NEGLIGIBLE_DELAY_S: Final = 0.0005
_SLOW_REPLIES_MAX: Final = 3
_HALF_LIFE_S: Final = 3.0
"""How fast a measured delay is forgotten, so that a follower that was slow gets another chance."""


def wait_s(leader_took_s: float) -> float:
    """Return how long a read waits for its witnesses once the leader has answered."""
    return min(max(leader_took_s, WAIT_S_MIN), WAIT_S_MAX)


class Witness:
    """What a process has observed of one follower."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.aside_until_s = self._delay_s = self._measured_s = 0.0
        self._aside_s = ASIDE_S_MIN
        self._slow_replies = 0

    def delay_s(self, now_s: float) -> float:
        """Return about how long reads have had to wait for it after the leader's answer."""
        weight: float = 0.5 ** (abs(now_s - self._measured_s) / _HALF_LIFE_S)
        return self._delay_s * weight

    def record_useful_reply(self, delay_s: float, now_s: float, leader_took_s: float) -> None:
        """Record a usable reply, for which the read waited ``delay_s`` after the leader's answer.

        A follower that keeps doubling the time of reads is set aside, since the leader could ask a majority as fast.
        """
        # A moving average, in which the new sample weighs a quarter.
        self._delay_s = (3 * self.delay_s(now_s) + delay_s) / 4
        self._measured_s = now_s
        self._slow_replies = self._slow_replies + 1 if delay_s > leader_took_s + _NEGLIGIBLE_DELAY_S else 0
        if self._slow_replies >= _SLOW_REPLIES_MAX:
            self.failed(now_s)
        elif not self._slow_replies:
            self._aside_s = max(self._aside_s / 2, ASIDE_S_MIN)

    def failed(self, now_s: float) -> None:
        """Set it aside, because it was unreachable, too slow, or no voter in the leader's term."""
        # Reads that fail together count once.
        if now_s >= self.aside_until_s:
            self._delay_s = WAIT_S_MAX
            self._measured_s = now_s
            self.aside_until_s = now_s + self._aside_s
            self._aside_s = min(2 * self._aside_s, ASIDE_S_MAX)


type Reply = tuple[Witness, Any, float]
"""A witness, its report or None, and how long the read waited for it."""


class _Choice(NamedTuple):
    """The witnesses that were chosen for a leader and its voters."""

    leader: Endpoint
    voters: Sequence[Endpoint | None]
    witnesses: Sequence[Witness]
    until_s: float


class Witnesses:
    """The witnesses of one cluster.

    Attributes:
        confirmed: the number of provisional answers that were accepted.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._by_endpoint: dict[Endpoint, Witness] = {}
        self._choice: _Choice | None = None
        self._busy_until_s = 0.0
        self.confirmed = 0

    def choose(self, ask: Ask, now_s: float, calls_in_flight: int) -> Sequence[Witness]:
        """Return the quickest followers that complete a majority, or none if the leader has to confirm this read.

        Arguments:
            ask: the read's first attempt, which for a safe read goes to the presumed leader.
            calls_in_flight: how many calls already await a reply from that node.
        """
        # Many concurrent reads can share one confirmation by the leader, which is less work than witnesses for each.
        if calls_in_flight >= BUSY_CALLS:
            self._busy_until_s = now_s + BUSY_S
        if now_s < self._busy_until_s:
            return ()
        cluster = self._cluster
        leader = ask.endpoint
        level, _, _, read = ask.arguments
        if level != "safe":
            return ()
        # Not all nodes give claims, and only for short reads that name their keys.
        if not cluster.gives_claims.get(leader) or not may_be_provisional(read):
            return ()
        # Reuse the last choice while it is recent, the cluster is unchanged, and none of its witnesses has failed.
        choice = self._choice
        if choice is None or now_s >= choice.until_s:
            return self._choose_quickest(leader, now_s)
        if choice.leader != leader or choice.voters is not cluster.voters:
            return self._choose_quickest(leader, now_s)
        for witness in choice.witnesses:
            if witness.aside_until_s > now_s:
                return self._choose_quickest(leader, now_s)
        return choice.witnesses

    def _choose_quickest(self, leader: Endpoint, now_s: float) -> Sequence[Witness]:
        """Choose and remember the followers with the shortest delays. Returns none if too few are usable."""
        voters = self._cluster.voters
        by_endpoint = self._by_endpoint
        needed = len(voters) // 2  # the leader completes the majority
        usable = []
        for endpoint in voters:
            if endpoint is not None and endpoint != leader:
                witness = by_endpoint.get(endpoint) or by_endpoint.setdefault(endpoint, Witness(endpoint))
                # Two voters may have the same presumed address.
                if witness.aside_until_s <= now_s and witness not in usable:
                    usable.append(witness)
        if len(usable) < needed:
            return ()
        usable.sort(key=lambda witness: witness.delay_s(now_s))
        quickest = usable[:needed]
        self._choice = _Choice(leader, voters, quickest, now_s + CHOICE_S)
        return quickest

    def accepts(self, claim: Any, replies: Sequence[Reply], now_s: float, leader_took_s: float) -> bool:
        """Return whether the leader's answer may be used, and record how each witness did.

        Arguments:
            claim: the leader's claim to lead, which the replies must confirm. None if it has asked a majority itself.
            replies: each witness, its report or None, and how long the read waited for it.
            leader_took_s: how long the leader's answer took.
        """
        reports = []
        failed_witnesses = []
        for witness, report, delay_s in replies:
            reports.append(report)
            if report is None:
                failed_witnesses.append(witness)
                continue
            if claim is not None and supporter(claim, report) is None:  # its report does not count for this claim
                failed_witnesses.append(witness)
                continue
            witness.record_useful_reply(delay_s, now_s, leader_took_s)
            if delay_s > _NEGLIGIBLE_DELAY_S:
                self._choice = None  # another follower may be quicker
        is_accepted = claim is None or is_confirmed(claim, reports)
        if not is_accepted and not failed_witnesses:  # the cluster has grown, or two addresses lead to one node
            # All witnesses agreed, and still were no majority. Refresh the member list, and do without them meanwhile.
            self._cluster.learn_at_s = now_s
            failed_witnesses = [witness for witness, _, _ in replies]
        for witness in failed_witnesses:
            witness.failed(now_s)
        if is_accepted and claim is not None:
            self.confirmed += 1
        return is_accepted
