"""The unit of writing to a node's journal."""

from collections.abc import Sequence
from typing import NamedTuple

from django_keyspace.node.raft.messages import Entry
from django_keyspace.node.raft.storage import HardState


class Batch(NamedTuple):
    """The changes that one step of the Raft core needs to make durable.

    Attributes:
        hard_state: the new hard state, or None if it is unchanged.
        entries: consecutive entries. They replace the log from the first one's index on.
        may_use_reserve: whether the batch may use the reserved space if the disk is full.
    """

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    may_use_reserve: bool = False
