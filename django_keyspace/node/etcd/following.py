"""Reads the log from etcd: all entries from some place on, in order and each once, and then those that are added."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol

from django_keyspace.exceptions import StorageError
from django_keyspace.node.etcd.history import History
from django_keyspace.node.etcd.interfaces import (
    Done,
    Etcd,
    EtcdCompacted,
    EtcdError,
    EtcdUnknown,
    Events,
    KeyValue,
    Read,
    Watch,
)
from django_keyspace.node.etcd.keys import Keys, LoggedEntry, read_entry, read_head, value_of
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.raft import COMMANDS, Entry

logger = logging.getLogger("django_keyspace.node")

RETRY_MS: Final = 200
WAIT_MS: Final = 20
ENTRIES_LEAST: Final = 8
ENTRIES_MOST: Final = 1_024
READ_BYTES: Final = 4_000_000
"""About so much is read at a time."""
PIECES_AT_A_TIME: Final = 4


class Reader(Protocol):
    """Receives the entries of a :class:`Follower`."""

    @property
    def has_much_to_apply(self) -> bool:
        """Return whether the next entries had better wait."""

    def take(self, entry: Entry) -> None:
        """The next entry, which is committed."""

    def caught_up(self) -> None:
        """Everything that was in the log a moment ago was taken. What is added comes by itself."""

    def lacks(self, index: int) -> None:
        """An entry is not there any more: only a snapshot leads on. Nothing more is read before :meth:`Follower.follow`."""

    def fail(self, error: BaseException) -> None:
        """What is in etcd cannot be this node's log."""


class Follower:
    """One node's way through the log.

    Arguments:
        reader: the runtime.
        etcd: the client.
        keys: of the log.
        scheduler: the node's loop.

    Attributes:
        is_live: whether it hears of each entry as it is added.
    """

    def __init__(self, reader: Reader, etcd: Etcd, keys: Keys, history: History, scheduler: Scheduler) -> None:
        self._reader = reader
        self._etcd = etcd
        self._keys = keys
        self._scheduler = scheduler
        self._watch: Watch | None = None
        self._history = history
        self._epoch = history.epoch
        self._life = 0
        self._found: deque[KeyValue] = deque()
        self._is_fetching = False
        self._then: Callable[[], None] | None = None
        self._limit = ENTRIES_LEAST
        self.is_live = False

    @property
    def next_index(self) -> int:
        """The index of the next entry to read."""
        return self._history.last.index + 1

    def follow(self) -> None:
        """Read from an entry on, whatever was being read before."""
        self.stop()
        self._read(self._life)

    def stop(self) -> None:
        """Read nothing more."""
        self._life += 1  # answers of before mean nothing now
        self.is_live = self._is_fetching = False
        self._found.clear()
        self._then = None
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None

    # --- What is there ------------------------------------------------------------------------------------------------

    def _read(self, life: int) -> None:
        if life != self._life:
            return
        if self._reader.has_much_to_apply:
            self._scheduler.call_later(WAIT_MS, self._read, life)
            return
        keys = self._keys
        entries = Read(keys.entry(self.next_index), keys.entries_end, self._limit)
        self._history.read([entries, Read(keys.head)], partial(self._answered, life))

    def _answered(self, life: int, answer: Done | EtcdError) -> None:
        if life != self._life:
            return
        if isinstance(answer, EtcdError):
            self._scheduler.call_later(RETRY_MS, self._read, life)
            return
        self._epoch = self._history.epoch
        found, heads = answer.found
        head = read_head(value_of(heads))
        is_all = len(found) < self._limit
        size_bytes = sum(len(one.value) for one in found)
        if size_bytes > READ_BYTES:
            self._limit = max(self._limit // 2, ENTRIES_LEAST)
        elif 2 * size_bytes < READ_BYTES:
            self._limit = min(2 * self._limit, ENTRIES_MOST)
        self._then = (
            partial(self._watch_from, life, head.index, answer.revision + 1) if is_all else partial(self._read, life)
        )
        self._take(found)

    def _watch_from(self, life: int, last_index: int, revision: int) -> None:
        if self.next_index <= last_index:
            self._reader.lacks(self.next_index)
            return
        begin, end = self._keys.entry(0), self._keys.entries_end
        self._watch = self._etcd.watch(begin, end, revision, partial(self._heard, life))
        self.is_live = True
        self._reader.caught_up()

    def _heard(self, life: int, news: Events | EtcdError) -> None:
        if life != self._life:
            return
        if isinstance(news, EtcdError):
            self.stop()
            is_refused = not isinstance(news, EtcdUnknown | EtcdCompacted)
            self._scheduler.call_later(RETRY_MS if is_refused else 0, self._read, self._life)
        elif self._epoch != self._history.epoch or self._reader.has_much_to_apply:
            self.follow()  # reading in batches also bounds the memory of a node that applies slowly
        else:
            self._take(one for one in news.changed if one.create_revision)

    # --- Entries ------------------------------------------------------------------------------------------------------

    def _take(self, found: Iterable[KeyValue]) -> None:
        self._found.extend(found)
        self._go_on(self._life)

    def _go_on(self, life: int) -> None:
        """Hand over what has come, up to an entry whose pieces have to be read first."""
        while self._found and not self._is_fetching and life == self._life:
            one = self._found.popleft()
            try:
                logged = read_entry(one.key, one.value)
            except StorageError as error:
                self._reader.fail(error)
                return
            index = logged.entry.index
            if index != self.next_index and self.is_live:  # a watch neither skips nor repeats: the log was rewritten
                self._history.invalidate()
                self.follow()
            elif index > self.next_index:
                self.stop()
                self._reader.lacks(self.next_index)
            elif logged.pieces:
                self._is_fetching = True
                self._fetch(life, logged, [])
            else:
                self._reader.take(logged.entry)
        if life == self._life and not self._found and not self._is_fetching and self._then is not None:
            then, self._then = self._then, None
            then()

    def _fetch(self, life: int, logged: LoggedEntry, pieces: list[bytes]) -> None:
        """Read the next pieces of an entry."""
        if life != self._life:
            return
        index, term, _, _ = logged.entry
        begin, end = (self._keys.part(index, term, number) for number in (len(pieces), logged.pieces))
        read = Read(begin, end, PIECES_AT_A_TIME)
        self._etcd.transact([], [read], [], partial(self._fetched, life, logged, pieces))

    def _fetched(self, life: int, logged: LoggedEntry, pieces: list[bytes], answer: Done | EtcdError) -> None:
        if life != self._life:
            return
        if isinstance(answer, EtcdError):
            self._scheduler.call_later(RETRY_MS, self._fetch, life, logged, pieces)
            return
        if self._epoch != self._history.epoch:
            self.follow()
            return
        (found,) = answer.found
        if not found:
            self.stop()
            self._reader.lacks(logged.entry.index)
            return
        pieces += [one.value for one in found]
        if len(pieces) < logged.pieces:
            self._fetch(life, logged, pieces)
            return
        self._is_fetching = False
        index, term, _, _ = logged.entry
        self._reader.take(Entry(index, term, COMMANDS, b"".join(pieces)))
        self._go_on(life)
