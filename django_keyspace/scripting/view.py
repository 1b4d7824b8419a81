"""A script's view of the store: one snapshot, and the script's own writes on top of it.

:class:`ViewTransaction` imitates an LMDB transaction, so the functions of ``apply.py`` and ``queries.py`` run on it unchanged.
It keeps their writes in memory, and records their reads as the conditions of the commit.

A *span* is a range of keys that a cursor has passed over: ``(low, high)``, both inclusive. An empty ``high`` means that it
has no upper bound. State is kept for each LMDB database by the ``id()`` of its handle.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.reads.queries import range_digest
from django_keyspace.store.records.record import deadline_of, revision_of

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment

type Condition = tuple[Any, ...]
_CHANGE_BYTES: Final = 128
_CHANGES_PER_CHECK: Final = 1_000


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
        """Set a key's new record, or None for a delete, and keep ``live_keys`` up to date."""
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
            key = (
                self._jumps[start]
                if start in self._jumps
                else _next_snapshot_key(cursor, key, forward, inclusive=False)
            )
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
        self.changed_bytes = self._change_count = 0
        self.check: Callable[[], None] = lambda: None
        self._changes: dict[int, _Changes] = {}
        self._read_keys: dict[int, set[bytes]] = {}
        self._read_spans: dict[int, list[tuple[bytes, bytes]]] = {}
        self._undo: list[Callable[[], None]] | None = None
        self._cleared: set[int] = set()
        self.watch(watched)

    def watch(self, db: Any) -> None:
        """Also record the reads of another LMDB database as conditions."""
        self._read_keys.setdefault(id(db), set())
        self._read_spans.setdefault(id(db), [])

    # --- LMDB's transaction interface

    def get(self, key: bytes, default: Any = None, db: Any = None) -> Any:
        """Return the record under a key: the script's own if it has written one, or else the snapshot's.

        Only a read of the snapshot is recorded as a condition, since other writers cannot affect the script's own changes.
        """
        changes = self._changes.get(id(db))
        if changes is not None and key in changes.records:
            record = changes.records[key]
            return default if record is None else record
        if id(db) in self._cleared:
            return default
        if self.is_watching and id(db) in self._read_keys:
            self._read_keys[id(db)].add(key)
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
        self._record_change(db, bytes(key), value)
        return True

    def delete(self, key: bytes, value: bytes = b"", db: Any = None) -> bool:
        """Delete a key. Returns whether it existed."""
        exists = self.peek(key, db) is not None
        if exists:
            self._record_change(db, bytes(key), None)
        return exists

    def cursor(self, db: Any = None) -> ViewCursor:
        """Return a cursor over a database."""
        return ViewCursor(self, db)

    def stat(self, db: Any = None) -> dict[str, int]:
        """Return LMDB's statistics, with the number of entries as the script sees it."""
        statistics: dict[str, int] = dict(self.base.stat(db))
        changes = self._changes.get(id(db))
        if changes is not None:
            for key, record in changes.records.items():
                statistics["entries"] += (record is not None) - (self.base.get(key, None, db) is not None)
        return statistics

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

    def _record_change(self, db: Any, key: bytes, record: bytes | None) -> None:
        """Record a write, or a delete if ``record`` is None. Within a savepoint, also record how to undo it."""
        changes = self._changes.get(id(db)) or self._changes.setdefault(id(db), _Changes())
        # Undoing puts back the script's earlier change of this key, or forgets the key if this is its first.
        if self._undo is not None:
            changed_records = changes.records
            self._undo.append(
                partial(changes.note, key, changed_records[key])
                if key in changed_records
                else partial(changes.forget, key)
            )
        if key not in changes.records:
            self.changed_bytes += len(key) + _CHANGE_BYTES
        changes.note(key, record)
        self._change_count += 1
        if not self._change_count % _CHANGES_PER_CHECK:
            self.check()

    # ------------------------------------------------------------------------------------------- for the cursor

    def neighbour(self, key: bytes | None, db: Any, *, forward: bool, inclusive: bool) -> bytes | None:
        """Return the next key in a direction, or None at the end.

        A ``key`` of None starts from the first or last key.
        """
        changes = self._changes.get(id(db))
        cursor = self.base.cursor(db=db)
        snapshot_key = None if id(db) in self._cleared else _next_snapshot_key(cursor, key, forward, inclusive)
        if changes is None:
            return snapshot_key
        # The next key is the nearer of two: the snapshot's next unchanged key, and the next key that the script has written.
        candidates = (
            changes.skip_changed(cursor, snapshot_key, forward),
            _next_changed_key(changes.live_keys, key, forward, inclusive),
        )
        return (min if forward else max)(filter(None, candidates), default=None)

    def note_span(self, low: bytes, high: bytes, db: Any) -> None:
        """Record a read of the keys from ``low`` to ``high``, inclusive. An empty ``high`` means no upper bound."""
        spans = self._read_spans.get(id(db))
        if spans is None or not self.is_watching or id(db) in self._cleared:
            return
        # A moving cursor reports one small span per step, so extend the previous span where possible.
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
        """Return conditions that hold while everything that the script has read is unchanged, each with its database.

        A key that was read must still be absent, or have the same revision. A span must still have the same digest.

        Arguments:
            environment: provides the database handles.
            database: number of a database that was watched.
            now_ms: the time of the snapshot: what was expired then counts as absent.
        """
        watched = environment.databases[database]
        spans = _merge_spans(self._read_spans[id(watched)])
        starts = [low for low, _ in spans]
        conditions: list[tuple[int, Condition]] = []
        for key in sorted(self._read_keys[id(watched)]):
            # Only the last span that starts at or before the key can contain it.
            span_index = bisect_right(starts, key) - 1
            if span_index >= 0:
                _, high = spans[span_index]
                if not high or key <= high:
                    continue  # the span's condition covers it
            record = self.base.get(key, None, watched)
            # A deadline of 0 means that the record never expires.
            if record is None or 0 < deadline_of(record)[0] <= now_ms:
                conditions.append((database, ("absent", key)))
            else:
                (revision,) = revision_of(record)
                conditions.append((database, ("revision", key, revision)))
        for low, high in spans:
            digest = range_digest(self.base, environment, now_ms, database, low, high)
            conditions.append((database, ("range", low, high, digest)))
        return conditions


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


