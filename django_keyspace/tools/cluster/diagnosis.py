"""Diagnoses a cluster from its nodes' answers: the leader, why there is none, and other problems.

Everything here is derived from the replies to ``node_status``, without further requests. An :class:`Answer` holds one
node's reply, its *status*, or the error of asking for it. ``Answer.facts`` is that status, or an empty dictionary.
``Answers.freshest`` is the status with the most recent list of members. It is None if no member of a cluster has
answered.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, cast

from django_keyspace.exceptions import AuthenticationFailed, KeyspaceError, ProtocolError
from django_keyspace.operations.node_status import MemberStatus, NodeStatus, StoreSummary
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.tools.output.tables import counted, size

DISK_FREE_BYTES_MIN: Final = 256 * 1024 * 1024
KEPT_SHARE_MAX: Final = 0.8
"""A store gets a warning when non-evictable data takes this share of its limit. ``alerts.yml`` has the same number."""


@dataclass(slots=True)
class Answer:
    """The answer of a node, or the reason why there is none.

    Attributes:
        endpoint: the address that was asked.
        status: the reply to ``node_status``; None if there was none.
        error: why there was no reply.
        name: its name, empty if unknown.
        member_id: its id in the cluster, if any node knows it.
    """

    endpoint: Endpoint
    status: NodeStatus | None = None
    error: KeyspaceError | None = None
    name: str = ""
    member_id: str = ""

    @property
    def facts(self) -> NodeStatus:
        """Return the node's status; empty if it did not answer."""
        return self.status or cast("NodeStatus", {})


@dataclass(slots=True)
class Answers:
    """The answers of all nodes in a group.

    Attributes:
        answers: one for each node.
    """

    answers: list[Answer] = field(default_factory=list)

    @property
    def statuses(self) -> list[NodeStatus]:
        """Return the statuses of the nodes that answered."""
        return [answer.status for answer in self.answers if answer.status is not None]

    @property
    def leader(self) -> Answer | None:
        """The leader's answer. If several nodes claim to lead, the one with the highest term wins."""
        leading = [answer for answer in self.answers if answer.facts.get("role") == "leader"]
        return max(leading, key=lambda answer: int(answer.facts["term"]), default=None)

    @property
    def store(self) -> StoreSummary:
        """The statistics of the store that admits writes: the leader's or a single node's. Empty if unknown."""
        status = self.freshest or next(iter(self.statuses), None)
        if status is None:
            return {}
        return status["store"] or {}

    @property
    def freshest(self) -> NodeStatus | None:
        """The status with the most recent member list: the leader's, or that of the node with the longest log."""
        if self.leader is not None:
            return self.leader.status
        return max(
            (status for status in self.statuses if status.get("members") is not None),
            key=lambda status: (status["last_term"], status["last_index"]),
            default=None,
        )

    @property
    def members(self) -> list[MemberStatus]:
        """The most recent member list. Empty if no member of a cluster has answered."""
        status = self.freshest
        return status["members"] if status else []


def lag_of(answer: Answer, answers: Answers) -> int | None:
    """Return how many entries a node is behind the largest known commit index."""
    cluster = answer.facts.get("cluster")
    if cluster is None:
        return None
    commit = max(status["commit"] for status in answers.statuses if status["cluster"] == cluster)
    return int(commit - answer.facts["applied"])


def oldest_release(answers: Answers) -> str | None:
    """Return the oldest release that can read the log of every member."""
    releases = [status["oldest_release"] for status in answers.statuses if status.get("oldest_release")]
    return max(releases, key=_release_numbers, default=None)


def _release_numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)]


# --- Why there is no leader ---------------------------------------------------------------------------------------------


ETCD: Final = "etcd"
"""Orders the writes of a cluster without voters."""


