"""Writes the leader's entries to etcd, one fenced transaction at a time.

A transaction carries all waiting small entries. It compares the key ``lead``, which names the leader, so a deposed
leader cannot write however long it was paused. It also compares the key ``head``, which names the last entry, so it is
applied once however often it is sent. A transaction with an unknown outcome is retried unchanged; if the retry's
comparison fails, ``head`` shows whether an earlier attempt was applied.

An entry that is too large for one request is written as *pieces*, one in each transaction. A last transaction commits
it.

Ten times a second, with or without entries, a transaction publishes the log time by which all nodes expire records.
"""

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
        pieces: if its first write is a piece, how many pieces of that entry exist afterwards; otherwise 0.
        has_time: whether it publishes the log time.
    """

    puts: Sequence[Put]
    entries: Sequence[Entry]
    head: Head
    pieces: int = 0
    has_time: bool = False


class Appender:
    """Appends entries for one term, with at most one request in flight.

    Arguments:
        leader: receives the outcome of the entries.
        won: the election that began the term. The node must already have every entry up to ``won.head``.
        limits: the size limits of a request, which outlive the term.
        entry_bytes_max: the largest entry that is accepted.
    """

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
        self._read_head_and_lead = [Read(keys.head), Read(keys.lead)]
        self.term = won.term
        self._lead_value = won.lead
        # The last entry that is committed in etcd, and the index of the last one that is queued.
        self._head = won.head
        self._last_index = won.head.index
        self._limits = limits
        self._clock = clock
        self._log_clock = log_clock
        self._scheduler = scheduler
        self._entry_bytes_max = entry_bytes_max
        self._uncommitted: deque[Entry] = deque()
        # How many pieces, and how many bytes, of the first uncommitted entry are in etcd.
        self._pieces_written = self._piece_offset = 0
        # The condition that the piece written last is still in etcd; empty unless the last request wrote one.
        self._last_piece_compares: list[Compare] = []
        # When an attempt of the request in flight first went unanswered.
        self._unanswered_since_ms: int | None = None
        # Whether an earlier attempt of the request in flight may have been applied.
        self._may_be_applied = False
        self._in_flight: _Request | None = None
        self._publish_at_ms = 0
        self._is_stopped = self._quota_was_full = False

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
        self._uncommitted.append(entry)
        return entry

    def flush(self) -> None:
        """Send waiting entries, and the log time if it is due, unless a transaction is in flight."""
        if self._in_flight is None and not self._is_stopped:
            is_time_due = self._clock.monotonic_ms() >= self._publish_at_ms
            if self._uncommitted or is_time_due:
                request = self._build_request()
                # Every node watches the key with the log time, so it is written only when due, and not with each entry.
                if is_time_due:
                    time_put = Put(
                        self._keys.time, pack_published(Published(self._log_clock.now_ms(), request.head.index))
                    )
                    request = request._replace(puts=[*request.puts, time_put], has_time=True)
                self._in_flight = request
                self._may_be_applied = False
                self._unanswered_since_ms = None
                self._send(request)

    def end(self) -> None:
        """Stop sending, and ignore outstanding responses."""
        self._is_stopped = True

    # --- Requests -----------------------------------------------------------------------------------------------------

    def _build_request(self) -> _Request:
        """Return a request for as many waiting entries as the limits allow. It has no writes if none are waiting."""
        if self._uncommitted and len(self._uncommitted[0].data) > self._limits.size_bytes:
            return self._build_large_entry_request(self._uncommitted[0])
        entries: list[Entry] = []
        size_bytes = 0
        for entry in self._uncommitted:
            size_bytes += len(entry.data)
            if len(entries) == self._limits.entries or (entries and size_bytes > self._limits.size_bytes):
                break
            entries.append(entry)
        puts = [Put(self._keys.entry(entry.index), pack_entry(entry)) for entry in entries]
        return self._build_commit_request(entries, puts) if entries else _Request((), (), self._head)

    def _build_large_entry_request(self, entry: Entry) -> _Request:
        """Return the request for an entry's next piece, or for the entry itself after the last piece."""
        begin = self._piece_offset
        if begin >= len(entry.data):
            return self._build_commit_request(
                [entry], [Put(self._keys.entry(entry.index), pack_entry(entry, self._pieces_written))]
            )
        key = self._keys.part(entry.index, self.term, self._pieces_written)
        put = Put(key, entry.data[begin : begin + self._limits.size_bytes])
        return _Request([put], (), self._head, self._pieces_written + 1)

    def _build_commit_request(self, entries: Sequence[Entry], puts: Sequence[Put]) -> _Request:
        """Return the request that makes these entries part of the log: their ``puts``, and a new value of ``head``."""
        head = Head(entries[-1].index, self.term)
        puts = [*puts, Put(self._keys.head, pack_head(head))]
        if self._head.term != self.term:  # these are the term's first entries: record its index and time
            first_entry = entries[0]
            term_key = self._keys.term(first_entry.index)
            puts.append(Put(term_key, b"%d" % log_time_of(first_entry)))
        return _Request(puts, entries, head)

    def _send(self, request: _Request) -> None:
        """Send one attempt of a request, on the condition that this node still leads and the log has not moved on.

        If a condition fails, the transaction reads ``head`` and ``lead`` instead, which show why. An empty log has no
        ``head``.
        """
        if self._is_stopped:
            return
        keys = self._keys
        compares = [
            Compare(keys.lead, create_revision=self.term),
            Compare(keys.lead, value=self._lead_value),  # after a restore, another leader can have the same revision
            Compare(keys.head, value=pack_head(self._head))
            if self._head.index
            else Compare(keys.head, create_revision=0),
            # The piece that was written last must still exist. A restore may have lost it, and kept both lead and head.
            *self._last_piece_compares,
        ]
        # Read a new piece back for its create revision, which the next request compares.
        reads = [Read(request.puts[0].key, is_keys_only=True)] if request.pieces else []
        self._etcd.transact(
            compares, [*request.puts, *reads], self._read_head_and_lead, partial(self._on_response, request)
        )

    def _on_response(self, request: _Request, response: Done | EtcdError) -> None:
        """Handle etcd's response to an attempt: continue with the next request, retry, or step down."""
        if self._is_stopped:
            return
        if isinstance(response, EtcdError):
            self._handle_error(request, response)
            return
        self._set_quota_full(is_full=False)
        # A retry fails its comparison if an earlier attempt was applied.
        if response.succeeded or self._was_applied(request, response):
            self._advance(request, response)
        else:
            # This node has lost the lead, or the log is not as this node left it.
            self._leader.overtaken()

    def _on_outcome_read(self, request: _Request, response: Done | EtcdError) -> None:
        """Continue if a read shows that the full etcd has applied the request after all.

        Otherwise send it again later.
        """
        if self._is_stopped:
            return
        if not isinstance(response, EtcdError) and self._was_applied(request, response):
            self._advance(request, response)
        else:
            self._scheduler.call_later(FULL_RETRY_MS, self._send, request)

    def _was_applied(self, request: _Request, response: Done) -> bool:
        """Return whether ``head`` and ``lead`` show that an earlier attempt has committed the request's entries."""
        return bool(request.entries) and list(map(value_of, response.found)) == [
            pack_head(request.head),
            self._lead_value,
        ]

    def _advance(self, request: _Request, response: Done) -> None:
        """Record that a request was applied, report the entries that it committed, and send the next request.

        If the request wrote a piece, that is its first put, and ``response`` has the piece's key as read back.
        """
        written_pieces = response.found[0] if request.pieces else ()
        self._last_piece_compares = [
            Compare(piece.key, create_revision=piece.create_revision) for piece in written_pieces
        ]
        if request.has_time:
            self._publish_at_ms = self._clock.monotonic_ms() + PUBLISH_MS
        self._in_flight = None
        # Move on within a large entry. A request without a piece resets both counts to 0.
        self._pieces_written = request.pieces
        self._piece_offset = self._piece_offset + len(request.puts[0].value) if request.pieces else 0
        if request.entries:
            self._head = request.head
            for _ in request.entries:
                self._uncommitted.popleft()
            self._leader.committed(request.entries)
        self.flush()

    # --- Errors -------------------------------------------------------------------------------------------------------

    def _handle_error(self, request: _Request, error: EtcdError) -> None:
        """Retry the request, split it, or give up."""
        if isinstance(error, EtcdFull):
            self._wait_for_quota(request)
        elif isinstance(error, EtcdUnknown):
            self._retry_unanswered(request, error)
        elif isinstance(error, EtcdTooLarge):
            self._retry_smaller(request, error)
        else:
            self._give_up(request, error)

    def _wait_for_quota(self, request: _Request) -> None:
        """Schedule another attempt after etcd has reported a full quota. This goes on for as long as etcd is full."""
        is_retry = self._may_be_applied
        # etcd applies the transaction that crosses its quota, and still reports this error.
        self._may_be_applied = True
        self._unanswered_since_ms = None
        self._set_quota_full(is_full=True)
        if is_retry and request.entries:
            # A full etcd refuses a retry without comparing. If the entries are in the log, safe reads wait for them.
            self._etcd.transact([], self._read_head_and_lead, [], partial(self._on_outcome_read, request))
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

    def _retry_smaller(self, request: _Request, error: EtcdTooLarge) -> None:
        """Send the same entries in smaller requests after etcd found one too large.

        Steps down if that is impossible or unsafe.
        """
        is_lowered = self._lower_limits(request, error)
        if not is_lowered:
            self._give_up(request, error)
        elif self._may_be_applied:
            # A member with higher limits may still apply the earlier attempt. Only a new term fences it off.
            self._leader.overtaken()
        else:
            self._in_flight = None
            self.flush()

    def _give_up(self, request: _Request, error: EtcdError) -> None:
        """Step down, and report the entries that are certainly not in the log.

        Their writes then get a definite error.
        """
        unwritten_entries: Sequence[Entry]
        if self._may_be_applied:
            unwritten_entries = ()
        elif request.pieces:  # a piece commits no entry, but belongs to the first one that waits
            unwritten_entries = [self._uncommitted[0]]
        else:
            unwritten_entries = request.entries
        self._leader.refused(unwritten_entries, error)

    def _lower_limits(self, request: _Request, error: EtcdTooLarge) -> bool:
        """Halve a limit after etcd has refused a request as too large. Returns False if it cannot be made smaller.

        The size in bytes is halved, down to :data:`REQUEST_BYTES_MIN`. After that, or if etcd objected to the number of
        operations, the number of entries is halved.
        """
        limits = self._limits
        halved_bytes = min(sum(len(put.value) for put in request.puts), limits.size_bytes) // 2
        if not isinstance(error, EtcdTooManyOperations) and halved_bytes >= REQUEST_BYTES_MIN:
            limits.size_bytes = halved_bytes
        elif len(request.entries) > 1:
            limits.entries = len(request.entries) // 2
        else:
            return False
        logger.warning(
            "%s Requests now have at most %d bytes and %d entries.", error, limits.size_bytes, limits.entries
        )
        return True

    def _set_quota_full(self, *, is_full: bool) -> None:
        if is_full != self._quota_was_full:
            self._quota_was_full = is_full
            self._leader.quota_is_full(is_full)
