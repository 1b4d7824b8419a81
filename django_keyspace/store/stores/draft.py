"""The draft: the changes of a leader's light entries, kept in memory above its store until they are applied.

A leader answers a cache's write before the entry is committed, so it needs the result before the store has it. It gets
that from a *trial*, which runs the store's own code on a stand-in for the write transaction. An entry is *light* if its
trial succeeds. That requires that it finds rows only by their keys, and uses no lock, model, non-evictable record or
value in pieces. So losing a light entry can only make evictable records outdated. Any other entry is *ordinary*.

All entries between the store and the end of the draft are light. The leader sees to that.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Never

from django_keyspace.exceptions import KeyspaceError, TooStale
from django_keyspace.operations import MODELS_BASE, Call, unwrap_once
from django_keyspace.store.environment.environment import META_OVERLAY, Environment
from django_keyspace.store.records.record import FLAGS_AT, Flag
from django_keyspace.store.stores.replicated import ReplicatedStore
from django_keyspace.store.tables.write_transaction import WriteContext

type Rows = dict[tuple[int, bytes], bytes | None]
"""The new value of each changed row, or None for a deleted one, by the number of its table and its key."""

DEADLINES: Final = -1
SESSIONS: Final = -2
"""The numbers of the other two tables that a light entry may change. A database has its own number."""
_EVICTABLE: Final = int(Flag.EVICTABLE)
_KINDS: Final = int(Flag.EVICTABLE | Flag.LEASE | Flag.PAGED)
"""Of these flags, the records of a light entry have only the first."""


class DraftedEntry(NamedTuple):
    """A light entry that is not applied yet, with its changes and results. ``written_bytes`` is as in ``WriteContext``."""

    index: int  # type: ignore[assignment]  # tuple.index is not needed here
    log_ms: int
    rows: Rows
    results: list[Any]
    written_bytes: int

    def has_results(self, results: list[Any]) -> bool:
        """Return whether these are the drafted results. Errors are compared by their class and message."""
        return results == self.results or repr(results) == repr(self.results)


class _Entry(NamedTuple):
    """An entry on trial: see ``replicated.LogEntry``."""

    index: int  # type: ignore[assignment]  # tuple.index is not needed here
    log_ms: int
    calls: Sequence[Call]
    version: int


class _NotLight(Exception):
    """Ends a trial. It is no ``KeyspaceError``, which an operation would return as its result."""


def tables_of(environment: Environment) -> dict[Any, int]:
    """Return the number of each table that a light entry may change, by its handle."""
    tables = {handle: number for number, handle in environment.databases.items() if number < MODELS_BASE}
    tables[environment.deadlines] = DEADLINES
    tables[environment.sessions] = SESSIONS
    return tables


class Draft:
    """The light entries of one leadership that are not applied yet. Only the node's event loop may use it.

    Trials see all of its entries. Reads see only the *answered* ones, since the others may still be lost.

    Attributes:
        entries: oldest first.
        answered_index, answered_ms: the index and the log time of the last answered entry, or 0.
        is_ahead: whether that entry is still in the draft.
        databases: includes every database that the entries change.
        written_bytes: about how much they will add to the store.
    """

    def __init__(self) -> None:
        self.entries: deque[DraftedEntry] = deque()
        self.answered_index = self.answered_ms = self.written_bytes = 0
        self.is_ahead = False
        self.databases: set[int] = set()
        self._unanswered: deque[DraftedEntry] = deque()
        self._rows: Rows = {}
        self._answered_rows: Rows = {}
        self._removed_entries = 0  # since the rows were last collected
        self._is_abandoned = False
        # The context of the last trial, if the next may continue with it and its cached sessions.
        self._context: WriteContext | None = None
        self._stand_in: _TrialEnvironment | None = None

    def add(self, store: ReplicatedStore, log_ms: int, calls: Sequence[Call], version: int) -> DraftedEntry | None:
        """Try the next entry of the log, and add it if it is light. Otherwise return None, and change nothing.

        An entry also counts as ordinary if the store would have to measure its fill, and perhaps evict, before it.
        """
        entry = None
        try:
            if self._context is not None and len(calls) == 1:
                entry = self._try_counter(self._context, store, log_ms, calls, version)
            if entry is None:
                entry = store.read_transaction("draft", partial(self._try_above_store, store, log_ms, calls, version))
        except _NotLight, KeyspaceError:
            return None
        self.entries.append(entry)
        self._unanswered.append(entry)
        self._rows.update(entry.rows)
        self.written_bytes += entry.written_bytes
        return entry

    def _try_counter(
        self, context: WriteContext, store: ReplicatedStore, log_ms: int, calls: Sequence[Call], version: int
    ) -> DraftedEntry | None:
        """Fast path: the draft usually has a busy counter and its session, which saves a transaction. Otherwise, return None."""
        write = unwrap_once(calls[0])
        if write[0] != "incr" or (write[1], write[2]) not in self._rows:
            return None
        try:
            return self._run(context, _OnlyLight(), store, _Entry(context.revision + 1, log_ms, calls, version))
        except _NotLight:
            return None

    def _try_above_store(
        self,
        store: ReplicatedStore,
        log_ms: int,
        calls: Sequence[Call],
        version: int,
        txn: Any,
        environment: Environment,
    ) -> DraftedEntry:
        """Run an entry above a read transaction of the store. Raises :class:`_NotLight`."""
        stand_in = self._stand_in_for(environment)
        context = self._context or self._new_context(txn, environment, stand_in)
        return self._run(context, txn, store, _Entry(context.revision + 1, log_ms, calls, version))

    def _run(self, context: WriteContext, txn: Any, store: ReplicatedStore, entry: _Entry) -> DraftedEntry:
        # A failed trial may have changed the context and its sessions, so only a successful one passes it on.
        self._context = None
        stand_in: Any = context.environment
        trial = context.txn = _Trial(txn, stand_in, self._rows, self.databases)
        context.written_bytes = 0
        results = store.apply_entry(context, entry)
        if self.written_bytes + context.written_bytes >= store.room_bytes:
            raise _NotLight
        self._context = context
        return DraftedEntry(context.revision, context.log_time_ms, trial.rows, results, context.written_bytes)

    def _stand_in_for(self, environment: Environment) -> _TrialEnvironment:
        stand_in = self._stand_in
        # A store that was reopened or replaced has new handles.
        if stand_in is None or stand_in.databases is not environment.databases:
            stand_in = self._stand_in = _TrialEnvironment(environment)
            self._context = None
        return stand_in

    def _new_context(self, txn: Any, environment: Environment, stand_in: Any) -> WriteContext:
        """Return a context at the end of the draft."""
        meta = environment.read_meta(txn)
        has_overlay = bool(meta.flags & META_OVERLAY)
        if not self.entries:
            return WriteContext(txn, stand_in, meta.log_ms, meta.revision, has_overlay)
        last = self.entries[-1]
        return WriteContext(txn, stand_in, last.log_ms, last.index, has_overlay)

    def answer_next(self, index_max: int) -> DraftedEntry | None:
        """Show the oldest unanswered entry to reads and return it, unless there is none up to this index."""
        unanswered = self._unanswered
        if not unanswered or unanswered[0].index > index_max:
            return None
        entry = unanswered.popleft()
        self._answered_rows.update(entry.rows)
        self.answered_index = entry.index
        self.answered_ms = entry.log_ms
        self.is_ahead = True
        return entry

    def remove_first(self) -> DraftedEntry:
        """Remove and return the oldest entry, which the store has applied."""
        entry = self.entries.popleft()
        if self._unanswered and self._unanswered[0] is entry:
            self._unanswered.popleft()
            # It was committed before all voters held it. The rows of earlier entries must not hide it from reads.
            self._answered_rows.update(entry.rows)
        self.written_bytes -= entry.written_bytes
        self.is_ahead = self.answered_index > entry.index
        # Its rows may stay for now. They equal the store's until an ordinary entry follows, which empties the draft.
        self._removed_entries += 1
        if self._removed_entries >= len(self.entries):
            self._collect_rows()
        if not self.entries:
            self._context = None
        return entry

    def _collect_rows(self) -> None:
        """Keep only the rows of the remaining entries."""
        self._removed_entries = 0
        self._rows = {}
        self._answered_rows = {}
        for entry in self.entries:
            self._rows.update(entry.rows)
            if entry.index <= self.answered_index:
                self._answered_rows.update(entry.rows)
        self.databases = {table for table, _ in self._rows if table >= 0}

    def abandon(self) -> None:
        """Note that the leadership has ended. The store may then get other entries in place of these."""
        self._is_abandoned = True

    def has_answered(self, database: int, keys: Iterable[bytes]) -> bool:
        """Return whether an answered entry may have changed one of these records."""
        return any((database, key) in self._answered_rows for key in keys)

    def read[T](self, do: Callable[[Any, Environment], T], txn: Any, environment: Environment) -> tuple[T, int]:
        """Call a function on a read transaction with the answered entries above it. It must find records by their keys.

        Returns:
            The function's result, and the index of the state that it has seen.
        Raises:
            TooStale: the draft was abandoned, and the store lacks its answered entries.
        """
        revision = environment.read_meta(txn).revision
        # The applier's thread commits before the entries are removed here, so the store may be the newer of the two.
        if revision >= self.answered_index:
            return do(txn, environment), revision
        if self._is_abandoned:
            raise TooStale("The node has lost its leadership during this read. Ask another node.")
        tables = self._stand_in_for(environment).tables
        return do(_AnsweredRows(txn, tables, self._answered_rows), environment), self.answered_index


class _AnsweredRows:
    """Stands in for the transaction of a read by key."""

    __slots__ = ("_rows", "_tables", "_txn")

    def __init__(self, txn: Any, tables: dict[Any, int], rows: Rows) -> None:
        self._txn = txn
        self._tables = tables
        self._rows: dict[Any, bytes | None] = rows

    def get(self, key: bytes, default: None = None, db: Any = None) -> Any:
        address = self._tables.get(db), key
        return self._rows[address] if address in self._rows else self._txn.get(key, None, db)

    def cursor(self, db: Any) -> Any:
        """Return a cursor of the store. Such a read needs one only for pieces and pages, which no light entry changes."""
        return self._txn.cursor(db)


class _OnlyLight:
    """Ends the trial when an operation uses an attribute that a stand-in lacks."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Never:
        raise _NotLight(name)


