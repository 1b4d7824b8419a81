"""The verdict of ``keyspace_status --check``.

The exit codes follow Nagios and Icinga.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

from django_keyspace.operations.node_status import MemberStatus, NodeStatus
from django_keyspace.tools.cluster.diagnosis import (
    DISK_FREE_BYTES_MIN,
    ETCD,
    Answer,
    Answers,
    about_full_disks,
    about_headroom,
    about_lag,
    about_syncs,
    lag_of,
    why_no_leader,
)
from django_keyspace.tools.cluster.risks import Risk, other_warnings
from django_keyspace.tools.output.tables import counted, size

HEARD_MS_MAX: Final = 3_000
"""A voter that the leader has not heard from for this long does not count.

It may be frozen with its connection open.
"""
_FILE_SHARE_MAX_ON_LOW_DISK: Final = 1.25
_FILE_SHARE_MAX: Final = 1.5
"""A file of cached values takes up to 1.3 times ``max_bytes``."""
_FILE_EXCESS_BYTES_MIN: Final = 8 * 2**20
"""The file of a tiny store needs a larger share for LMDB's own pages."""


class Health(IntEnum):
    """The exit codes of ``keyspace_status --check``."""

    OK = 0
    WARNING = 1
    """It works, but needs attention."""
    CRITICAL = 2
    """Writes fail, because there is no leader, or a single node's syncs fail."""
    UNKNOWN = 3
    """It is unreachable or unreadable."""


class Verdict(NamedTuple):
    """The health of a store or a cluster, a sentence that says why, and its risks, which do not count for its health."""

    health: Health
    sentence: str
    risks: tuple[Risk, ...] = ()

    @property
    def reason(self) -> str:
        """The sentence, followed by the risks."""
        risks = [f"Risk: {risk.message}" for risk in self.risks]
        return " ".join([self.sentence, *risks])

    @property
    def line(self) -> str:
        """The output line of a check."""
        return f"{self.health.name}: {' '.join(self.reason.split())}"

    def with_finding(self, finding: Verdict) -> Verdict:
        """Return the worse health of the two, with the sentences and risks of both."""
        sentence = f"{self.sentence} {finding.sentence}".strip()
        risks = dict.fromkeys(self.risks + finding.risks)
        return Verdict(max(self.health, finding.health), sentence, tuple(risks))

    def strictly(self) -> Verdict:
        """Return the verdict of ``--strict``, for which a risk is a warning."""
        if self.risks and self.health == Health.OK:
            return self._replace(health=Health.WARNING)
        return self


def health_of_nodes(answers: Answers, risks: tuple[Risk, ...] = ()) -> Verdict:
    """Return the health of a node or a cluster.

    Arguments:
        answers: the nodes' replies.
        risks: their risks.
    """
    availability = _availability_verdict(answers, other_warnings(answers, risks))
    verdict = availability._replace(risks=risks)
    is_lone_node = answers.freshest is None  # only the nodes of a cluster have a member list
    if verdict.health > Health.WARNING or is_lone_node:
        return verdict
    for warning in about_files_of_nodes(answers):
        verdict = verdict.with_finding(Verdict(Health.WARNING, warning))
    return verdict


def about_files_of_nodes(answers: Answers) -> list[str]:
    """Return :func:`about_file` for each node, since the members of a cluster have files of different sizes."""
    return [
        f"{status['node']}: {warning}"
        for status in answers.statuses
        for warning in about_file(status.get("store") or {})
    ]


def about_file(statistics: Mapping[str, Any]) -> list[str]:
    """Return a warning if a store's data file is far larger than its ``max_bytes``.

    A smaller excess is enough for the warning if the disk is nearly full.
    """
    file_bytes = statistics.get("file_bytes", 0)
    max_bytes = statistics.get("max_bytes")
    is_disk_low = statistics.get("disk_free_bytes", DISK_FREE_BYTES_MIN) < DISK_FREE_BYTES_MIN
    share_max = _FILE_SHARE_MAX_ON_LOW_DISK if is_disk_low else _FILE_SHARE_MAX
    if not max_bytes or file_bytes <= max(share_max * max_bytes, max_bytes + _FILE_EXCESS_BYTES_MIN):
        return []
    return [
        f"The data file takes {size(file_bytes)}, {file_bytes / max_bytes:.1f} times max_bytes. The cause can be a frozen "
        "reader, a lowered max_bytes, or large non-evictable values, which are better off in a store of their own. To shrink "
        "the file, make sure that the disk has room for a copy of the data, stop all processes that open the file, and start "
        "them again."
    ]


def _availability_verdict(answers: Answers, warnings: list[str]) -> Verdict:
    """Judge whether a node or a cluster can take writes, and how close it is to failing them.

    Arguments:
        answers: the nodes' replies.
        warnings: further sentences for the verdict of a cluster that has a leader. They do not affect its health.
    """
    if not answers.statuses:
        return Verdict(Health.UNKNOWN, " ".join(why_no_leader(answers)))
    if answers.freshest is None:  # a lone node has no member list
        return _health_of_single_node(answers.statuses[0])
    leader = answers.leader
    if leader is None:
        return Verdict(Health.CRITICAL, " ".join(["No node leads.", *why_no_leader(answers)]))
    if leader.facts.get("log") == ETCD:
        return _health_of_etcd_cluster(answers, leader, warnings)
    return _health_of_raft_cluster(answers, leader, warnings)


