"""The settings that the members of a cluster should share.

A node's status, the printed join command and the manual's list all come from :data:`SHARED`.
"""

import hashlib
import importlib.util
import os
from collections.abc import Mapping, Sequence
from typing import Final

from django_keyspace.node.settings.cli import FLAGS
from django_keyspace.node.settings.config import NodeConfig

SHARED: Final = {
    "max_bytes": "The leader's limit applies, so a failover can evict the cache or refuse writes.",
    "scripts": "The leader's scripts run, so a failover changes their results.",
    "connections_max": "The leader serves all workers. A low limit of open files lowers this setting.",
    "election_timeout_ms": "A member with a shorter timeout gives up on a healthy leader.",
    "redis_evictable": "The node that receives a Redis client's write decides whether it may be evicted.",
    "tls_ca": "A member refuses sites without a certificate from one of these CAs.",
    "tls_peer_ca": "A member refuses new links to nodes without a certificate from one of these CAs.",
    "databases": "Members that differ refuse each other.",
    "value_bytes_max": "Members that differ refuse each other.",
    "log": "Nodes with another log in etcd form another cluster.",
    "shared_snapshots": "A node without that folder cannot restore from it.",
    "etcd_quota_bytes": "The leader's value decides when the log counts as full.",
}
"""Each shared setting, and why it matters."""

OWN: Final = (
    *("id", "data", "listen", "advertise", "peer", "join"),
    *("http", "redis", "kyoto", "tyrant"),
    *("durability", "ports_durability", "snapshot_entries", "replica_group", "log_format"),
    *("secret_file", "tls_cert", "tls_key"),
    *("etcd_ca", "etcd_cert", "etcd_key", "etcd_user", "etcd_password_file"),
)
"""The settings that each node chooses for itself. The secret is shared, but nothing about it may leave the node."""

EXTRAS: Final = {"lua": ("lupa",), "search": ("re2", "rapidfuzz")}
"""The extras that a leader needs for its clients' calls, and their modules."""

_NONE: Final = "none"
_CHECKSUM_DIGITS: Final = 12


def shared_flags(config: NodeConfig) -> dict[str, str]:
    """Return the flags, with their values, that give another node the same shared settings. Defaults are left out."""
    values = _flag_values(config)
    rows = [row for row in FLAGS if row.word in SHARED]
    return {row.flag: str(values[row.word]) for row in rows if values[row.word] != row.default}


def shared_values(config: NodeConfig, scripts: Sequence[str], checksums: Mapping[str, str]) -> dict[str, str]:
    """Return the shared settings, as texts that are equal on members that behave alike.

    Paths and addresses may differ from host to host, so what the node has loaded takes their place. The additional
    item ``extras`` names the optional dependencies that are installed.

    Arguments:
        config: the node's configuration.
        scripts: the text of each loaded script.
        checksums: the checksum of each loaded file of certificates, by its path.
    """
    values = _flag_values(config)
    if scripts:
        digest = hashlib.sha256("\0".join(scripts).encode())
        values["scripts"] = _format_checksum(digest.hexdigest())
    else:
        values["scripts"] = None  # also for an empty folder
    authorities = {"tls_ca": config.tls_ca, "tls_peer_ca": config.tls_peer_ca or config.tls_ca}
    for name, path in authorities.items():
        if path is not None and path in checksums:
            values[name] = _format_checksum(checksums[path])
    if config.log is not None:
        values["log"] = config.log.name
    if config.shared_snapshots is not None:
        values["shared_snapshots"] = "a folder"
    if config.redis is None:
        del values["redis_evictable"]  # it has no effect on this node
    values["extras"] = " and ".join(_installed_extras()) or None
    return {name: _NONE if value is None else str(value) for name, value in values.items()}


def _flag_values(config: NodeConfig) -> dict[str, object]:
    """Return each shared setting as its flag takes it."""
    converted = {
        "scripts": os.pathsep.join(map(_absolute, config.scripts)) or None,
        "redis_evictable": str(config.redis_evictable).lower(),
        "tls_ca": config.tls_ca and _absolute(config.tls_ca),
        "tls_peer_ca": config.tls_peer_ca and _absolute(config.tls_peer_ca),
        "shared_snapshots": config.shared_snapshots and _absolute(config.shared_snapshots),
        "etcd_quota_bytes": config.etcd.quota_bytes,
    }
    plain = {word: getattr(config, word) for word in SHARED if word not in converted}
    return plain | converted


def _absolute(path: str) -> str:
    try:
        return os.path.abspath(path)
    except FileNotFoundError:  # a deploy has deleted the node's working directory
        return path


def _format_checksum(checksum: str) -> str:
    return f"checksum {checksum[:_CHECKSUM_DIGITS]}"


def _installed_extras() -> list[str]:
    return [extra for extra, modules in EXTRAS.items() if all(map(importlib.util.find_spec, modules))]
