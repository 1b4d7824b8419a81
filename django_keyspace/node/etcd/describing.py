"""What a node whose log is in etcd says of itself and of the others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django_keyspace.node.etcd.failures import QUOTA_IS_FULL
from django_keyspace.node.identity import name_of

if TYPE_CHECKING:
    from django_keyspace.node.etcd.driver import EtcdDriver

NODE: Final = "node"
"""The role of every node: none has a vote, and each may lead."""


def members(driver: EtcdDriver) -> dict[str, Any]:
    """The nodes that run, as the operation ``members`` answers it."""
    leader = _leader(driver)
    nodes = [
        {"name": name, "address": facts.address, "role": NODE} for name, facts in sorted(driver.directory.nodes.items())
    ]
    return {"cluster": driver.cluster, "leader": name_of(leader) if leader else None, "nodes": nodes}


def describe(driver: EtcdDriver, last_index: int) -> dict[str, Any]:
    """See :meth:`LogDriver.describe`.

    Arguments:
        driver: the runtime.
        last_index: the last entry that it knows to be committed.
    """
    directory = driver.directory
    leader = _leader(driver)
    age_ms = driver.reads.age_ms
    return {
        "role": "leader" if driver.leads else "follower",
        "log": "etcd",
        "cluster": driver.cluster,
        "member_id": driver.node,
        "term": driver.seen_term,
        "vote": None,
        "leader": name_of(leader) if leader else None,
        "leader_address": directory.address_of(leader),
        "commit": last_index,
        "applied": driver.applied_index,
        "stable": last_index,
        "first_index": 0,
        "last_index": last_index,
        "last_term": driver.seen_term,
        "heard_ms_ago": age_ms,
        "log_ms": driver.log_time_ms(),
        "pending_writes": driver.pending_calls,
        "is_full": "disk" in driver.lacks_room,
        "etcd_trouble": _trouble(driver),
        "snapshots": [snapshot.place for snapshot in driver.parts.snapshots.kept],
        "handing_over_to": None,
        "election_timeout_ms": driver.settings.election_timeout_ms,
        "promote_lag_max": driver.settings.raft.promote_lag_max,
        "members": [
            {
                "name": name,
                "id": facts.id,
                "role": NODE,
                "address": facts.address,
                "is_connected": True,  # to etcd: otherwise it would not be listed
                "entry_version": facts.entry_version,
                "match": None,
                "lag": None,
                "flow": None,
                "heard_ms_ago": None,
            }
            for name, facts in sorted(directory.nodes.items())
        ],
        "no_leader": why_no_leader(driver),
    }


def why_no_leader(driver: EtcdDriver) -> str | None:
    """Why the node knows of no leader; None if it knows one."""
    if _leader(driver):
        return None
    return _trouble(driver) or driver.waits_for or "No node has taken the lead yet. That takes a moment; look again."


def _leader(driver: EtcdDriver) -> str | None:
    """The id of the leader. The directory may be out of date, or name this node for a lease that it holds no more."""
    if driver.term:
        return driver.node
    leader = driver.directory.leader
    return leader if _reaches_etcd(driver) and leader != driver.node else None


def _reaches_etcd(driver: EtcdDriver) -> bool:
    return driver.directory.is_known and not driver.etcd.trouble


def _trouble(driver: EtcdDriver) -> str | None:
    """What is wrong with etcd, as this node sees it."""
    if not _reaches_etcd(driver):
        cause = driver.etcd.trouble.rstrip(".") or "no answer yet"
        return f"The node does not reach etcd ({cause}). Look at etcd, and at the network."
    if "quota" in driver.lacks_room or driver.leadership.is_quota_full or driver.registration.is_quota_full:
        return QUOTA_IS_FULL
    return None