def _health_of_etcd_cluster(answers: Answers, leader: Answer, warnings: list[str]) -> Verdict:
    """Return the health of a cluster whose log is in etcd. It has no voters, so a missing node does not count."""
    nodes = counted(len(leader.facts["members"]), "node")
    sentence = f"{leader.name} leads, and etcd keeps the log; {nodes}; lag {_largest_lag(answers):,}."
    has_trouble = _lags_or_lacks_space(answers) or any(
        status.get("is_full") or status.get("etcd_trouble") or status.get("is_log_long") for status in answers.statuses
    )
    return Verdict(Health.WARNING if has_trouble else Health.OK, " ".join([sentence, *warnings]))


def _health_of_raft_cluster(answers: Answers, leader: Answer, warnings: list[str]) -> Verdict:
    """Return the health of a cluster with voters, which depends on how many of them can store writes.

    Without a majority of those, it is critical. It gets a warning if one more loss would stop writes, a member lags, or
    space is short. A voter that is down is named, but does not change the health if the cluster could lose another.

    Arguments:
        warnings: further sentences, which do not affect the health. A verdict that is mainly about voters that are down
            or full has only the sentences about space and lag instead.
    """
    voters = [member for member in leader.facts["members"] if member["role"] == "voter"]
    full_disk_ids = {status["member_id"] for status in answers.statuses if status.get("is_full")}
    down_names = [voter["name"] for voter in voters if not _is_in_contact(voter)]
    working_count = sum(_is_in_contact(voter) and voter["id"] not in full_disk_ids for voter in voters)
    majority = len(voters) // 2 + 1

    sentence = f"{leader.name} leads in term {leader.facts['term']}; {working_count} of {counted(len(voters), 'voter')}"
    if down_names:
        sentence = f"{', '.join(down_names)} {'is' if len(down_names) == 1 else 'are'} down. {sentence}"
    space_warnings = about_full_disks(answers.statuses) + about_headroom(answers.store)

    if working_count < majority:
        return Verdict(Health.CRITICAL, " ".join([f"{sentence}; writes need {majority}.", *space_warnings]))
    # A single voter never tolerates a loss, so that is not worth a warning.
    if working_count == majority and len(voters) > 1:
        details = space_warnings + about_lag(answers)
        return Verdict(Health.WARNING, " ".join([f"{sentence}; one more loss stops writes.", *details]))
    sentence += f"; lag {_largest_lag(answers):,}."
    if _lags_or_lacks_space(answers):
        return Verdict(Health.WARNING, " ".join([sentence, *warnings]))
    # The cluster is healthy. If a voter is down or full all the same, the verdict keeps to that.
    details = space_warnings if working_count < len(voters) else warnings
    return Verdict(Health.OK, " ".join([sentence, *details]))


def _lags_or_lacks_space(answers: Answers) -> bool:
    """Return whether a member has not caught up, the store is nearly full, or at least half of the disks are."""
    low_disk_count = sum(status["disk_free_bytes"] < DISK_FREE_BYTES_MIN for status in answers.statuses)
    are_many_disks_low = 2 * low_disk_count >= len(answers.statuses)  # the others alone are no majority
    return bool(about_lag(answers) or about_headroom(answers.store)) or are_many_disks_low


def _largest_lag(answers: Answers) -> int:
    """Return by how many entries the slowest node is behind."""
    return max((lag_of(answer, answers) or 0 for answer in answers.answers if answer.status is not None), default=0)


def _is_in_contact(voter: MemberStatus) -> bool:
    heard_ms = voter["heard_ms_ago"]
    return bool(voter["is_connected"]) and (heard_ms is None or heard_ms <= HEARD_MS_MAX)


def _health_of_single_node(status: NodeStatus) -> Verdict:
    store = status["store"]
    if store is None:
        return Verdict(Health.CRITICAL, f"{status['node']} cannot read its store. See its log.")
    if failures := about_syncs(status):
        return Verdict(Health.CRITICAL, " ".join(failures))
    return health_of_store(f"{status['node']} runs alone", store | {"disk_free_bytes": status["disk_free_bytes"]})


def health_of_store(name: str, statistics: Mapping[str, Any]) -> Verdict:
    """Return the health of a store without a cluster. It could be read, so only a lack of room can stop its writes.

    Arguments:
        name: the words that begin the verdict's sentence.
        statistics: the store's statistics, with ``disk_free_bytes``.
    """
    free_bytes = statistics["disk_free_bytes"]
    warnings = about_headroom(statistics) + about_file(statistics)
    is_disk_low = free_bytes < DISK_FREE_BYTES_MIN
    sentence = f"{name}; {all_records(statistics)}; {size(free_bytes)} free on disk"
    sentence += ": a full disk stops writes." if is_disk_low else "."
    # The store has non-evictable data, but there is no limit to compare it with.
    if statistics.get("kept_bytes") and not statistics["max_bytes"]:
        sentence += " Its max_bytes is unknown here: use --alias to check that limit."
    return Verdict(Health.WARNING if is_disk_low or warnings else Health.OK, " ".join([sentence, *warnings]))


def all_records(statistics: Mapping[str, Any]) -> str:
    """Return the number of a store's records in words, such as "9,078 records (8,976 for models)"."""
    # A node's status has the sum, and a store's has the parts.
    model_records = statistics.get("model_records") or sum(statistics.get("model_records_by_database", ()))
    total = counted(statistics["records"] + model_records, "record")
    return f"{total} ({model_records:,} for models)" if model_records else total
