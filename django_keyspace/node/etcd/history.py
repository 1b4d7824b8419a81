"""Verifies that the entries in a node's store are the entries of the log in etcd.

A restore takes etcd back in time, and new writes then reuse indexes, terms and revisions. They do not reuse the log time, which
every entry carries and every store and snapshot records. So a node compares its last index and log time with that entry in
etcd. If the entry was pruned, its term must at least have begun by then.

Restoring etcd closes every connection, so one verification holds for as long as the connection does.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial

from django_keyspace.exceptions import StorageError
from django_keyspace.node.etcd.interfaces import Done, Etcd, EtcdError, KeyValue, Read
from django_keyspace.node.etcd.keys import (
    Head,
    Keys,
    read_entry,
    read_head,
    read_term_start,
    require_known_format,
    value_of,
)
from django_keyspace.node.raft import Entry
from django_keyspace.node.state.entries import log_time_of, version_of_entry

_Found = Sequence[Sequence[KeyValue]]
_Steps = Generator[list[Read], _Found, None]
Epoch = tuple[int, int]


class Diverged(StorageError):
    """The node's store has writes that the log in etcd does not have."""


class History:
    """The position of a node in the log, and reads that are answered only by an etcd whose log contains that position.

    Arguments:
        etcd: the client.
        keys: the log's keys.
        cluster: the cluster's id.
        fail: stops the node.

    Attributes:
        last: the last entry that was handed to the store. Its term is 0 if unknown.
        log_ms: the highest log time up to that entry.
        entry_version: the highest version that the node has seen in the log; 0 for none.
    """

    def __init__(self, etcd: Etcd, keys: Keys, cluster: str, fail: Callable[[BaseException], None]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._cluster = cluster
        self._fail = fail
        self._invalidations = 0
        self._verified: Epoch | None = None
        self._waiting: list[tuple[Sequence[Read], Callable[[Done | EtcdError], None]]] = []
        self.last = Head()
        self.log_ms = 0
        self.entry_version = 0

    @property
    def epoch(self) -> Epoch:
        """A value that changes whenever the history needs to be verified again."""
        return self._etcd.connection, self._invalidations

    @property
    def is_verified(self) -> bool:
        """Whether the history was verified on the current connection."""
        return self._verified == self.epoch

    def invalidate(self) -> None:
        """Verify the history again before the next read."""
        self._invalidations += 1

    def reset(self, index: int, log_ms: int) -> None:
        """Start from the position of a store that was just opened or installed."""
        self.last = Head(index)
        self.log_ms = log_ms
        self.invalidate()

    def extend(self, entries: Sequence[Entry]) -> None:
        """Advance over committed entries."""
        self.last = Head(entries[-1].index, entries[-1].term)
        self.log_ms = max(self.log_ms, *map(log_time_of, entries))
        self.entry_version = max(self.entry_version, *map(version_of_entry, entries))

    def verify_if_due(self) -> None:
        """Start a verification if one is due, so that an idle node does not wait for a read."""
        if not self.is_verified and not self._waiting:
            self.read([Read(self._keys.head)], lambda answer: None)

    def read(self, reads: Sequence[Read], done: Callable[[Done | EtcdError], None]) -> None:
        """Read keys atomically, verifying the history first if necessary. If it has diverged, the node stops instead."""
        if self.is_verified:
            self._etcd.transact([], reads, [], partial(self._answered, self.epoch, reads, done))
            return
        self._waiting.append((reads, done))
        if len(self._waiting) == 1:
            steps = self._verify(self.last, self.log_ms)
            self._etcd.transact([], next(steps), [], partial(self._step, self.epoch, steps))

    def _answered(
        self, epoch: Epoch, reads: Sequence[Read], done: Callable[[Done | EtcdError], None], answer: Done | EtcdError
    ) -> None:
        if epoch == self.epoch or isinstance(answer, EtcdError):
            done(answer)
        else:
            self.read(reads, done)

    def _step(self, epoch: Epoch, steps: _Steps, answer: Done | EtcdError) -> None:
        if epoch == self.epoch and not isinstance(answer, EtcdError):
            try:
                self._etcd.transact([], steps.send(answer.found), [], partial(self._step, epoch, steps))
                return
            except StopIteration:
                self._verified = epoch
            except Exception as error:
                self._fail(error)
                return
        waiting, self._waiting = self._waiting, []
        for reads, done in waiting:
            if isinstance(answer, EtcdError):
                done(answer)
            else:
                self.read(reads, done)

    def _verify(self, last: Head, log_ms: int) -> _Steps:
        keys = self._keys
        index = last.index
        layout, cluster, heads, terms = yield [
            Read(keys.format),
            Read(keys.cluster),
            Read(keys.head),
            Read(keys.term(index), keys.terms_end, limit=1),
        ]
        require_known_format(value_of(layout))
        if value_of(cluster) != self._cluster.encode():
            raise Diverged(f"etcd no longer has the log of cluster {self._cluster}: it was deleted or replaced.")
        cause = "etcd has lost writes, probably because it was restored from a snapshot."
        head = read_head(value_of(heads))
        if head.index < index:
            raise Diverged(f"This node is at entry {index}, but the log in etcd ends at entry {head.index}: {cause}")
        if not index:
            return
        different = Diverged(f"This node is at entry {index}, but the log in etcd has another entry {index}: {cause}")
        if read_term_start(value_of(terms)) > log_ms:
            raise different
        entry = yield from self._fetch(index)
        if entry is None:
            return
        if last.term not in (0, entry.term):
            raise different
        if self.last == last:
            self.last = Head(index, entry.term)
        if log_time_of(entry) < log_ms and index > 1:
            # A large entry is packed in a thread, and a small one with a later time can be logged just before it.
            entry = yield from self._fetch(index - 1)
        if entry is not None and log_time_of(entry) != log_ms:
            raise different

    def _fetch(self, index: int) -> Generator[list[Read], _Found, Entry | None]:
        """Return an entry with at least the start of its data, or None if it was pruned."""
        (found,) = yield [Read(self._keys.entry(index))]
        if not found:
            return None
        entry, pieces = read_entry(found[0].key, found[0].value)
        if not pieces:
            return entry
        (found,) = yield [Read(self._keys.part(index, entry.term, 0))]
        return entry._replace(data=found[0].value) if found else None
