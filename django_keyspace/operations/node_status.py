"""The type of the reply to ``node_status``, which a node builds and the commands and the admin page read."""

from typing import Required, TypedDict


class MemberStatus(TypedDict):
    """A member of the cluster, as the replying node knows it.

    Only a Raft leader knows ``match``, ``lag``, ``flow`` and ``heard_ms_ago`` of other members. Elsewhere they are None.
    """

    name: str
    id: str
    role: str
    address: str | None
    is_connected: bool
    entry_version: int | None
    match: int | None
    """The last entry that is known to be on the member's disk."""
    lag: int | None
    """How many entries it lacks."""
    flow: str | None
    heard_ms_ago: int | None
    snapshot_bytes_sent: int
    second_place: str | None
    """The address of a second process that claims to be this member."""


class ClusterStatus(TypedDict, total=False):
    """A node's part in its cluster. A node that runs alone has only the required fields."""

    role: Required[str]
    cluster: Required[str | None]
    no_leader: Required[str | None]
    """Why the node knows of no leader."""
    member_id: str
    term: int
    vote: str | None
    leader: str | None
    leader_address: str | None
    commit: int
    applied: int
    stable: int
    first_index: int
    last_index: int
    last_term: int
    heard_ms_ago: int | None
    """How long ago the node heard from its leader."""
    log_ms: int
    pending_writes: int
    is_full: bool
    snapshots: list[int]
    handing_over_to: str | None
    election_timeout_ms: int
    promote_lag_max: int
    members: list[MemberStatus]
    is_caught_up: bool
    oldest_release: str
    """The oldest release that can read the log, as far as this node has it."""

    # Only a member of the bundled Raft has these.
    answers_early: bool
    """Whether this node leads, and answers a cache's writes before they are on the disks."""
    no_early_answers: str | None
    """Why this node does not, although it leads."""
    early_answers: int
    """How many writes it has answered early since it started."""
    cache_emptied: int
    """How often the cluster has emptied its cache after a power cut."""
    cache_emptied_ms: int | None
    """The log time at which it last did."""

    # Only a node whose log is in etcd has these.
    log: str
    is_log_long: bool
    etcd_trouble: str | None
    etcd_warning: str | None


class StoreSummary(TypedDict, total=False):
    """The statistics of a node's store. ``records`` leaves out ``model_records``, which a node of 0.20.0 does not report."""

    records: int
    model_records: int
    used_bytes: int
    max_bytes: int
    file_bytes: int
    readers: int
    hits: int
    misses: int
    hit_ratio: float | None
    evicted: int
    evicted_idle_s: float | None
    kept_bytes: int
    limit_bytes: int
    created_ms: int
    are_syncs_failing: bool


class RequestCounts(TypedDict):
    """The requests of clients since the node started."""

    reads: int
    writes: int


class NodeStatus(ClusterStatus):
    """The reply to ``node_status``."""

    node: str
    address: str
    release: str
    protocol: int
    entry_version: int
    process: int
    uptime_ms: int
    is_draining: bool
    connections: int
    requests: RequestCounts
    disk_free_bytes: int
    store: StoreSummary | None
    """None while a snapshot replaces the store."""
    warnings: list[str]
    shared_settings: dict[str, str]
    shared_flags: dict[str, str]
