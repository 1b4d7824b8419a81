"""Types of the operations' results that are dicts."""

from __future__ import annotations

from typing import Literal, TypedDict

Role = Literal["voter", "learner", "node"]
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
