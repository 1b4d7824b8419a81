"""Writes the leader's entries to etcd, one fenced transaction at a time.

A transaction carries all waiting small entries. It compares ``lead``, so a deposed leader cannot write however long it was
paused. It also compares ``head``, so it is applied once however often it is sent. A transaction with an unknown outcome is
retried unchanged; if the retry's comparison fails, ``head`` shows whether an earlier attempt was applied.

Ten times a second, with or without entries, a transaction publishes the log time by which all nodes expire records.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol

from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.node.etcd.interfaces import (
    Compare,
    Done,
    Etcd,
    EtcdError,
    EtcdFull,
    EtcdTooLarge,
    EtcdTooManyOperations,
    EtcdUnknown,
    Put,
    Read,
)
from django_keyspace.node.etcd.keys import Head, Keys, Published, pack_entry, pack_head, pack_published, value_of
from django_keyspace.node.etcd.leadership import Election
from django_keyspace.node.io.clock import LogClock, NodeClock
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.raft import COMMANDS, Entry
from django_keyspace.node.state.entries import log_time_of

logger = logging.getLogger("django_keyspace.node")

REQUEST_BYTES: Final = 1_000_000
"""Below etcd's default limit of 1.5 MiB. A larger entry is first written in pieces of this size."""
ENTRIES_MAX: Final = 100
"""Below etcd's default limit of 128 operations per transaction."""
PUBLISH_MS: Final = 100
"""The interval at which the log time is published. Other nodes see records expire up to this much later."""
RETRY_MS: Final = 50
FULL_RETRY_MS: Final = 250
UNANSWERED_MS: Final = 15_000
"""A leader steps down when one transaction has had no answer for this long, even if its lease is still being renewed."""
REQUEST_BYTES_MIN: Final = 1_024


@dataclass(slots=True)
class RequestLimits:
    """The size limits of one transaction.

    Lowered, until the node restarts, when etcd refuses a request as too large.
    """

    size_bytes: int = field(default_factory=lambda: REQUEST_BYTES)
    entries: int = ENTRIES_MAX


class Leader(Protocol):
    """Receives the outcome of appended entries."""

    def committed(self, entries: Sequence[Entry]) -> None:
        """Take committed entries, in order."""

    def overtaken(self) -> None:
        """Step down. The outcome of uncommitted entries is unknown."""

    def refused(self, entries: Sequence[Entry], error: EtcdError) -> None:
        """Step down because retrying cannot help. ``entries`` are known not to be in the log."""

    def quota_is_full(self, is_full: bool) -> None:
        """Note that etcd's quota is full, or has room again."""


class _Request(NamedTuple):
    """A transaction in flight.

    Attributes:
        puts: its writes.
        entries: the entries that it commits.
        head: the end of the log afterwards.
        pieces: the number of pieces of the next entry that exist afterwards.
        has_time: whether it publishes the log time.
    """

    puts: Sequence[Put]
    entries: Sequence[Entry]
    head: Head
    pieces: int = 0
    has_time: bool = False


