"""The keys of a node's latest writes, for clients with the consistency level ``request``.

A client names the revision up to which it knows all changes, and learns which keys were written since. If the list
cannot answer that, the client drops everything that it holds. Nothing is noted until a client has asked.

The writer notes keys inside its transaction, so a reader in another thread finds all keys up to the revision that it sees.
"""

from __future__ import annotations

import secrets
from bisect import bisect_left
from operator import itemgetter
from typing import Any, Final

from django_keyspace.operations import BLOCKS, MODELS_BASE, WRITES, Call, named_keys

CHANGES_MAX: Final = 10_000
"""The list has between this many entries and twice as many."""
_CHANGE_NO_LIVE_RECORD: Final = BLOCKS | {"once", "sweep", "expire_sessions"}
"""Operations that only contain others, or delete what has expired."""
_REVISION: Final = itemgetter(0)

_Entry = tuple[int, int, bytes | None]
"""Revision, database and key. None stands for any key."""


class RecentChanges:
    """The changes of one open store.

    Attributes:
        identity: distinguishes this list from those of other nodes, restarts and snapshots.
        is_wanted: whether a client has asked for changes.
    """

    def __init__(self) -> None:
        self.identity = secrets.token_bytes(8)
        self.is_wanted = False
        self._entries: list[_Entry] = []
        self._complete_after = 0
        self._revision: int | None = None  # of the last commit that was noted

    def note(self, revision: int, call: Call) -> None:
        """Note an operation that is about to be applied."""
        name = call[0]
        if (
            not revision or name not in WRITES or name in _CHANGE_NO_LIVE_RECORD
        ):  # scripts try their writes at revision 0
            return
        entries = self._entries
        if entries and _REVISION(entries[-1]) > revision:  # their transaction was aborted
            entries = self._entries = entries[: bisect_left(entries, revision, key=_REVISION)]
        # Evictions count, too: a later delete of the key changes nothing, so it may have no revision.
        if name == "evict":
            entries += [(revision, database, key) for database, key in call[1]]
        elif (database := call[1]) < MODELS_BASE:
            keys = named_keys(call)
            if keys is None or len(keys) > CHANGES_MAX:
                entries.append((revision, database, None))
            else:
                entries += [(revision, database, key) for key in keys]
        if len(entries) > 2 * CHANGES_MAX:
            self._complete_after = max(self._complete_after, _REVISION(entries[-CHANGES_MAX - 1]))
            self._entries = entries[-CHANGES_MAX:]

    def commit(self, txn: Any, revision: int, is_only_writer: bool) -> None:
        """Commit a transaction. A gap in the revisions means that another process has written."""
        if self._revision is None or not (is_only_writer or revision == self._revision + 1):
            self._complete_after = revision
        self._revision = revision
        try:
            txn.commit()
        except BaseException:
            self._revision = None
            raise

    def since(self, identity: bytes, position: int, revision: int, database: int) -> list[bytes] | None:
        """Return the keys of a database that were written after ``position``, up to ``revision``; None if that is unknown."""
        self.is_wanted = True
        if identity != self.identity or position > revision:
            return None
        if position == revision:
            return []
        entries = self._entries  # read first: the writer raises the limit before it drops entries
        if revision > (self._revision or 0) or position < self._complete_after:
            return None
        start, end = (
            bisect_left(entries, position + 1, key=_REVISION),
            bisect_left(entries, revision + 1, key=_REVISION),
        )
        keys = {key for _, number, key in entries[start:end] if number == database}
        return None if None in keys else [key for key in keys if key is not None]
