"""Lets all reads of one query see one state of the store.

Most queries need one read, which is sent as it is. A few small reads also do without help from the store: each further one
is sent in a batch with the earlier ones. Beyond that, the store *holds* a state (``operations/states.py``), and the earlier
reads are repeated in it. If a repeated read has another result than before, or the state is lost, the query starts again.

Reads of the schema, and scans that only choose a plan, are no part of the answer and bypass all this.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from django_keyspace.backend.sync_async.effects import Sleep, pauses_s
from django_keyspace.backend.sync_async.shielding import leave_running
from django_keyspace.exceptions import KeyspaceError, TooStale, TransportError, ValueTooLarge
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.queries.terms import Readings
from django_keyspace.operations import Call, safe_read
from django_keyspace.operations.read_batches import Indivisible
from django_keyspace.operations.states import FULL, HELD, NAME_BYTES, StateReply
from django_keyspace.operations.steps import Steps
from django_keyspace.store.reads.scans import RECORD_BYTES_MAX
from django_keyspace.store.records.record import revision_of

type Records = list[bytes | None]

_ATTEMPTS: Final = 8
_LISTED_READS_MAX: Final = 3
"""Beyond these reads of listed objects, one change would waste too much work."""
_REPEATED_READS_MAX: Final = 7
_REPEATED_ROWS_MAX: Final = 200
"""Reading this many rows again costs less than the round trip that ends a held state."""
_BATCHED_READS: Final = frozenset({"get_many", "list"})
_FULL_WAIT_S: Final = 60.0
"""How long a query waits while the store holds as many states as it can. Those belong to queries that make progress."""


class QueryState:
    """Sends the reads of a query. This base class lets each see the latest state, as ``iterator()`` does."""

    __slots__ = ()

    def read(self, call: Call) -> Steps[Any]:
        """Return the result of a read."""
        return (yield call)

    def read_with_revision(self, call: Call) -> Steps[tuple[Any, int]]:
        """Return the result of a read, and the revision of the store at that time."""
        result, revision, *_ = yield safe_read(call)
        return result, revision

    def read_listed(self, database: int, keys: Sequence[bytes], scan_revision: int) -> Steps[Records]:
        """Return the records of some objects that the query's latest scan has listed."""
        return self.read(("get_many", database, keys))

    def assume(self, call: Call, result: Any) -> bool:
        """Return whether the query may use a read's result from before it began, instead of sending the read."""
        return True

    def mark(self) -> int:
        """Return the argument with which :meth:`discard_since` discards the reads from now on."""
        return 0

    def discard_since(self, mark: int) -> None:
        """Note that the answer does not depend on the latest reads, so later ones need not agree with them."""

    def hold(self) -> Steps[None]:
        """Prepare for many reads."""
        yield from ()

    def distrust(self) -> None:
        """Note that the query has used a record from another state, and so has to run again."""

    def when_answered(self, action: Callable[[], None]) -> None:
        """Call a function once it is certain that the query will not start again."""
        action()


LATEST: Final = QueryState()


class _Restart(Exception):
    """The query of a state has to start again."""

    def __init__(self, state: OneState) -> None:
        self.state = state


