"""Types of the operations' results that have several parts."""

from typing import Literal, TypedDict

type Role = Literal["voter", "learner", "node"]
"""A member's role. ``node`` stands for a member whose log is in etcd, where members do not vote."""


class MemberRow(TypedDict):
    """One node of a cluster. Its address is None until the cluster has learned it."""

    name: str
    address: str | None
    role: Role


class Members(TypedDict):
    """The result of ``members``. A single node has no cluster id, and a folder has no leader and no nodes either."""

    cluster: str | None
    leader: str | None
    nodes: list[MemberRow]


class UsageStats(TypedDict):
    """Reads and evictions by all processes of a store."""

    hits: int
    misses: int
    hit_ratio: float | None
    """None before the first read."""
    evicted: int
    evicted_idle_s: float | None
    """How long the most recently evicted records had gone unused; None if none was evicted."""


class StoreStatus(UsageStats):
    """The result of ``status``. Each list has one number per database."""

    path: str
    durability: str
    revision: int
    log_time_ms: int
    records: int
    records_by_database: list[int]
    kept_records_by_database: list[int]
    model_records_by_database: list[int]
    expiries: int
    used_bytes: int
    max_bytes: int
    file_bytes: int
    map_bytes: int
    readers: int
