"""A script's view of the store: one snapshot, and the script's own writes on top of it.

:class:`ViewTransaction` imitates an LMDB transaction, so the functions of ``apply.py`` and ``queries.py`` run on it unchanged.
It keeps their writes in memory, and records their reads as the conditions of the commit.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.reads.queries import range_digest
from django_keyspace.store.records.record import deadline_of, revision_of

if TYPE_CHECKING:
    from django_keyspace.store.environment import Environment

Condition = tuple[Any, ...]
_CHANGE_BYTES: Final = 128
_NOTES_PER_CHECK: Final = 1_000


class _Changes:
    """The script's writes to one LMDB database.

    Attributes:
        records: the new record of each key, or None if the key was deleted.
        live_keys: the keys that were not deleted, sorted.
    """

    __slots__ = ("_jumps", "live_keys", "records")

    def __init__(self) -> None:
        self.records: dict[bytes, bytes | None] = {}
        self.live_keys: list[bytes] = []
        self._jumps: dict[tuple[bytes, bool], bytes | None] = {}

    def note(self, key: bytes, record: bytes | None) -> None:
        was_live = self.records.get(key) is not None
        if record is not None and not was_live:
            insort(self.live_keys, key)
        elif record is None and was_live:
            del self.live_keys[bisect_left(self.live_keys, key)]
        self.records[key] = record

    def forget(self, key: bytes) -> None:
        """Discard the change to a key, so that the snapshot's record is visible again."""
        self.note(key, None)
        del self.records[key]
        self._jumps.clear()

    def skip_changed(self, cursor: Any, key: bytes | None, forward: bool) -> bytes | None:
        """Return the first key of the snapshot, from ``key`` on, that the script has not changed.

        The result is remembered for each skipped key. Without that, draining a queue would take quadratic time.
        """
        skipped = []
        while key is not None and key in self.records:
            skipped.append(start := (key, forward))
            key = self._jumps[start] if start in self._jumps else _step(cursor, key, forward, inclusive=False)
        self._jumps.update(dict.fromkeys(skipped, key))
        return key


