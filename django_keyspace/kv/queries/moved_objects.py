"""Finds the objects that a query missed because they moved in an index while it was reading.

A query holds no snapshot between its pages, so an entry can move from the unread part of an index to the part that was read.
If the store was written meanwhile, the pages are therefore listed again, all in one consistent read. An object that matched
throughout has an entry there. If the pages are too large for one read, the records are listed instead: their keys never move.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.kv.queries.planner import QueryPlan, Range
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Found
from django_keyspace.operations import PAGE_ROWS_MAX, Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import HEADER_BYTES, revision_of

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

LISTED_ROWS_MAX: Final = PAGE_ROWS_MAX * 4 // 5
"""The size of a page that is listed again. It leaves room for entries that have moved in."""
ATTEMPTS: Final = 3
"""How often a query tries to answer from an index that keeps changing, before it loads the objects."""
_RELISTED_BYTES_MAX: Final = 4 * 1024 * 1024
"""One read must not hold up a node for long. This is about 50,000 entries."""


@dataclass(slots=True)
class _Page:
    """A ``get_many`` or a ``list`` that a query has read.

    Attributes:
        keys: the keys that it found.
        covered: the part of its range that a listing has covered.
        rows: how many rows a listing asks for when it is repeated.
    """

    call: Call
    keys: list[bytes]
    covered: Range | None
    rows: int

    def repeated(self) -> Call:
        """Return the call that reads the page again."""
        if self.covered is None:
            return self.call
        *arguments, _, with_values = self.call
        return *arguments, self.rows, with_values

    def rows_in(self, answer: Any) -> list[Found] | None:
        """Return the rows that the page has now; None if there are more than the call has asked for."""
        if self.covered is None:
            _, _, keys = self.call
            return [(key, value) for key, value in zip(keys, answer, strict=True) if value]
        listed, more = answer
        rows = [(key, value) for key, value in listed if self.covered.covers(key)]
        return None if more and len(rows) == len(listed) else rows


class MoveTracker:
    """Reads the pages of one query, and remembers them.

    Attributes:
        saw_writes: whether the store was written between two pages.
        outdated: the keys of objects whose entry did not fit their record.
        pages_changed: whether a page had other keys when it was read again.
        skipped: the parts of an index that an offset has passed over, each with the number of keys that it seemed to have.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage, self.database = storage, storage.database
        self.saw_writes = self.pages_changed = False
        self.skipped: list[tuple[QueryPlan, int]] = []
        self.outdated: list[bytes] = []
        self._start: int | None = None
        """The store's revision at the first page."""
        self._pages: list[_Page] = []
        self._filtered: set[bytes] = set()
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

    def read_many(self, calls: list[Call]) -> Steps[list[Any]]:
        """Return the results of several reads, which all see one state of the store."""
        answers = []
        batch = (yield from self.read("batch", calls)) if len(calls) > 1 else [("unsent", None)] * len(calls)
        for call, (status, answer) in zip(calls, batch, strict=True):
            # A read that failed in the batch raises its error when it is sent alone.
            answers.append(answer if status == "ok" else (yield from self.read(*call)))
        return answers

    def read_with_pages(self, calls: list[Call]) -> Steps[list[Any]]:
        """Like :meth:`read_many`, and update :attr:`pages_changed` for that state."""
        answers = yield from self.read_many(calls + [page.repeated() for page in self._pages])
        self._compare(answers[len(calls) :])
        return answers[: len(calls)]

    def remember(self, call: Call, rows: Sequence[Found], covered: Range | None, drops_results: bool) -> None:
        """Remember a ``get_many``, or a ``list`` and the range that it has covered, with the rows that the query used.

        Arguments:
            drops_results: the page belongs to a part of the query with a filter of its own. An object can then slip
                between the parts without any change to its entry.
        """
        if drops_results:
            self._filtered.update(key for key, _ in rows)
        if rows:
            key, record = rows[-1]
            self._bytes += len(rows) * (len(key) + len(record))
        self._pages.append(_Page(call, [key for key, _ in rows], covered, len(rows) * 9 // 8 + 2))

    def missed(self, where: Term, seen: Container[bytes]) -> Steps[list[Found]]:
        """Return the objects that were written during the query, match, and are not among those seen."""
        storage = self._storage
        if not self.saw_writes and not self.outdated:
            return []
        listed = (yield from self._list_again()) if self.saw_writes else []
        if listed is None:
            found = yield from self._scan(seen)
        else:
            prefix = storage.meta.record_prefix
            suspects = [
                key[len(prefix) :] if key.startswith(prefix) else value[HEADER_BYTES:]
                for key, value in listed
                if key in self._filtered or self._is_new(value)
            ]
            keys = [key for key in dict.fromkeys([*self.outdated, *suspects]) if key not in seen]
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

    def _list_again(self) -> Steps[list[Found] | None]:
        """Return the rows that are on the pages now; None if one read cannot cover them."""
        while not self.needs_scan:
            listed = self._compare((yield from self.read_many([page.repeated() for page in self._pages])))
            grown = [page for page, rows in zip(self._pages, listed, strict=True) if rows is None]
            if not grown:
                return [row for rows in listed for row in rows or ()]
            for page in grown:
                if page.rows >= PAGE_ROWS_MAX:
                    return None
                page.rows = min(8 * page.rows, PAGE_ROWS_MAX)
        return None

    def _compare(self, answers: list[Any]) -> list[list[Found] | None]:
        listed = [page.rows_in(answer) for page, answer in zip(self._pages, answers, strict=True)]
        for page, rows in zip(self._pages, listed, strict=True):
            self.pages_changed |= rows is None or [key for key, _ in rows] != page.keys
        return listed

    def _scan(self, seen: Container[bytes]) -> Steps[list[Found]]:
        prefix = self._storage.meta.record_prefix
        found: list[Found] = []
        last: bytes | None = b""
        while last is not None:
            rows, last = yield from self._storage.page(prefix, last)
            written = [(key[len(prefix) :], record) for key, record in rows if self._is_new(record)]
            found += [each for each in written if each[0] not in seen]
        return found
