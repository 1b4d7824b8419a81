"""Operator requests to a Raft member: status, membership changes and leadership transfer."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import ChangeRefused, KeyspaceError
from django_keyspace.node.log.log_driver import ChangeDone
from django_keyspace.node.log.parts import RuntimeStatus
from django_keyspace.node.raft import MOVE, PROMOTE, Change, Membership
from django_keyspace.node.settings.config import format_address, parse_listen
from django_keyspace.node.state.entries import ENTRY_VERSION, oldest_release
from django_keyspace.node.state.identity import member_info, name_of
from django_keyspace.operations import Call
from django_keyspace.operations.node_status import ClusterStatus, MemberStatus

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

LEARNER: Final = "learner"
REMOVED: Final = "removed"


def administer(runtime: RaftDriver, call: Call, done: ChangeDone) -> None:
    """See :meth:`LogDriver.administer`."""
    match call:
        case "change_member", change, member:
            _change(runtime, change, member, done)
        case "move_member", member, address:
            _move(runtime, member, address, done)
        case _:
            _, member = call
            _transfer(runtime, member, done)


def _change(runtime: RaftDriver, kind: str, member: str, done: ChangeDone) -> None:
    core = runtime.status().core
    if core.role == "leader":
        candidates = core.membership.learners if kind == PROMOTE else core.membership.members
        member = find_member(core.membership, member, candidates)
    runtime.change(Change(kind, member), done)  # a node that does not lead answers NotLeader


def _move(runtime: RaftDriver, member: str, address: str, done: ChangeDone) -> None:
    """Check a member's new address, and propose the change. Only the leader looks the member up: others redirect."""
    core = runtime.status().core
    host, port = parse_listen(address)
    # Port 0 and the wildcard hosts are only good for listening.
    if not port or host in ("0.0.0.0", "::"):
        raise ChangeRefused(f"Other nodes cannot connect to {address:.80}. Nothing was changed.")
    address = format_address(host, port)
    if core.role == "leader":
        member = find_member(core.membership, member, core.membership.members)
        # The member that has this address now. If there is none, it counts as this member's own.
        holder = next((other for other in core.membership.members if runtime.address_of(other) == address), member)
        if holder != member:
            raise ChangeRefused(f"{address} is the address of node {name_of(holder)}. Nothing was changed.")
    runtime.change(Change(MOVE, member, member_info(name_of(member), address)), done)


def _transfer(runtime: RaftDriver, member: str | None, done: ChangeDone) -> None:
    core = runtime.status().core
    if member is not None and core.role == "leader":
        member = find_member(core.membership, member, core.membership.voters)
    if member == core.node:
        done(None)  # it is already the leader
    else:
        runtime.transfer(member, done)


def find_member(membership: Membership, member: str, among: tuple[str, ...]) -> str:
    """Return the id of a member.

    Arguments:
        membership: the members.
        member: its name or its id.
        among: the ids to prefer if several members have the name.
    Raises:
        ChangeRefused: there is no such member, or the name is ambiguous.
    """
    if member in membership.members:
        return member
    namesakes = [node for node in membership.members if name_of(node) == member]
    matches = [node for node in namesakes if node in among] or namesakes
    if len(matches) > 1:
        raise ChangeRefused(
            f"{len(matches)} members have the name {member!r:.80}: {', '.join(matches)}. Nothing was changed. Name one by its id."
        )
    if not matches:
        names = ", ".join(sorted({name_of(node) for node in membership.members})) or "none"
        raise ChangeRefused(
            f"There is no member {member!r:.80}; the members are {names}. Nothing was changed. To add a node, start it "
            "with an empty folder and --join."
        )
    return matches[0]