class _Uncounted:
    """Stands in for the access statistics and the history of revisions. An entry counts when it is applied."""

    scores = None
    hits = misses = 0

    def note(self, log_ms: int, revision: int) -> None:
        pass


class _TrialEnvironment(_OnlyLight):
    """Stands in for the store's environment."""

    def __init__(self, environment: Environment) -> None:
        self.tables = tables_of(environment)
        self.databases = environment.databases
        self.deadlines = environment.deadlines
        self.sessions = environment.sessions
        self.overlay = environment.overlay
        self.options = environment.options
        self.limits = environment.limits
        self.usage = self.history = _Uncounted()
        self.read_cache = None


class _Trial(_OnlyLight):
    """Stands in for a write transaction, and collects its changes in ``rows``.

    Arguments:
        txn: a read transaction of the store.
        earlier_rows: the changes of the draft's entries.
        databases: gets the number of each database that is changed.
    """

    __slots__ = ("_databases", "_earlier_rows", "_overlay", "_tables", "_txn", "rows")

    def __init__(self, txn: Any, environment: _TrialEnvironment, earlier_rows: Rows, databases: set[int]) -> None:
        self.rows: Rows = {}
        self._txn = txn
        self._tables = environment.tables
        self._overlay = environment.overlay
        self._earlier_rows = earlier_rows
        self._databases = databases

    def get(self, key: bytes, default: None = None, db: Any = None) -> Any:
        """Return a row's value or None. Operations read each record that they replace, so this checks those too."""
        table = self._tables.get(db)
        if table is None:
            if db is not self._overlay:
                raise _NotLight
            return self._txn.get(key, None, db)
        address = table, key
        if address in self.rows:
            return self.rows[address]
        if address in self._earlier_rows:
            return self._earlier_rows[address]
        value = self._txn.get(key, None, db)
        if table >= 0 and value is not None and value[FLAGS_AT] & _KINDS != _EVICTABLE:
            raise _NotLight
        return value

    def put(
        self,
        key: bytes,
        value: bytes | None,
        dupdata: bool = True,
        overwrite: bool = True,
        append: bool = False,
        db: Any = None,
    ) -> bool:
        """Write a row, or delete it if ``value`` is None. The arguments are LMDB's, whose flags keep their defaults."""
        table = self._tables.get(db)
        if table is None:
            raise _NotLight
        if table >= 0:
            if value is not None and value[FLAGS_AT] & _KINDS != _EVICTABLE:
                raise _NotLight
            self._databases.add(table)
        self.rows[table, key] = value
        return True

    def delete(self, key: bytes, db: Any = None) -> bool:
        """Delete a row, and return whether it existed."""
        return self.get(key, None, db) is not None and self.put(key, None, db=db)

    def cursor(self, db: Any) -> _CursorByKey:
        return _CursorByKey(self, db)


class _CursorByKey(_OnlyLight):
    """Stands in for the cursor with which ``set_many`` and ``delete_many`` look up keys. It cannot walk a table."""

    __slots__ = ("_handle", "_trial")

    def __init__(self, trial: _Trial, handle: Any) -> None:
        self._trial = trial
        self._handle = handle

    def get(self, key: bytes) -> Any:
        return self._trial.get(key, None, self._handle)

    def put(self, key: bytes, value: bytes) -> bool:
        return self._trial.put(key, value, db=self._handle)

    def pop(self, key: bytes) -> Any:
        value = self.get(key)
        if value is not None:
            self._trial.put(key, None, db=self._handle)
        return value

    def close(self) -> None:
        pass
