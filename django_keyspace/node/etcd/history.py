"""Verifies that the entries in a node's store are the entries of the log in etcd.

A restore takes etcd back in time, and new writes then reuse indexes, terms and revisions. They do not reuse the log time, which
every entry carries and every store and snapshot records. So a node compares its last index and log time with that entry in
etcd. If the entry was pruned, its term must at least have begun by then.

Restoring etcd closes every connection, so one verification holds for as long as the connection does. That period is an
*epoch*. A new one also begins when the node has a reason to doubt the log.
"""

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

type _ReadResults = Sequence[Sequence[KeyValue]]
type _Steps = Generator[list[Read], _ReadResults]
type Epoch = tuple[int, int]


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
        self._verified_epoch: Epoch | None = None
        self._waiting_reads: list[tuple[Sequence[Read], Callable[[Done | EtcdError], None]]] = []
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
        return self._verified_epoch == self.epoch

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
        if not self.is_verified and not self._waiting_reads:
            self.read([Read(self._keys.head)], lambda response: None)

    def read(self, reads: Sequence[Read], done: Callable[[Done | EtcdError], None]) -> None:
        """Read keys atomically, verifying the history first if necessary. If it has diverged, the node stops instead."""
        if self.is_verified:
            self._etcd.transact([], reads, [], partial(self._on_read_response, self.epoch, reads, done))
            return
        self._waiting_reads.append((reads, done))
        # The first waiting read starts the verification. Later ones share it.
        if len(self._waiting_reads) == 1:
            steps = self._verify(self.last, self.log_ms)
            self._etcd.transact([], next(steps), [], partial(self._continue_verification, self.epoch, steps))

    def _on_read_response(
        self, epoch: Epoch, reads: Sequence[Read], done: Callable[[Done | EtcdError], None], response: Done | EtcdError
    ) -> None:
        """Pass a response to ``done``, or repeat the reads if the epoch in which they were sent has ended."""
        if epoch == self.epoch or isinstance(response, EtcdError):
            done(response)
        else:
            self.read(reads, done)

    def _continue_verification(self, epoch: Epoch, steps: _Steps, response: Done | EtcdError) -> None:
        """Pass etcd's response to the generator :meth:`_verify`, and send the reads that it yields next.

        When the generator returns, the history is verified, and the waiting reads are sent. When it raises, the node
        stops. An error from etcd is passed to the waiting reads. If the epoch has ended meanwhile, they start a new
        verification.
        """
        if epoch == self.epoch and not isinstance(response, EtcdError):
            try:
                self._etcd.transact(
                    [], steps.send(response.found), [], partial(self._continue_verification, epoch, steps)
                )
                return
            except StopIteration:
                self._verified_epoch = epoch
            except Exception as error:
                self._fail(error)
                return
        # Three cases get here: the history is verified, etcd has failed, or the epoch has ended.
        waiting_reads, self._waiting_reads = self._waiting_reads, []
        for reads, done in waiting_reads:
            if isinstance(response, EtcdError):
                done(response)
            else:
                self.read(reads, done)

    def _verify(self, last: Head, log_ms: int) -> _Steps:
        """Raise :class:`Diverged` unless the log in etcd has this node's ``last`` entry, with the time ``log_ms``.

        This generator yields lists of reads, and is sent one list of keys for each. A ``last.term`` of 0 is unknown.
        """
        keys = self._keys
        index = last.index
        format_keys, cluster_keys, head_keys, term_keys = yield [
            Read(keys.format),
            Read(keys.cluster),
            Read(keys.head),
            Read(keys.term(index), keys.terms_end, limit=1),
        ]
        require_known_format(value_of(format_keys))
        if value_of(cluster_keys) != self._cluster.encode():
            raise Diverged(f"etcd no longer has the log of cluster {self._cluster}: it was deleted or replaced.")
        cause = "etcd has lost writes, probably because it was restored from a snapshot."
        head = read_head(value_of(head_keys))
        if head.index < index:
            raise Diverged(f"This node is at entry {index}, but the log in etcd ends at entry {head.index}: {cause}")
        # An empty store fits any log.
        if not index:
            return
        mismatch_error = Diverged(
            f"This node is at entry {index}, but the log in etcd has another entry {index}: {cause}"
        )
        # The term that contains this index in etcd cannot have begun after the node's entry was written.
        if read_term_start(value_of(term_keys)) > log_ms:
            raise mismatch_error
        entry = yield from self._read_entry(index)
        # A pruned entry allows no further comparison.
        if entry is None:
            return
        if last.term not in (0, entry.term):
            raise mismatch_error
        # A store does not record its term, so learn it here, unless the node has moved on meanwhile.
        if self.last == last:
            self.last = Head(index, entry.term)
        if log_time_of(entry) < log_ms and index > 1:
            # ``log_ms`` is the highest time so far, and may be that of the previous entry: a large entry is packed in a
            # thread, and meanwhile a small one with a later time can be logged before it.
            entry = yield from self._read_entry(index - 1)
        if entry is not None and log_time_of(entry) != log_ms:
            raise mismatch_error

    def _read_entry(self, index: int) -> Generator[list[Read], _ReadResults, Entry | None]:
        """Return an entry with at least the start of its data, or None if it was pruned."""
        (key_values,) = yield [Read(self._keys.entry(index))]
        if not key_values:
            return None
        entry, piece_count = read_entry(key_values[0].key, key_values[0].value)
        if not piece_count:
            return entry
        (key_values,) = yield [Read(self._keys.part(index, entry.term, 0))]
        return entry._replace(data=key_values[0].value) if key_values else None
