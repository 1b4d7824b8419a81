"""The marked records of one database, and the list of its revoked keys."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from django_keyspace.node.leases.popularity import Popularity
from django_keyspace.operations.leases import MARKS_MAX

REVOKED_KEPT: Final = 2_000
"""A client that has missed more revocations than this may have to drop all its copies (rule 8)."""


@dataclass(slots=True)
class Mark:
    """A record that clients may copy.

    Attributes:
        last_write: the number of the last write that was accepted before the mark was made.
        version: the record's first bytes. It is empty until the mark is first handed out.
        deadline_ms: the record's deadline; 0 for none.
        size_bytes: the size of the key and the record.
        is_used: whether a client has read the record since the marks were last aged.
    """

    last_write: int
    version: bytes = b""
    deadline_ms: int = 0
    size_bytes: int = 0
    is_used: bool = True


class Marks:
    """One database's marks within one epoch.

    Attributes:
        epoch: the random name of its list of revoked keys.
        by_key: the marks.
        leased_until_ms: for each revoked key, when the last lease on its copies ends. Oldest first.
        leases_end_ms: when the last lease that was granted on this database ends, with the margin for drift.
        count_max: the most marks that this database may have.
    """

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.by_key: dict[bytes, Mark] = {}
        self.leased_until_ms: dict[bytes, int] = {}
        self.leases_end_ms = 0
        self.count_max = MARKS_MAX
        self.popularity = Popularity()
        self.position = 0
        self._revoked: list[bytes] = []

    def revoked_since(self, epoch: int, position: int) -> Sequence[bytes] | None:
        """Return the keys that were revoked after a client's position, or None if they are not known."""
        missed = self.position - position
        if epoch != self.epoch or not 0 <= missed <= len(self._revoked):
            return None
        return self._revoked[-missed:] if missed else ()

    def revoke(self, key: bytes, *, may_be_in_use: bool) -> Mark:
        """Remove a key's mark, and return it. If it was handed out, later grants list the key."""
        mark = self.by_key[key]
        if mark.version:
            self._revoked.append(key)
            self.position += 1
            if len(self._revoked) > 2 * REVOKED_KEPT:
                del self._revoked[:-REVOKED_KEPT]
            if may_be_in_use:
                self.leased_until_ms.pop(key, None)  # so that it moves to the end
                self.leased_until_ms[key] = self.leases_end_ms
        # This comes last, so that eviction on another thread always finds the key in one of the two.
        del self.by_key[key]
        return mark

    def forget_ended_leases(self, now_ms: int) -> None:
        """Forget the revoked keys that no client can still read from memory."""
        ended_keys = []
        for key, until_ms in self.leased_until_ms.items():
            if until_ms > now_ms:
                break
            ended_keys.append(key)
        for key in ended_keys:
            del self.leased_until_ms[key]
