"""Finds the objects that a query missed because they moved in an index while it was reading.

A query holds no snapshot between its pages, so an entry can move from the unread part of an index to the part that was read.
If the store was written meanwhile, the pages are therefore listed again, all in one consistent read. An object that matched
throughout has an entry there. If the pages are too large for one read, the records are listed instead: their keys never move.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Found
from django_keyspace.operations import PAGE_ROWS_MAX, Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import HEADER_BYTES, revision_of

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

LISTED_ROWS_MAX: Final = PAGE_ROWS_MAX * 4 // 5
"""The size of a page that is listed again. It leaves room for entries that have moved in."""
_SPARE_ROWS: Final = 20
_RELISTED_BYTES_MAX: Final = 4 * 1024 * 1024
"""One read must not hold up a node for long. This is about 50,000 entries."""


class MoveTracker:
    """Reads the pages of one query, and remembers them.

    Attributes:
        saw_writes: whether the store was written between two pages.
        outdated: the keys of objects whose entry did not fit their record.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self.saw_writes = False
        self.outdated: list[bytes] = []
        self._start: int | None = None
        """The store's revision at the first page."""
        self._pages: list[tuple[Call, bytes | None]] = []
        self._bytes = 0

    @property
    def needs_scan(self) -> bool:
        """Whether objects may have moved, and the pages are too large to list again."""
        return self.saw_writes and self._bytes > _RELISTED_BYTES_MAX

    def read(self, *call: Any) -> Steps[Any]:
        """Return the result of a read, and note the state of the store that it saw."""
        answer, revision, *_ = yield from ops.safe_read(call)
        if self._start is None:
            self._start = revision
        self.saw_writes |= revision != self._start
        return answer

    def remember(self, call: Call, rows: Sequence[Found], end: bytes | None = None) -> None:
        """Remember a ``get_many`` or a ``list``, with the rows that the query used.

        Arguments:
            end: the key up to which a listing has covered its range; None for the end of the prefix.
        """
        if rows:
            key, record = rows[-1]
            self._bytes += len(rows) * (len(key) + len(record))
        if call[0] == "list":
            _, database, prefix, start_key, skip, forward, _, _ = call
            row_limit = min(len(rows) * 5 // 4 + _SPARE_ROWS, PAGE_ROWS_MAX)
            call = ("list", database, prefix, start_key, skip, forward, row_limit, True)
        self._pages.append((call, end))

    def missed(self, where: Term, seen: Container[bytes]) -> Steps[list[Found]]:
        """Return the objects that were written during the query, match, and are not among those seen."""
        storage = self._storage
        if not self.saw_writes and not self.outdated:
            return []
        listed = (yield from self._list_again()) if self.saw_writes else []
        if listed is None:
            found = yield from self._scan(seen)
        else:
            keys = [key for key in dict.fromkeys([*self.outdated, *listed]) if key not in seen]
            records = yield from storage.read_many(keys)
            found = [
                (key, record) for key, record in zip(keys, records, strict=True) if record and self._is_new(record)
            ]
        if storage.schema.known.unfilled:
            found = yield from storage.filled(found)
        passes = storage.evaluator(where)
        return [each for each in found if passes(storage.current_data(each[1]))]

    def _is_new(self, record: bytes) -> bool:
        return int(revision_of(record)[0]) > (self._start or 0)

    def _list_again(self) -> Steps[list[bytes] | None]:
        """Return the keys of the objects that are on the pages now; None if one read cannot cover them."""
        if self.needs_scan:
            return None
        answers = yield from self.read("batch", [call for call, _ in self._pages])
        prefix = self._storage.meta.record_prefix
        keys = []
        for (call, end), (status, answer) in zip(self._pages, answers, strict=True):
            if status != "ok":
                return None
            if call[0] == "list":
                *_, forward, _, _ = call
                rows, more = answer
                if more:
                    last_key, _ = rows[-1]
                    if end is None or (last_key < end if forward else last_key > end):
                        return None
            else:
                _, _, read_keys = call
                rows = zip(read_keys, answer, strict=True)
            keys += [key[len(prefix) :] if key.startswith(prefix) else row[HEADER_BYTES:] for key, row in rows if row]
        return keys

    def _scan(self, seen: Container[bytes]) -> Steps[list[Found]]:
        prefix = self._storage.meta.record_prefix
        found: list[Found] = []
        last: bytes | None = b""
        while last is not None:
            rows, last = yield from self._storage.page(prefix, last)
            written = [(key[len(prefix) :], record) for key, record in rows if self._is_new(record)]
            found += [each for each in written if each[0] not in seen]
        return found