class ViewTransaction:
    """A transaction that keeps its writes in memory.

    Arguments:
        base: a read transaction of LMDB: the snapshot.
        watched: the LMDB database whose reads become conditions.

    Attributes:
        is_watching: False while reads need not be recorded, because the result does not depend on them.
        changed_bytes: the memory for the keys that were written or deleted, without their records.
        check: called at intervals during writes, so that it can stop one that deletes very many keys.
    """

    def __init__(self, base: Any, watched: Any) -> None:
        self.base = base
        self.is_watching = True
        self.changed_bytes = self._notes = 0
        self.check: Callable[[], None] = lambda: None
        self._changes: dict[int, _Changes] = {}
        self._seen: dict[int, set[bytes]] = {}
        self._spans: dict[int, list[tuple[bytes, bytes]]] = {}
        self._undo: list[Callable[[], None]] | None = None
        self._cleared: set[int] = set()
        self.watch(watched)

    def watch(self, db: Any) -> None:
        """Also record the reads of another LMDB database as conditions."""
        self._seen.setdefault(id(db), set())
        self._spans.setdefault(id(db), [])

    # --- LMDB's transaction interface

    def get(self, key: bytes, default: Any = None, db: Any = None) -> Any:
        """Return the record under a key."""
        changes = self._changes.get(id(db))
        if changes is not None and key in changes.records:
            record = changes.records[key]
            return default if record is None else record
        if id(db) in self._cleared:
            return default
        if self.is_watching and id(db) in self._seen:
            self._seen[id(db)].add(key)
        return self.base.get(key, default, db)

    def put(
        self,
        key: bytes,
        value: bytes,
        dupdata: bool = True,
        overwrite: bool = True,
        append: bool = False,
        db: Any = None,
    ) -> bool:
        """Write a record."""
        self._note(db, bytes(key), value)
        return True

    def delete(self, key: bytes, value: bytes = b"", db: Any = None) -> bool:
        """Delete a key. Returns whether it existed."""
        is_there = self.peek(key, db) is not None
        if is_there:
            self._note(db, bytes(key), None)
        return is_there

    def cursor(self, db: Any = None) -> ViewCursor:
        """Return a cursor over a database."""
        return ViewCursor(self, db)

    def stat(self, db: Any = None) -> dict[str, int]:
        """Return LMDB's statistics, with the number of entries as the script sees it."""
        figures: dict[str, int] = dict(self.base.stat(db))
        changes = self._changes.get(id(db))
        if changes is not None:
            for key, record in changes.records.items():
                figures["entries"] += (record is not None) - (self.base.get(key, None, db) is not None)
        return figures

    def peek(self, key: bytes, db: Any) -> bytes | None:
        """Like :meth:`get`, but do not record the read."""
        changes = self._changes.get(id(db))
        if changes is not None and key in changes.records:
            return changes.records[key]
        record: bytes | None = None if id(db) in self._cleared else self.base.get(key, None, db)
        return record

    def clear(self, db: Any) -> None:
        """Hide all records of a database from later reads, without visiting them."""
        if self._undo is not None:
            self._undo.append(partial(self._restore, set(self._cleared), dict(self._changes)))
        self._cleared.add(id(db))
        self._changes.pop(id(db), None)

    def _restore(self, cleared: set[int], changes: dict[int, _Changes]) -> None:
        self._cleared = cleared
        self._changes = changes

    def begin_savepoint(self) -> None:
        """Start recording how to undo writes."""
        self._undo = []

    def end_savepoint(self, *, commit: bool) -> None:
        """Keep or undo the writes since :meth:`begin_savepoint`."""
        while self._undo and not commit:
            self._undo.pop()()
        self._undo = None

    def _note(self, db: Any, key: bytes, record: bytes | None) -> None:
        changes = self._changes.get(id(db)) or self._changes.setdefault(id(db), _Changes())
        if self._undo is not None:
            old = changes.records
            self._undo.append(partial(changes.note, key, old[key]) if key in old else partial(changes.forget, key))
        if key not in changes.records:
            self.changed_bytes += len(key) + _CHANGE_BYTES
        changes.note(key, record)
        self._notes += 1
        if not self._notes % _NOTES_PER_CHECK:
            self.check()

    # ------------------------------------------------------------------------------------------- for the cursor

    def neighbour(self, key: bytes | None, db: Any, *, forward: bool, inclusive: bool) -> bytes | None:
        """Return the next key in a direction, or None at the end.

        A ``key`` of None starts from the first or last key.
        """
        changes = self._changes.get(id(db))
        cursor = self.base.cursor(db=db)
        stored = None if id(db) in self._cleared else _step(cursor, key, forward, inclusive)
        if changes is None:
            return stored
        candidates = changes.skip_changed(cursor, stored, forward), _nearest(changes.live_keys, key, forward, inclusive)
        return (min if forward else max)(filter(None, candidates), default=None)

    def note_span(self, low: bytes, high: bytes, db: Any) -> None:
        """Record a read of the keys from ``low`` to ``high``, inclusive. An empty ``high`` means no upper bound."""
        spans = self._spans.get(id(db))
        if spans is None or not self.is_watching or id(db) in self._cleared:
            return
        if spans:
            last_low, last_high = spans[-1]
            starts_before_its_end = not last_high or low <= last_high
            ends_after_its_start = not high or high >= last_low
            if starts_before_its_end and ends_after_its_start:  # it overlaps the previous span
                joined_high = max(high, last_high) if high and last_high else b""
                spans[-1] = min(low, last_low), joined_high
                return
        spans.append((low, high))

    # ------------------------------------------------------------------------------------------- what was read

    def conditions(self, environment: Environment, database: int, now_ms: int) -> list[tuple[int, Condition]]:
        """Return conditions that hold while everything that the script has read is unchanged.

        Arguments:
            environment: provides the database handles.
            database: number of a database that was watched.
            now_ms: the time of the snapshot: what was expired then counts as absent.
        """
        watched = environment.databases[database]
        spans = _merged(self._spans[id(watched)])
        starts = [low for low, _ in spans]
        found: list[tuple[int, Condition]] = []
        for key in sorted(self._seen[id(watched)]):
            at = bisect_right(starts, key) - 1
            if at >= 0:
                _, high = spans[at]
                if not high or key <= high:
                    continue  # the span's condition covers it
            record = self.base.get(key, None, watched)
            if record is None or 0 < deadline_of(record)[0] <= now_ms:
                found.append((database, ("absent", key)))
            else:
                (revision,) = revision_of(record)
                found.append((database, ("revision", key, revision)))
        for low, high in spans:
            digest = range_digest(self.base, environment, now_ms, database, low, high)
            found.append((database, ("range", low, high, digest)))
        return found


