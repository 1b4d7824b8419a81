"""The core's interface to the durable log."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from .membership import Membership
from .messages import Entry, SnapshotMeta


class HardState(NamedTuple):
    """The state that a node must persist.

    Attributes:
        term: the highest term that it has seen.
        vote: the node that it voted for in that term, or an empty string.
        commit: how far it knew the log to be committed. Losing this costs nothing but time.
    """

    term: int = 0
    vote: str = ""
    commit: int = 0


class LogStorage(Protocol):
    """The durable part of the log. The core only reads it; the driver writes what :meth:`Raft.ready` hands out.

    All methods are called on the thread that calls the core. They show only durable data. The writes of a `Ready` must
    be visible here before it is reported as persisted. Indexes begin at 1; index 0 has term 0 and is always known.
    """

    def hard_state(self) -> HardState:
        """The last hard state that was written; read once, at the start."""

    def snapshot(self) -> SnapshotMeta:
        """Return the newest snapshot. It covers at least the entries before :meth:`first_index`.

        A new cluster starts with index 0, term 0 and the first membership. A joining node starts with no members.
        """

    def changes(self) -> Sequence[Entry]:
        """Return the membership entries after the snapshot, oldest first. Called once, at startup."""

    def first_index(self) -> int:
        """Index of the oldest entry that is kept; one more than the last if there is none."""

    def last_index(self) -> int:
        """Index of the newest entry, or of the snapshot if no entry follows it."""

    def term(self, index: int) -> int:
        """The term of an index between :meth:`first_index` - 1 and :meth:`last_index`."""

    def entries(self, low: int, high: int, bytes_max: int) -> Sequence[Entry]:
        """Return the entries from `low` to `high`, inclusive. Both must be in the log.

        Returns:
            A prefix of them with at most `bytes_max` bytes of :attr:`Entry.size_bytes`, but at least the first entry.
        """


def bootstrap_snapshot(membership: Membership) -> SnapshotMeta:
    """Return the snapshot with which each initial member of a cluster starts.

    Arguments:
        membership: the first voters, the same on all of them.
    """
    return SnapshotMeta(0, 0, membership)