class OneState(QueryState):
    """The state that a query and its subqueries see. :func:`in_one_state` makes it."""

    __slots__ = ("_actions", "_is_distrusted", "_name", "_reads", "_stamp", "_storage")

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._reads: list[tuple[Call, Any]] = []  # with their results, for as long as no state is held
        self._name: bytes | None = None  # that of the held state
        self._stamp: tuple[int, int] | None = None  # its revision and time, once it has begun
        self._is_distrusted = False
        self._actions: list[Callable[[], None]] = []

    # ------------------------------------------------------------------------------------------- reading

    def read(self, call: Call) -> Steps[Any]:
        if self._name is not None or self._reads:
            return (yield from self._read_further(call))
        result = yield call
        self._reads.append((call, result))
        # A client reads a reply that is too large for a node in several parts.
        if call[0] == "get_many" and len(result) > 1 and sum(map(len, filter(None, result))) > RECORD_BYTES_MAX:
            yield from self.hold()
        return result

    def read_with_revision(self, call: Call) -> Steps[tuple[Any, int]]:
        if self._reads:
            yield from self.hold()
        if self._name is not None:
            reply = yield from self._read_held(call)
            return reply.result, reply.revision
        result, revision, *_ = yield safe_read(call)
        self._reads.append((call, result))
        return result, revision

    def read_listed(self, database: int, keys: Sequence[bytes], scan_revision: int) -> Steps[Records]:
        call = "get_many", database, keys
        if 0 < len(self._reads) <= _LISTED_READS_MAX:
            records = yield call
            # A record that has not been written since the scan is as the scan would have seen it.
            if all(records) and max(map(revision_of, records)) <= (scan_revision,):
                self._reads.append((call, records))
                return list(records)
        return list((yield from self.read(call)))

    def assume(self, call: Call, result: Any) -> bool:
        if self._name is not None or self._reads:
            return False
        self._reads.append((call, result))  # if the query reads more, that checks this result
        return True

    def mark(self) -> int:
        return len(self._reads)

    def discard_since(self, mark: int) -> None:
        del self._reads[mark:]

    def distrust(self) -> None:
        self._is_distrusted = True

    def when_answered(self, action: Callable[[], None]) -> None:
        self._actions.append(action)

    def _read_further(self, call: Call) -> Steps[Any]:
        """Return the result of a read that has to agree with earlier ones."""
        if self._name is None:
            if call[0] in _BATCHED_READS and all(earlier[0] in _BATCHED_READS for earlier, _ in self._reads):
                with contextlib.suppress(ValueTooLarge):
                    return (yield from self._read_with_earlier(call))
            yield from self.hold()
        return (yield from self._read_held(call)).result

    def _read_with_earlier(self, call: Call) -> Steps[Any]:
        """Send a read in one batch with the earlier ones. Unless those are small, the batch begins a held state."""
        calls = [*(earlier for earlier, _ in self._reads), call]
        earlier_results = [result for _, result in self._reads]
        row_count = sum(len(result[0] if earlier[0] == "list" else result) for earlier, result in self._reads)
        if len(self._reads) <= _REPEATED_READS_MAX and row_count <= _REPEATED_ROWS_MAX:
            outcomes, *_ = yield safe_read(("batch", Indivisible(calls)))
        else:
            self._name = os.urandom(NAME_BYTES)
            outcomes = (yield from self._read_held(("batch", calls))).result
        *repeated_results, result = [result for _, result in outcomes]
        if any(status != "ok" for status, _ in outcomes):
            raise ValueTooLarge("A read of the batch has failed.")  # alone, it succeeds or raises its own error
        if repeated_results != earlier_results:
            self._restart()
        if self._name is None:
            self._reads.append((call, result))
        else:
            self._reads = []
        return result

    # ------------------------------------------------------------------------------------------- holding

    def hold(self) -> Steps[None]:
        self._name = self._name or os.urandom(NAME_BYTES)
        reads, self._reads = self._reads, []
        for call, result in reads:
            reply = yield from self._read_held(call)
            if reply.result != result:
                self._restart()

    def _read_held(self, call: Call) -> Steps[StateReply]:
        """Run a read on the held state, which begins with the first of them."""
        try:
            reply: StateReply = yield "in_state", self._name, self._stamp is None, call
            if reply.outcome == FULL:
                reply = yield from self._begin_when_there_is_room(call)
        except ValueTooLarge:
            if call[0] != "get_many" or len(call[2]) == 1:
                raise
            return (yield from self._read_halves(*call[1:]))
        stamp = reply.revision, reply.now_ms
        if reply.outcome != HELD or self._stamp not in (None, stamp):
            self._restart(is_lost=True)
        self._stamp = stamp
        return reply

    def _read_halves(self, database: int, keys: Sequence[bytes]) -> Steps[StateReply]:
        middle = len(keys) // 2
        first = yield from self._read_held(("get_many", database, keys[:middle]))
        second = yield from self._read_held(("get_many", database, keys[middle:]))
        return first._replace(result=first.result + second.result)

    def _begin_when_there_is_room(self, call: Call) -> Steps[StateReply]:
        for pause_s in pauses_s(_FULL_WAIT_S):
            yield Sleep(pause_s)  # type: ignore[misc, unused-ignore]
            reply: StateReply = yield "in_state", self._name, True, call
            if reply.outcome != FULL:
                return reply
        raise TooStale(
            f"A query for {self._storage.meta.label} has waited {_FULL_WAIT_S:.0f} seconds for other large queries to end. "
            "Run fewer at a time, or use iterator()."
        )

    def _restart(self, is_lost: bool = False) -> NoReturn:
        """Make the query start again in a held state. That is the present one, unless it is lost."""
        if is_lost:
            self._stamp = None
        self._name = self._name or os.urandom(NAME_BYTES)
        raise _Restart(self)

    # ------------------------------------------------------------------------------------------- running a query

    def run[T](self, query: Callable[[QueryState], Steps[T]]) -> Steps[T]:
        """Run a query until all its reads have seen one state, and return its answer."""
        for _ in range(_ATTEMPTS):
            try:
                answer = yield from query(self)
            except _Restart as restart:
                if restart.state is not self:  # this is a subquery on another alias
                    raise
            else:
                if not self._is_distrusted:
                    for action in self._actions:
                        action()
                    return answer
            if self._is_distrusted:
                self._stamp = None  # the next read replaces the held state
            self._is_distrusted = False
            self._reads = []
            self._actions = []
        raise TooStale(
            f"A query for {self._storage.meta.label} could not read one state of the store in {_ATTEMPTS} attempts: it "
            "takes too long while others write this much. Narrow it, raise the store's max_bytes, or use iterator(), "
            "which reads each page from the latest state."
        )

    @property
    def is_held(self) -> bool:
        """Whether the store may be holding a state for the query."""
        return self._name is not None

    def release(self) -> Steps[None]:
        """End the held state. If that fails, the store ends it a few seconds later."""
        with contextlib.suppress(KeyspaceError):
            yield "end_state", self._name


def in_one_state[T](storage: Storage, readings: Readings, query: Callable[[QueryState], Steps[T]]) -> Steps[T]:
    """Return the answer of a query whose reads all see one state. ``query`` may be called several times.

    Arguments:
        readings: those of the statement. Through them, a subquery on the same alias joins the state of its query.
    Raises:
        TooStale: the state was lost in each attempt.
    """
    key = OneState, storage.alias
    if key in readings:
        return (yield from query(readings[key]))
    state = readings[key] = OneState(storage)
    try:
        answer = yield from state.run(query)
    except asyncio.CancelledError:
        if state.is_held:
            leave_running(storage._arun(state.release()))
        raise
    except Exception as error:
        # During an outage, the release would only make the caller wait a second time.
        if state.is_held and not isinstance(error, TransportError):
            yield from state.release()
        raise
    finally:
        del readings[key]
    if state.is_held:
        yield from state.release()
    return answer