class ViewCursor:
    """A cursor over a :class:`ViewTransaction`, with only the methods that ``apply.py`` and ``queries.py`` use."""

    def __init__(self, view: ViewTransaction, db: Any) -> None:
        self._view = view
        self._db = db
        self._key: bytes | None = None

    def key(self) -> bytes:
        """Return the current key, or empty bytes."""
        return self._key or b""

    def value(self) -> bytes:
        """Return the current record."""
        return (self._view.peek(self._key, self._db) if self._key is not None else None) or b""

    def first(self) -> bool:
        """Move to the first key."""
        return self._go_forward(b"", None, inclusive=True)

    def set_range(self, key: bytes) -> bool:
        """Move to the first key that is not below ``key``."""
        return self._go_forward(key, key, inclusive=True)

    def next(self) -> bool:
        """Move to the next key."""
        return self._go_forward(self._key or b"", self._key, inclusive=False)

    def last(self) -> bool:
        """Move to the last key."""
        return self._go_back(None)

    def prev(self) -> bool:
        """Move to the previous key, or to the last one if the cursor has no position."""
        return self._go_back(self._key)

    def iternext(self, keys: bool = True, values: bool = False) -> Iterator[Any]:
        """Yield the keys from the current one on, their records, or pairs of both."""
        return self._iterate(self.next, keys, values)

    def iterprev(self, keys: bool = True, values: bool = False) -> Iterator[Any]:
        """Like :meth:`iternext`, in descending order."""
        return self._iterate(self.prev, keys, values)

    def _iterate(self, step: Callable[[], bool], keys: bool, values: bool) -> Iterator[Any]:
        while self._key is not None:
            if keys and values:
                yield self._key, self.value()
            elif keys:
                yield self._key
            else:
                yield self.value()
            step()

    def pop(self, key: bytes) -> bytes | None:
        """Delete a key, and return its record."""
        record: bytes | None = self._view.get(key, None, self._db)
        self._view.delete(key, db=self._db)
        return record

    def delete(self) -> bool:
        """Delete the current key, and move to the next. Returns whether there was one."""
        if self._key is None:
            return False
        deleted = self._view.delete(self._key, db=self._db)
        self.next()
        return deleted

    def put(self, key: bytes, record: bytes, overwrite: bool = True) -> bool:
        """Write a record. Returns False if the key exists and must not be overwritten."""
        return (overwrite or self._view.peek(key, self._db) is None) and self._view.put(key, record, db=self._db)

    def putmulti(self, items: Iterable[tuple[bytes, bytes]]) -> None:
        """Write records."""
        for key, record in items:
            self._view.put(key, record, db=self._db)

    def close(self) -> None:
        """No-op, for compatibility with LMDB's cursors."""

    def _go_forward(self, low: bytes, key: bytes | None, *, inclusive: bool) -> bool:
        self._key = self._view.neighbour(key, self._db, forward=True, inclusive=inclusive)
        self._view.note_span(low, self._key or b"", self._db)
        return self._key is not None

    def _go_back(self, key: bytes | None) -> bool:
        self._key = self._view.neighbour(key, self._db, forward=False, inclusive=False)
        self._view.note_span(self._key or b"", key or b"", self._db)
        return self._key is not None


def _step(cursor: Any, key: bytes | None, forward: bool, inclusive: bool) -> bytes | None:
    """Return the key of the snapshot that is next to ``key``."""
    if forward:
        if key is None or not key:
            found = cursor.first()
        else:
            found = cursor.set_range(key)
            if found and not inclusive and cursor.key() == key:
                found = cursor.next()
    elif key is None:
        found = cursor.last()
    else:
        found = cursor.prev() if cursor.set_range(key) else cursor.last()
    return bytes(cursor.key()) if found else None


def _nearest(keys: Sequence[bytes], key: bytes | None, forward: bool, inclusive: bool) -> bytes | None:
    """Return the changed key that is next to ``key``."""
    if key is None:
        at = 0 if forward else len(keys) - 1
    elif not forward:
        at = bisect_left(keys, key) - 1
    elif inclusive:
        at = bisect_left(keys, key)
    else:
        at = bisect_right(keys, key)
    return keys[at] if 0 <= at < len(keys) else None


def _merged(spans: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Sort spans, and merge those that overlap."""
    merged: list[tuple[bytes, bytes]] = []
    for low, high in sorted(spans):
        if merged:
            last_low, last_high = merged[-1]
            if not last_high or low <= last_high:
                merged[-1] = last_low, max(high, last_high) if high and last_high else b""
                continue
        merged.append((low, high))
    return merged