def why_no_leader(answers: Answers) -> list[str]:
    """Return sentences that say why there is no leader, the most important one first.

    The list is empty if there is a leader, or if the nodes that answered are not members of a cluster.
    """
    if answers.leader is not None or (answers.statuses and answers.freshest is None):
        return []
    if not answers.statuses:
        return ["No node answers.", *_describe_errors(answers.answers)]
    cluster_status = cast("NodeStatus", answers.freshest)  # the cases without one have returned above
    if cluster_status.get("log") == ETCD:
        return _why_no_leader_with_etcd(answers)
    voters = [member for member in cluster_status["members"] if member["role"] == "voter"]
    if not voters:
        return ["The reachable nodes have joined a cluster, but know none of its voters yet."]
    voter_ids = {voter["id"] for voter in voters}
    answering = [answer for answer in answers.answers if answer.status is not None and answer.member_id in voter_ids]
    majority = len(voters) // 2 + 1
    sentences = [f"{len(answering)} of {len(voters)} voters answer, and a majority is {majority}."]
    sentences += about_full_disks(answers.statuses)
    if len(answering) < majority:
        answering_ids = {answer.member_id for answer in answering}
        missing_voters = [voter for voter in voters if voter["id"] not in answering_ids]
        names = ", ".join(f"{voter['name']} ({voter['address'] or 'no address known'})" for voter in missing_voters)
        # Each error would advise starting its node, which the sentence below does once for all.
        sentences += map(without_start_advice, _describe_errors(answers.answers))
        shortfall = majority - len(answering)
        # A voter that refuses this command's release or secret is running, and may well have a leader.
        voter_errors = [answer.error for answer in answers.answers if answer.member_id in voter_ids]
        refusal_count = sum(isinstance(error, ProtocolError | AuthenticationFailed) for error in voter_errors)
        if refusal_count >= shortfall:
            return sentences
        sentences.append(
            f"Start {shortfall} more of {names}, with their data. If a majority is permanently lost, keyspace_recover "
            "creates a new cluster from one node's data."
        )
        return sentences
    # A majority is running, so the cause lies in their links or their logs, or the election is not over yet.
    statuses = [answer.facts for answer in answering]
    return [
        *sentences,
        *_describe_missing_links(statuses, majority),
        *_describe_candidates(statuses, majority),
        _describe_votes(statuses),
    ]


def _why_no_leader_with_etcd(answers: Answers) -> list[str]:
    """Return each reason once, with the nodes that give it. If none gives one, their leader does not answer."""
    nodes_by_reason: dict[str, list[str]] = {}
    for status in answers.statuses:
        full_disk = "The disk is full." if status["is_full"] else None
        reason = status.get("etcd_trouble") or full_disk or status["no_leader"]
        if reason:
            nodes_by_reason.setdefault(reason, []).append(status["node"])
    reasons = [f"{', '.join(nodes)}: {reason}" for reason, nodes in nodes_by_reason.items()]
    return reasons or [
        "The node that the others name as their leader does not answer.",
        *_describe_errors(answers.answers),
    ]


def about_full_disks(statuses: list[NodeStatus]) -> list[str]:
    """Return a sentence that names the nodes whose disks are full, if there are any."""
    full = [status["node"] for status in statuses if status.get("is_full")]
    if not full:
        return []
    disks = f"disk of {full[0]} is" if len(full) == 1 else f"disks of {', '.join(full)} are"
    return [f"The {disks} full. Free some space: a node with a full disk cannot store writes."]


def _describe_errors(answers: list[Answer]) -> list[str]:
    """Return each node's error. Only the last one says how to start a node."""
    errors = [f"{answer.name or answer.endpoint}: {answer.error}" for answer in answers if answer.error is not None]
    if not errors:
        return []
    *earlier, last = errors
    return [*map(without_start_advice, earlier), last]


def without_start_advice(error: str) -> str:
    """Return the error of an unreachable node without the client's advice to start it. Other errors stay as they are."""
    problem, advice, _ = error.partition(". Start it")
    return f"{problem}." if advice else error


def _describe_missing_links(statuses: list[NodeStatus], majority: int) -> list[str]:
    """Return a sentence about the voters that are connected to less than a majority, if there are any."""
    descriptions = []
    for status in statuses:
        voters = [member for member in status["members"] if member["role"] == "voter"]
        reached = [member["name"] for member in voters if member["is_connected"]]
        if len(reached) < majority:
            others = [name for name in reached if name != status["node"]]
            descriptions.append(f"{status['node']} reaches {', '.join(others) or 'no other voter'}")
    if not descriptions:
        return []
    return [f"The nodes cannot reach each other: {'; '.join(descriptions)}. Check the network and their logs."]