def _next_snapshot_key(cursor: Any, key: bytes | None, forward: bool, inclusive: bool) -> bytes | None:
    """Move an LMDB cursor to the snapshot's next key after ``key``, or before it if not ``forward``. Returns None at the end.

    A ``key`` of None starts from the first or last key. With ``inclusive``, a forward step may return ``key`` itself.
    """
    if forward:
        if key is None or not key:
            has_key = cursor.first()
        else:
            has_key = cursor.set_range(key)
            if has_key and not inclusive and cursor.key() == key:
                has_key = cursor.next()
    elif key is None:
        has_key = cursor.last()
    else:
        # set_range() goes to the first key that is not below ``key``. If there is none, all keys are below it.
        has_key = cursor.prev() if cursor.set_range(key) else cursor.last()
    return bytes(cursor.key()) if has_key else None


def _next_changed_key(keys: Sequence[bytes], key: bytes | None, forward: bool, inclusive: bool) -> bytes | None:
    """Return the next of the sorted ``keys`` after ``key``, or before it if not ``forward``; None if there is none.

    A ``key`` of None starts from the first or last key. With ``inclusive``, a forward step may return ``key`` itself.
    """
    if key is None:
        index = 0 if forward else len(keys) - 1
    elif not forward:
        index = bisect_left(keys, key) - 1
    elif inclusive:
        index = bisect_left(keys, key)
    else:
        index = bisect_right(keys, key)
    return keys[index] if 0 <= index < len(keys) else None


def _merge_spans(spans: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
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
