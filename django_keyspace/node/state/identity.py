"""A node's identity on disk: its name, its incarnation, and its cluster.

The name is for operators, and stays the same when a machine is replaced. The incarnation is a random id for each data
folder. Joined by a dot, they form the member id that Raft uses, which is never reused. So a node that has lost its
folder returns as a new member, and cannot vote with the old member's id.

``node.json`` holds the identity. It goes through these stages, each a durable replacement of the file:

=====================  ==============================================================================================
format 1: a name       a standalone node, or one that is not configured for a cluster yet
+ incarnation          the node is discovering its cluster, and has acknowledged nothing
+ cluster, members     it belongs to that cluster but has acknowledged nothing, so its log may be created again
+ initialised          the log exists and may hold acknowledged data; if it is missing, the node must not start
format 3               the same, and the folder may have a mark (``mark.py``); a clean stop returns to format 2
=====================  ==============================================================================================
"""

import json
import secrets
from dataclasses import dataclass, field, replace
from typing import Any, Final

from django_keyspace.exceptions import ForeignStore
from django_keyspace.node.io.disk import Disk, read_file, replace_file
from django_keyspace.node.raft import BadMessage, Membership, SnapshotMeta, bootstrap_snapshot, membership_from_bytes
from django_keyspace.store.files.node_folder import NODE_IDENTITY_FILE

IDENTITY_FILE: Final = NODE_IDENTITY_FILE
FORMAT_ALONE: Final = 1
FORMAT_CLUSTER: Final = 2
FORMAT_MARKED: Final = 3
_INCARNATION_BYTES: Final = 4
_CLUSTER_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class Identity:
    """The contents of ``node.json``.

    Attributes:
        node: the node's name.
        incarnation: 8 hexadecimal digits, empty for a node that never looked for a cluster.
        cluster: the cluster's id, empty if it has none yet.
        members: the initial members of its log; empty for a node that joined later.
        initialised: whether its log has been created.
        may_be_marked: whether the folder may have a mark, which release 0.20.0 would ignore.
    """

    node: str
    incarnation: str = ""
    cluster: str = ""
    members: Membership = field(default_factory=Membership)
    initialised: bool = False
    may_be_marked: bool = False

    @property
    def member_id(self) -> str:
        """Its id in the cluster."""
        return f"{self.node}.{self.incarnation}"

    @property
    def bootstrap(self) -> SnapshotMeta | None:
        """The snapshot after which a new log starts; None if the log has already been created."""
        return None if self.initialised else bootstrap_snapshot(self.members)

    def with_incarnation(self) -> Identity:
        """Return this identity with an incarnation, generating one if it has none."""
        return self if self.incarnation else replace(self, incarnation=secrets.token_hex(_INCARNATION_BYTES))

    def in_cluster(self, cluster: str, members: Membership) -> Identity:
        """Return a copy that belongs to a cluster."""
        return replace(self, cluster=cluster, members=members)

    def begun(self) -> Identity:
        """Return a copy that records that the log has been created."""
        return replace(self, initialised=True)


def new_cluster_id() -> str:
    """Return a random cluster id."""
    return secrets.token_hex(_CLUSTER_BYTES)


def name_of(member_id: str) -> str:
    """The name in a member's id."""
    return member_id.rpartition(".")[0] or member_id


def member_info(name: str, address: str) -> str:
    """Return the text that a membership stores for a member: its name and address as JSON."""
    return json.dumps({"name": name, "address": address})


def address_of(membership: Membership, member_id: str) -> str | None:
    """Return a member's address, or None if the membership has none for it."""
    return addresses_of(membership).get(member_id)


def addresses_of(membership: Membership) -> dict[str, str]:
    """Return the members' addresses, by member id."""
    addresses: dict[str, str] = {}
    for member_id, text in membership.info:
        try:
            address = json.loads(text).get("address")
        except ValueError, AttributeError:
            continue
        if isinstance(address, str) and address:
            addresses[member_id] = address
    return addresses


def read_identity(disk: Disk, name: str = IDENTITY_FILE) -> Identity | None:
    """Read a node's identity. Returns None if the file does not exist.

    Raises:
        ForeignStore: the file is not a valid identity, or a newer release wrote it.
        DiskFailed: it cannot be read.
    """
    if not disk.exists(name):
        return None
    try:
        fields = json.loads(read_file(disk, name))
    except ValueError as error:
        raise ForeignStore(f"{name} cannot be read: {error}. Is this the data folder of a node?") from error
    if not isinstance(fields, dict) or not isinstance(fields.get("node"), str):
        raise ForeignStore(f"{name} is not the identity of a node. Use another data folder.")
    if fields.get("format") == FORMAT_ALONE:
        return Identity(fields["node"])
    if fields.get("format") not in (FORMAT_CLUSTER, FORMAT_MARKED):
        raise ForeignStore(
            f"{name} has format {fields.get('format')!r:.40}, but this release supports {FORMAT_ALONE} to "
            f"{FORMAT_MARKED}. Use the release that wrote it, or a newer one."
        )
    try:
        return _from_fields(fields)
    except (KeyError, TypeError, ValueError, BadMessage) as error:
        raise ForeignStore(f"{name} is damaged: {error!r:.100}. It was not touched.") from error


def _from_fields(fields: dict[str, Any]) -> Identity:
    node = fields["node"]
    incarnation = fields["incarnation"]
    cluster = fields["cluster"]
    are_texts = all(isinstance(text, str) for text in (node, incarnation, cluster))
    if not are_texts or not isinstance(fields["initialised"], bool):
        raise TypeError("a field has the wrong type")
    members = membership_from_bytes(json.dumps(fields["members"]).encode())
    return Identity(node, incarnation, cluster, members, fields["initialised"], fields["format"] == FORMAT_MARKED)


def write_identity(disk: Disk, identity: Identity, name: str = IDENTITY_FILE) -> None:
    """Write a node's identity durably. A crash leaves either the old file or the new one.

    Raises:
        NoSpace, DiskFailed: the write failed.
    """
    fields: dict[str, Any] = {"format": FORMAT_ALONE, "node": identity.node}
    if identity.incarnation:
        fields = {
            "format": FORMAT_MARKED if identity.may_be_marked else FORMAT_CLUSTER,
            "node": identity.node,
            "incarnation": identity.incarnation,
            "cluster": identity.cluster,
            "members": identity.members,
            "initialised": identity.initialised,
        }
    replace_file(disk, name, json.dumps(fields).encode() + b"\n")


def set_may_be_marked(disk: Disk, *, may_be_marked: bool) -> None:
    """Change the format of a member's identity, unless it has that format. Raises as :func:`write_identity` does."""
    identity = read_identity(disk)
    if identity is not None and identity.may_be_marked != may_be_marked:
        write_identity(disk, replace(identity, may_be_marked=may_be_marked))