def _describe_candidates(statuses: list[NodeStatus], majority: int) -> list[str]:
    """Return sentences that say where the voters' logs end, and which voters are up to date enough to be elected.

    Arguments:
        statuses: those of the voters that have answered.
        majority: the number of votes that a candidate needs.
    """

    def log_end(status: NodeStatus) -> tuple[int, int]:
        return status["last_term"], status["last_index"]

    def possible_votes(candidate: NodeStatus) -> int:
        """A node votes only for a candidate whose log is at least as recent as its own."""
        return sum(log_end(voter) <= log_end(candidate) for voter in statuses)

    log_ends = ", ".join(
        f"{status['node']} at {status['last_index']:,} of term {status['last_term']}" for status in statuses
    )
    electable = [status for status in statuses if possible_votes(status) >= majority]
    sentences = [f"The logs end: {log_ends}."]
    # A full disk may keep a node from leading.
    if all(status["is_full"] for status in electable):
        sentences.append("No node with an up-to-date log is able to lead.")
    elif len(electable) < len(statuses):
        sentences.append(
            f"Only {', '.join(status['node'] for status in electable)} can be elected: the others' logs are shorter."
        )
    return sentences


def _describe_votes(statuses: list[NodeStatus]) -> str:
    votes = ", ".join(
        f"{voter['node']} voted for {voter['vote'] or 'nobody'} in term {voter['term']}" for voter in statuses
    )
    timeout_ms = max(status["election_timeout_ms"] for status in statuses)
    return f"Votes: {votes}. An election takes about {timeout_ms:,} ms; check again after that."


# --- What else is wrong -------------------------------------------------------------------------------------------------


def warnings_of(answers: Answers) -> list[str]:
    """Return warnings for operators about anything but the leader."""
    statuses = answers.statuses
    return [
        *about_headroom(answers.store),
        *about_clusters(statuses),
        *_duplicate_member_warnings(statuses),
        *_membership_warnings(answers),
        *about_lag(answers),
        *_node_warnings(statuses),
        *_release_warnings(statuses),
    ]


def about_syncs(status: NodeStatus) -> list[str]:
    """Return a warning if a single node's syncs fail."""
    if not (status["store"] or {}).get("are_syncs_failing"):
        return []
    return [
        f"{status['node']} cannot sync its store to the disk, so writes fail. Make a backup, and check the disk and the "
        "node's log."
    ]


def about_headroom(store: Mapping[str, Any]) -> list[str]:
    """Return a warning if non-evictable data nears a store's limit."""
    kept_bytes = store.get("kept_bytes")
    if not kept_bytes or kept_bytes < KEPT_SHARE_MAX * store["limit_bytes"]:
        return []
    # The limit in force is lower than max_bytes if the disk is too small for that.
    if store["limit_bytes"] == store["max_bytes"]:
        limit = "max_bytes allows"
        remedy = "raise max_bytes"
    else:
        limit = "the disk has room for"
        remedy = "free some disk space"
    return [
        f"Non-evictable data takes {size(kept_bytes)} of the {size(store['limit_bytes'])} that {limit}. "
        f"Writes fail when the store is full: delete records, or {remedy}."
    ]


def about_clusters(statuses: list[NodeStatus]) -> list[str]:
    """Return a warning if the nodes belong to different clusters."""
    clusters = sorted({str(status["cluster"]) for status in statuses})
    if len(clusters) < 2:
        return []
    nodes = ", ".join(f"{status['node']} of {status['cluster'] or 'none'}" for status in statuses)
    return [f"The nodes belong to different clusters: {nodes}. Check the addresses."]


def _duplicate_member_warnings(statuses: list[NodeStatus]) -> list[str]:
    """Return a warning for each member that runs at two addresses. Several nodes may report the same one."""
    duplicates = {
        (member["name"], member["address"], member["second_place"])
        for status in statuses
        for member in status.get("members") or []
        if member["second_place"]
    }
    return [
        f"{name} is running twice, at {address} and at {second_address}, from copies of one data folder. The cluster "
        "accepts only one; stop the other."
        for name, address, second_address in sorted(duplicates, key=str)
    ]


