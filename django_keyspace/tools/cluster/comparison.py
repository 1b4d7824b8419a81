"""Finds out whether the members of a live cluster hold the same data.

The command gives each member the same random key, the *marker*, and then deletes that missing key again and again.
After each deletion, a member adds the next slice of its store to a digest. It reports the digest once it has read the
whole store. ``node/state/comparisons.py`` has the members' part.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from time import monotonic, sleep
from typing import Any, Final

from django_keyspace.client.embedded import Engine
from django_keyspace.client.remote import ask_node
from django_keyspace.exceptions import (
    DeadlineExceeded,
    KeyspaceError,
    NoLeader,
    StorageError,
    TransportError,
)
from django_keyspace.operations.node_status import NodeStatus
from django_keyspace.tools.cluster.diagnosis import ETCD, Answer, Answers, why_no_leader
from django_keyspace.tools.cluster.node_client import NodeGroup, ask_all
from django_keyspace.tools.output.progress import Progress
from django_keyspace.tools.output.tables import counted

MARKERS_PER_ROUND: Final = 16
"""After this many, the command waits for the slowest member, so that no member falls behind."""
PATIENCE_S: Final = 30.0
"""A member is left out once it has applied no entry for this long."""
POLL_INTERVAL_S: Final = 0.02
REPAIR: Final = (
    'Nothing was repaired, and the majority can be wrong. See "Members with different data" in docs/operate/trouble.md.'
)

type StartProgress = Callable[[int], Progress]
"""Returns the progress line for a number of rows."""


class Outcome(IntEnum):
    """The result of a comparison, and the command's exit code."""

    SAME = 0
    DIFFERENT = 1
    INCOMPLETE = 2


@dataclass(frozen=True, slots=True)
class Compared:
    """What a comparison has found.

    Attributes:
        groups: the names of the members that hold the same data, largest group first.
        left_out: why a member was not compared, by its name or address.
    """

    groups: list[list[str]] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)

    @property
    def outcome(self) -> Outcome:
        """A difference takes precedence, since it holds whatever the missing members have."""
        if len(self.groups) > 1:
            return Outcome.DIFFERENT
        return Outcome.INCOMPLETE if self.left_out else Outcome.SAME

    def lines(self) -> list[str]:
        """Return the report."""
        lines = []
        if self.outcome is Outcome.DIFFERENT:
            lines.append("The members hold different data. Those in one group agree:")
            lines += [f"  Group {number}: {', '.join(names)}" for number, names in enumerate(self.groups, 1)]
            lines.append(REPAIR)
        elif self.groups and len(self.groups[0]) > 1:
            names = self.groups[0]
            lines.append(f"{counted(len(names), 'member')} hold the same data: {', '.join(names)}.")
        elif not self.left_out:
            lines.append("There is nothing to compare: a folder or a single node has only one copy of the data.")
        lines += [f"{name} was not compared: {reason}" for name, reason in self.left_out.items()]
        return lines


@dataclass(slots=True)
class _Member:
    """A member's progress, as it last reported it."""

    answer: Answer
    applied: int = 0
    markers: int = 0
    rows: int = 0
    digest: bytes | None = None


def compare(nodes: NodeGroup, engine: Engine, timeout_ms: int, start_progress: StartProgress) -> Compared:
    """Compare the members' stores.

    Arguments:
        nodes: the cluster.
        engine: writes to it.
        timeout_ms: how long a member may take to answer a request.
        start_progress: shows the progress.
    Raises:
        KeyspaceError: the cluster cannot be reached, or takes no writes.
    """
    attempt = _Attempt(nodes, engine, timeout_ms)
    result = attempt.run(start_progress)
    # A member that restarted or installed a snapshot has lost its digest, so start over, once.
    if attempt.was_interrupted and result.outcome is Outcome.INCOMPLETE:
        return _Attempt(nodes, engine, timeout_ms).run(start_progress)
    return result