class Appender:
    """Appends entries for one term. The node must already have every entry up to ``won.head``."""

    def __init__(
        self,
        leader: Leader,
        etcd: Etcd,
        keys: Keys,
        won: Election,
        limits: RequestLimits,
        clock: NodeClock,
        log_clock: LogClock,
        scheduler: Scheduler,
        entry_bytes_max: int,
    ) -> None:
        self._leader = leader
        self._etcd = etcd
        self._keys = keys
        self._head_and_lead = [Read(keys.head), Read(keys.lead)]
        self.term = won.term
        self._lead = won.lead
        self._head = won.head
        self._last_index = won.head.index
        self._limits = limits
        self._clock = clock
        self._log_clock = log_clock
        self._scheduler = scheduler
        self._entry_bytes_max = entry_bytes_max
        self._waiting: deque[Entry] = deque()
        self._pieces = self._piece_offset = 0
        self._last_piece: list[Compare] = []
        self._unanswered_since_ms: int | None = None
        self._may_be_applied = False
        self._request: _Request | None = None
        self._publish_at_ms = 0
        self._is_over = self._was_full = False

    @property
    def is_idle(self) -> bool:
        """Return whether every entry so far is committed."""
        return self._head.index == self._last_index

    def append(self, data: bytes) -> Entry:
        """Queue an entry for :meth:`flush` to send. Raises :class:`ValueTooLarge` above ``entry_bytes_max``."""
        if len(data) > self._entry_bytes_max:
            raise ValueTooLarge(
                f"These writes take {len(data):,} bytes together, but a log entry is limited to "
                f"{self._entry_bytes_max:,}. Nothing was changed."
            )
        self._last_index += 1
        entry = Entry(self._last_index, self.term, COMMANDS, data)
        self._waiting.append(entry)
        return entry

    def flush(self) -> None:
        """Send waiting entries, and the log time if it is due, unless a transaction is in flight."""
        if self._request is None and not self._is_over:
            is_due = self._clock.monotonic_ms() >= self._publish_at_ms
            if self._waiting or is_due:
                request = self._next()
                if is_due:  # every node watches this key, so it is not written with each entry
                    time = Put(self._keys.time, pack_published(Published(self._log_clock.now_ms(), request.head.index)))
                    request = request._replace(puts=[*request.puts, time], has_time=True)
                self._request = request
                self._may_be_applied = False
                self._unanswered_since_ms = None
                self._send(request)

    def end(self) -> None:
        """Stop sending, and ignore outstanding responses."""
        self._is_over = True

    # --- Requests -----------------------------------------------------------------------------------------------------

    def _next(self) -> _Request:
        if self._waiting and len(self._waiting[0].data) > self._limits.size_bytes:
            return self._next_of_large(self._waiting[0])
        entries: list[Entry] = []
        size_bytes = 0
        for entry in self._waiting:
            size_bytes += len(entry.data)
            if len(entries) == self._limits.entries or (entries and size_bytes > self._limits.size_bytes):
                break
            entries.append(entry)
        puts = [Put(self._keys.entry(entry.index), pack_entry(entry)) for entry in entries]
        return self._committing(entries, puts) if entries else _Request((), (), self._head)

    def _next_of_large(self, entry: Entry) -> _Request:
        """Return the request for an entry's next piece, or for the entry itself after the last piece."""
        begin = self._piece_offset
        if begin >= len(entry.data):
            return self._committing([entry], [Put(self._keys.entry(entry.index), pack_entry(entry, self._pieces))])
        key = self._keys.part(entry.index, self.term, self._pieces)
        put = Put(key, entry.data[begin : begin + self._limits.size_bytes])
        return _Request([put], (), self._head, self._pieces + 1)

    def _committing(self, entries: Sequence[Entry], puts: Sequence[Put]) -> _Request:
        head = Head(entries[-1].index, self.term)
        puts = [*puts, Put(self._keys.head, pack_head(head))]
        if self._head.term != self.term:  # these are the term's first entries: record its index and time
            first = entries[0]
            term_key = self._keys.term(first.index)
            puts.append(Put(term_key, b"%d" % log_time_of(first)))
        return _Request(puts, entries, head)

    def _send(self, request: _Request) -> None:
        if self._is_over:
            return
        keys = self._keys
        compares = [
            Compare(keys.lead, create_revision=self.term),
            Compare(keys.lead, value=self._lead),  # after a restore, another leader can have the same revision
            Compare(keys.head, value=pack_head(self._head))
            if self._head.index
            else Compare(keys.head, create_revision=0),
            *self._last_piece,  # a restore may have lost it, and kept both lead and head
        ]
        reads = [Read(request.puts[0].key, is_keys_only=True)] if request.pieces else []
        self._etcd.transact(compares, [*request.puts, *reads], self._head_and_lead, partial(self._answered, request))

    def _answered(self, request: _Request, answer: Done | EtcdError) -> None:
        if self._is_over:
            return
        if isinstance(answer, EtcdError):
            self._failed(request, answer)
            return
        self._set_quota_full(is_full=False)
        # A retry fails its comparison if an earlier attempt was applied.
        if answer.succeeded or self._was_applied(request, answer):
            self._advance(request, answer)
        else:
            self._leader.overtaken()

    def _outcome_read(self, request: _Request, answer: Done | EtcdError) -> None:
        if self._is_over:
            return
        if not isinstance(answer, EtcdError) and self._was_applied(request, answer):
            self._advance(request, answer)
        else:
            self._scheduler.call_later(FULL_RETRY_MS, self._send, request)

    def _was_applied(self, request: _Request, answer: Done) -> bool:
        """Return whether ``head`` and ``lead`` show that an earlier attempt has committed the request's entries."""
        return bool(request.entries) and list(map(value_of, answer.found)) == [pack_head(request.head), self._lead]

    def _advance(self, request: _Request, answer: Done) -> None:
        """Record that a request was applied, and send the next one."""
        pieces = answer.found[0] if request.pieces else ()
        self._last_piece = [Compare(piece.key, create_revision=piece.create_revision) for piece in pieces]
        if request.has_time:
            self._publish_at_ms = self._clock.monotonic_ms() + PUBLISH_MS
        self._request = None
        self._pieces = request.pieces
        self._piece_offset = self._piece_offset + len(request.puts[0].value) if request.pieces else 0
        if request.entries:
            self._head = request.head
            for _ in request.entries:
                self._waiting.popleft()
            self._leader.committed(request.entries)
        self.flush()

    # --- Errors -------------------------------------------------------------------------------------------------------

    def _failed(self, request: _Request, error: EtcdError) -> None:
        """Retry the request, split it, or give up."""
        if isinstance(error, EtcdFull):
            self._wait_for_quota(request)
        elif isinstance(error, EtcdUnknown):
            self._retry_unanswered(request, error)
        elif isinstance(error, EtcdTooLarge):
            self._split(request, error)
        else:
            self._give_up(request, error)

    def _wait_for_quota(self, request: _Request) -> None:
        """Retry for as long as etcd is full."""
        is_retry = self._may_be_applied
        # etcd applies the transaction that crosses its quota, and still reports this error.
        self._may_be_applied = True
        self._unanswered_since_ms = None
        self._set_quota_full(is_full=True)
        if is_retry and request.entries:
            # A full etcd refuses a retry without comparing. If the entries are in the log, safe reads wait for them.
            self._etcd.transact([], self._head_and_lead, [], partial(self._outcome_read, request))
        else:
            self._scheduler.call_later(FULL_RETRY_MS, self._send, request)

    def _retry_unanswered(self, request: _Request, error: EtcdUnknown) -> None:
        """Send the request again, or step down after :data:`UNANSWERED_MS`."""
        self._may_be_applied = True
        now_ms = self._clock.monotonic_ms()
        if self._unanswered_since_ms is None:
            self._unanswered_since_ms = now_ms
        if now_ms - self._unanswered_since_ms < UNANSWERED_MS:
            self._scheduler.call_later(RETRY_MS, self._send, request)
        else:
            self._give_up(request, error)

    def _split(self, request: _Request, error: EtcdTooLarge) -> None:
        """Send the same entries in smaller requests, if that is possible and safe."""
        is_lowered = self._lower_limits(request, error)
        if not is_lowered:
            self._give_up(request, error)
        elif self._may_be_applied:
            # A member with higher limits may still apply the earlier attempt. Only a new term fences it off.
            self._leader.overtaken()
        else:
            self._request = None
            self.flush()

    def _give_up(self, request: _Request, error: EtcdError) -> None:
        """Step down, and name the entries that are certainly not in the log."""
        not_logged: Sequence[Entry]
        if self._may_be_applied:
            not_logged = ()
        elif request.pieces:  # a piece commits no entry, but belongs to the first one that waits
            not_logged = [self._waiting[0]]
        else:
            not_logged = request.entries
        self._leader.refused(not_logged, error)

    def _lower_limits(self, request: _Request, error: EtcdTooLarge) -> bool:
        """Halve the limit that the request exceeded. Returns False if it cannot be split any further."""
        limits = self._limits
        size_bytes = min(sum(len(put.value) for put in request.puts), limits.size_bytes) // 2
        if not isinstance(error, EtcdTooManyOperations) and size_bytes >= REQUEST_BYTES_MIN:
            limits.size_bytes = size_bytes
        elif len(request.entries) > 1:
            limits.entries = len(request.entries) // 2
        else:
            return False
        logger.warning(
            "%s Requests now have at most %d bytes and %d entries.", error, limits.size_bytes, limits.entries
        )
        return True

    def _set_quota_full(self, *, is_full: bool) -> None:
        if is_full != self._was_full:
            self._was_full = is_full
            self._leader.quota_is_full(is_full)