def _membership_warnings(answers: Answers) -> list[str]:
    """Return warnings about the number of voters, and about members that are unreachable or far behind."""
    warnings = []
    leader = answers.leader
    voters = [member for member in answers.members if member["role"] == "voter"]
    if voters and len(voters) % 2 == 0:
        warnings.append(
            f"There are {len(voters)} voters: that tolerates no more failures than {len(voters) - 1}. Add a voter to "
            "get an odd number."
        )
    warnings += about_lone_voter(answers.members)
    # Without a leader, why_no_leader() reports such trouble.
    if leader is None:
        return warnings
    warnings += [
        f"{status['node']}: {status['etcd_trouble']}" for status in answers.statuses if status.get("etcd_trouble")
    ]
    unreachable_ids = {answer.member_id for answer in answers.answers if answer.status is None}
    for member in leader.facts["members"]:
        if member["id"] in unreachable_ids:
            warnings.append(
                f"{member['name']} is unreachable from here"
                + ("." if member["is_connected"] else " and from the leader.")
            )
        elif not member["is_connected"]:
            warnings.append(f"{member['name']} has no connection to the leader. Check the network and its log.")
        elif member["flow"] == "snapshot":
            warnings.append(f"{member['name']} is too far behind for the log; it is being sent a snapshot.")
    return warnings


def about_lone_voter(members: list[MemberStatus]) -> list[str]:
    """Return a warning if a cluster has learners, but only one voter."""
    voters = [member["name"] for member in members if member["role"] == "voter"]
    learners = [member["name"] for member in members if member["role"] == "learner"]
    if len(voters) != 1 or not learners:
        return []
    return [
        f"{voters[0]} is the only voter, so the cluster stops if it fails. Learners do not vote: "
        f"{', '.join(learners)}. To promote one, run keyspace_members promote {learners[0]}."
    ]


def about_lag(answers: Answers) -> list[str]:
    """Return a warning for each member that has not caught up."""
    return [
        f"{answer.name} has not caught up: it is {counted(lag_of(answer, answers) or 0, 'entry')} behind. "
        "If that lasts, check its processor, disk and network."
        for answer in answers.answers
        if answers.leader is not None
        and answer.facts.get("leader")
        and answer.facts.get("is_caught_up") is False
        # A node on etcd learns who leads before it gets its first heartbeat. Until then, only its lag tells.
        and (answer.facts["heard_ms_ago"] is not None or lag_of(answer, answers))
    ]


def _node_warnings(statuses: list[NodeStatus]) -> list[str]:
    """Return warnings about each node's own state, such as a full disk or a shutdown in progress."""
    warnings = []
    for status in statuses:
        name = status["node"]
        if status.get("is_full"):
            warnings.append(f"{name} cannot accept writes: its disk is full. It resumes once you free some space.")
        elif status["disk_free_bytes"] < DISK_FREE_BYTES_MIN:
            warnings.append(f"{name} has only {status['disk_free_bytes'] // 2**20:,} MiB of disk space left.")
        warnings += about_syncs(status)
        if status["is_draining"]:
            warnings.append(f"{name} is shutting down.")
        if status["role"] == "removed":
            warnings.append(f"{name} was removed from the cluster but is still running. Stop it.")
        warnings += own_warnings(status)
        if status.get("etcd_warning"):
            warnings.append(f"{name}: {status['etcd_warning']}")
        if status["store"] is None:
            warnings.append(f"{name} is replacing its store with a snapshot.")
    return warnings


def own_warnings(status: NodeStatus) -> list[str]:
    """Return a node's own warnings, which concern its secret, certificates, data folder and scripts."""
    return [f"{status['node']}: {warning}" for warning in status["warnings"]]


def _release_warnings(statuses: list[NodeStatus]) -> list[str]:
    nodes_by_release: dict[str, list[str]] = {}
    for status in statuses:
        nodes_by_release.setdefault(status["release"], []).append(status["node"])
    if len(nodes_by_release) < 2:
        return []
    oldest_first = sorted(nodes_by_release, key=_release_numbers)
    releases = ", ".join(f"{release} ({', '.join(nodes_by_release[release])})" for release in oldest_first)
    return [f"The nodes have different releases: {releases}. This is expected during an upgrade."]
