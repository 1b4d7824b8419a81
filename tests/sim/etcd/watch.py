"""Invariants of a log in etcd, checked at each transaction and each apply."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.node.etcd.interfaces import Delete, Put
from django_keyspace.node.etcd.keys import read_entry
from django_keyspace.node.state.entries import LoggedCalls
from tests.sim.watch import Watch
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.etcd.cluster import EtcdCluster
    from tests.sim.etcd.node import EtcdNode


class EtcdWatch(Watch):
    """See :class:`Watch`. What is committed is what stands in etcd's log.

    Attributes:
        first_index: the first entry that the log still has.
    """

    cluster: EtcdCluster

    def __init__(self, cluster: EtcdCluster) -> None:
        super().__init__(cluster)
        self.first_index = 1

    def started(self, node: EtcdNode) -> None:
        """Look at all that a new process does."""
        machine = node.machine
        apply, install = machine.apply, machine.install

        def watched_apply(entries: Sequence[LoggedCalls]) -> Any:
            results = apply(entries)
            self.saw_apply(node, entries, results)
            return results

        def watched_install(snapshots: Any, snapshot: Any) -> None:
            install(snapshots, snapshot)
            self.world.counts["install"] += 1
            self.compare_digest(node, snapshot.last_index)

        machine.apply, machine.install = watched_apply, watched_install

    def ended(self, node: EtcdNode, runtime: Any) -> None:
        """A node promises nothing that etcd does not keep."""

    def saw_written(self, operations: Sequence[Any]) -> None:
        """A transaction was carried out: entries follow each other without gaps, each is written once, terms only grow."""
        keys = self.cluster.keys
        begin, end = keys.entry(0), keys.entries_end
        for operation in operations:
            if isinstance(operation, Put) and begin <= operation.key < end:
                entry, pieces = read_entry(operation.key, operation.value)
                self.world.counts["in_pieces"] += bool(pieces)
                last = self.committed.get(self.last_committed)
                if entry.index != self.last_committed + 1 or (last is not None and last[0].term > entry.term):
                    raise Violated(f"{entry!r:.120} is written after entry {self.last_committed}: {last!r:.120}")
                if self.leaders.get(entry.term) is None:
                    self.leaders[entry.term] = "somebody"
                    self.world.counts["leader"] += 1
                self.committed[entry.index] = entry, entry.term
                self.last_committed = entry.index
            elif isinstance(operation, Delete) and operation.begin == begin:
                self.world.counts["pruned"] += 1
                self.first_index = max(self.first_index, int(operation.end[len(begin) - 20 :]))