class _Attempt:
    """One pass over the stores.

    Attributes:
        was_interrupted: whether a member restarted or installed a snapshot meanwhile.
    """

    def __init__(self, nodes: NodeGroup, engine: Engine, timeout_ms: int) -> None:
        self._nodes = nodes
        self._engine = engine
        self._timeout_ms = timeout_ms
        self._marker = b"keyspace-compare:" + secrets.token_hex(16).encode()
        self._markers_sent = 0
        self._members: dict[str, _Member] = {}
        self._left_out: dict[str, str] = {}
        self.was_interrupted = False

    def run(self, start_progress: StartProgress) -> Compared:
        """Compare, and group the members by their digests."""
        self._find_members(ask_all(self._nodes, self._timeout_ms))
        if len(self._members) > 1:
            rows = self._begin()
            with start_progress(rows) as progress:
                self._read_stores(progress)
        by_digest: dict[bytes | None, list[str]] = {}
        for name, member in self._members.items():
            by_digest.setdefault(member.digest, []).append(name)
        return Compared(sorted(by_digest.values(), key=len, reverse=True), self._left_out)

    def _find_members(self, answers: Answers) -> None:
        """Sort the members that the leader lists into those that can be compared, and those that are left out.

        Raises:
            NoLeader: no node leads, and the location is not that of a single node.
        """
        node_ids = {answer.member_id for answer in answers.answers}
        # "freshest" is the status with the latest list of members. It is None if no member of a cluster has answered.
        if len(node_ids) == 1 and answers.statuses and answers.freshest is None:
            return  # a single node
        if answers.leader is None:
            raise NoLeader(" ".join(why_no_leader(answers) or ["The nodes are not members of a cluster."]))
        leader_status = answers.leader.facts
        names_by_id = {member["id"]: member["name"] for member in leader_status["members"]}
        for answer in answers.answers:
            name = names_by_id.get(answer.member_id)
            if name is None:
                self._note_non_member(answer, leader_status)
            elif answer.status is None:
                self._left_out[name] = str(answer.error)
            else:
                # Two addresses may lead to the same member.
                self._members.setdefault(name, _Member(answer))
        for name in names_by_id.values():
            if name not in self._members:
                self._left_out.setdefault(name, "It does not answer at its address.")

    def _note_non_member(self, answer: Answer, leader: NodeStatus) -> None:
        """Handle an address of the location at which none of the leader's members answers."""
        address = str(answer.endpoint)
        if answer.status is None:
            # Raft knows its members, so the address is merely outdated. But etcd lists only the nodes that run.
            if leader.get("log") == ETCD:
                self._left_out[address] = str(answer.error)
        else:
            self._left_out[address] = f"Node {answer.name} is not a member of cluster {leader['cluster']}."

    def _begin(self) -> int:
        """Give each member the marker. Returns the number of rows of the largest store."""
        rows_max = 0
        for name, member in list(self._members.items()):
            try:
                rows_max = max(rows_max, self._ask(member, "compare_begin"))
            except KeyspaceError as error:
                self._leave_out(name, error)
        return rows_max

    def _read_stores(self, progress: Progress) -> None:
        """Send markers in rounds until all members have their digests. A member that fails or stalls is left out."""
        while self._has_more_to_compare():
            for _ in range(MARKERS_PER_ROUND):
                self._send_marker()
            for name, member in list(self._members.items()):
                try:
                    self._await_markers(member)
                except KeyspaceError as error:
                    self._leave_out(name, error)
            rows = min((member.rows for member in self._members.values()), default=progress.done)
            progress.advance(rows - progress.done)

    def _has_more_to_compare(self) -> bool:
        if len(self._members) < 2:
            return False
        return any(member.digest is None for member in self._members.values())

    def _send_marker(self) -> None:
        began_s = monotonic()
        self._engine.execute("delete", 0, self._marker)
        self._markers_sent += 1
        # Other writes wait while a slice is read, so leave them at least half of the time.
        sleep(monotonic() - began_s)

    def _await_markers(self, member: _Member) -> None:
        """Wait until a member has applied all markers that were sent so far.

        Raises:
            KeyspaceError: the member has applied no entry for :data:`PATIENCE_S`, or has lost its comparison.
        """
        deadline_s = monotonic() + PATIENCE_S
        while True:
            applied_before = member.applied
            timeout_error: KeyspaceError = DeadlineExceeded(f"It has applied no entry for {PATIENCE_S:.0f} seconds.")
            try:
                self._refresh_progress(member)
            except TransportError as error:  # it may be busy, or restarting
                timeout_error = error
            if member.markers >= self._markers_sent:
                return
            # A member that is behind gets more time for as long as it makes progress.
            if member.applied > applied_before:
                deadline_s = monotonic() + PATIENCE_S
            if monotonic() > deadline_s:
                raise timeout_error
            sleep(POLL_INTERVAL_S)

    def _refresh_progress(self, member: _Member) -> None:
        reported = self._ask(member, "compare_read")
        if reported is None:
            self.was_interrupted = True
            raise StorageError("It restarted or received a snapshot meanwhile. Try again.")
        member.applied = reported["applied"]
        member.markers = reported["markers"]
        member.rows = reported["rows"]
        member.digest = reported["digest"]

    def _ask(self, member: _Member, request: str) -> Any:
        # The request names the member, since an address may be that of a load balancer.
        answer = member.answer
        arguments = (answer.member_id, self._marker)
        return ask_node(answer.endpoint, self._nodes.security, request, *arguments, timeout_ms=self._timeout_ms)

    def _leave_out(self, name: str, error: KeyspaceError) -> None:
        del self._members[name]
        self._left_out[name] = str(error)
