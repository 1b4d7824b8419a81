"""Handles frames from other nodes: messages of the consensus core, signs of life, and those of early answers."""

from typing import Any, Final, TypeGuard

from django_keyspace.node.raft import (
    COMMANDS,
    AppendRequest,
    BadMessage,
    Entry,
    Message,
    SnapshotRequest,
    from_wire,
    to_wire,
)

RAFT: Final = "raft"
"""The tag of a frame that carries a message of the core."""
SIGN: Final = "sign"
"""The tag of a sign of life. The sender's term and leader follow."""

# The tags of the frames for early answers, which release 0.20.0 does not know.
ASK: Final = "get-ready"
READINESS: Final = "readiness"
OFFER: Final = "offer"
HELD: Final = "held"
FLUSH: Final = "flush"
WHERE: Final = "where"
END: Final = "end"
EARLY_FRAMES: Final = frozendict(
    {
        ASK: (str, int),  # from the leader: its term
        READINESS: (str, int, str),  # the reply: that term, and a word from holding.py
        OFFER: (str, int, int, bytes),  # from the leader: the term, index and data of a light entry
        HELD: (str, int, int),  # the reply: that term and index
        FLUSH: (str,),  # from a member on which a session read waits
        WHERE: (str, int),  # from an unsure member: the random number of its start
        END: (str, int, int, int),  # the reply: the leader's term, that number, and its last index
    }
)
"""The types in each of those frames, beginning with the tag's."""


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


def offer_as_append(sender: str, receiver: str, term: int, index: int, data: bytes) -> Message:
    """Return the append that brings an offered entry. Raises :class:`BadMessage`."""
    # A light entry never begins a term, and an offer carries no commit index.
    entries = (Entry(index, term, COMMANDS, data),)
    return from_wire(to_wire(AppendRequest(receiver, sender, term, index - 1, term, entries, 0)))


def needs_room(message: Message) -> TypeGuard[AppendRequest]:
    """Return whether processing a message needs disk space."""
    return isinstance(message, AppendRequest) and bool(message.entries)
