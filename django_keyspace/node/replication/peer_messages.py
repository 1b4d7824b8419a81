"""Handles frames from other nodes: messages of the consensus core, signs of life, and snapshots."""

from typing import Any, Final, TypeGuard

from django_keyspace.node.raft import AppendRequest, BadMessage, Message, SnapshotRequest, from_wire

RAFT: Final = "raft"
"""The tag of a frame that carries a message of the core."""
SIGN: Final = "sign"
"""The tag of a sign of life. The sender's term and leader follow."""


def core_message(sender: str, frame: tuple[Any, ...]) -> Message:
    """Decode the core's message in a frame.

    Arguments:
        sender: the sender's id, as the link has verified it.
        frame: a frame with the tag :data:`RAFT`.
    Raises:
        BadMessage: the message is invalid, or claims another sender.
    """
    message = from_wire(frame[1:])
    if message.sender != sender:
        raise BadMessage(f"{sender} sent a message that claims to be from {message.sender}.")
    if isinstance(message, SnapshotRequest):
        raise BadMessage(f"{sender} sent a request for a snapshot without the snapshot.")
    return message


def sign_fields(sender: str, frame: tuple[Any, ...]) -> tuple[int, str]:
    """Return the term and the leader in a frame with the tag :data:`SIGN`. Raises :class:`BadMessage`."""
    if len(frame) >= 3:
        term = frame[1]
        leader = frame[2]
        if type(term) is int and type(leader) is str:
            return term, leader
    raise BadMessage(f"{sender} sent a sign of life without a term and a leader.")


def needs_room(message: Message) -> TypeGuard[AppendRequest]:
    """Return whether processing a message needs disk space."""
    return isinstance(message, AppendRequest) and bool(message.entries)