def describe(runtime: RaftDriver, connected: Collection[str], entry_versions: Mapping[str, int]) -> ClusterStatus:
    """Return a node's status as plain data, for ``keyspace_status``: see :meth:`LogDriver.describe`.

    Arguments:
        runtime: the node's driver.
        connected: the ids of the members that it has links to.
        entry_versions: the newest version of log entries that each of them can read.
    """
    status = runtime.status()
    core = status.core
    tick_ms = runtime.settings.tick_ms
    leader = core.leader
    members: list[MemberStatus] = []
    for member in core.membership.members:
        # Only a leader tracks the progress of its peers. On other nodes, the fields that come from it are None.
        peer = core.peers.get(member)
        is_self = member == core.node
        members.append(
            {
                "name": name_of(member),
                "id": member,
                "role": "voter" if member in core.membership.voters else LEARNER,
                "address": runtime.address_of(member),
                "is_connected": is_self or member in connected,
                "entry_version": ENTRY_VERSION if is_self else entry_versions.get(member),
                # The last entry that is known to be on the member's disk, and how many entries it lacks.
                "match": core.stable if is_self else peer.match if peer else None,
                "lag": 0 if is_self else core.last_index - peer.match if peer else None,
                "flow": peer.flow if peer else None,
                "snapshot_bytes_sent": runtime.snapshot_bytes_sent(member),
                "second_place": None,
                "heard_ms_ago": 0 if is_self else peer.heard_ticks_ago * tick_ms if peer else None,
            }
        )
    description: ClusterStatus = {
        "role": _role(core.node, core.role, core.membership),
        "cluster": runtime.cluster,
        "member_id": core.node,
        "term": core.term,
        "vote": name_of(core.vote) if core.vote else None,
        "leader": name_of(leader) if leader else None,
        "leader_address": runtime.address_of(leader),
        "commit": core.commit,
        "applied": core.applied,
        "stable": core.stable,
        "first_index": core.first_index,
        "last_index": core.last_index,
        "last_term": core.last_term,
        "oldest_release": oldest_release(runtime.parts.journal.entry_version),
        "heard_ms_ago": status.heard_ms_ago,
        "is_caught_up": runtime.reads.check_caught_up(),
        "log_ms": status.log_ms,
        "pending_writes": status.pending_calls,
        "is_full": status.is_full,
        "snapshots": list(status.snapshots),
        "handing_over_to": name_of(core.transferee) if core.transferee else None,
        "election_timeout_ms": runtime.settings.election_timeout_ms,
        "promote_lag_max": runtime.settings.raft.promote_lag_max,
        "members": members,
        "no_leader": None if leader else why_no_leader(status, connected),
    }
    _add_early_answers(description, runtime)
    return description


def _add_early_answers(description: ClusterStatus, runtime: RaftDriver) -> None:
    obstacle = runtime.offers.obstacle() if runtime.holds_leadership else None
    description["answers_early"] = runtime.holds_leadership and obstacle is None
    description["no_early_answers"] = obstacle
    description["early_answers"] = runtime.light_entries.answered_writes
    with suppress(KeyspaceError):  # the store is being replaced
        forgotten = runtime.parts.machine.store.forgotten
        description["cache_emptied"] = forgotten.times
        description["cache_emptied_ms"] = forgotten.last_ms or None


def _role(node: str, role: str, membership: Membership) -> str:
    if node in membership.retired:
        return REMOVED
    return LEARNER if node in membership.learners else role


def why_no_leader(status: RuntimeStatus, connected: Collection[str]) -> str:
    """Explain why a node knows of no leader, from its own view. Other nodes may know more about the cause."""
    core = status.core
    voters = core.membership.voters
    if not voters:
        return "It has joined and is waiting for the leader to send it the log."
    if core.node in core.membership.retired:
        return "It was removed from the cluster."
    unreachable = [name_of(voter) for voter in voters if voter != core.node and voter not in connected]
    majority_size = len(voters) // 2 + 1
    if len(voters) - len(unreachable) < majority_size:
        return (
            f"It has no link to {', '.join(unreachable)}: {len(voters) - len(unreachable)} of {len(voters)} voters are not "
            f"a majority of {majority_size}."
        )
    if core.node not in voters:
        return "It is a learner and has not heard from a leader."
    if status.is_full:
        return "Its disk is full, and no other node has become the leader."
    vote = f"it voted for {name_of(core.vote)}" if core.vote else "it has not voted"
    return f"An election is under way: in term {core.term}, {vote}."
