"""Checks a simulation in which etcd is restored from snapshots.

A restore loses acknowledged writes, so the log becomes a tree and the usual checks do not apply. These hold instead:

- No store mixes entries of two branches.
- A safe read sees the branch that etcd had during the read, at least as far as it reached when the read began.
- A node stops only if it is on a lost branch, and none stays on one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.etcd.history import Diverged
from django_keyspace.node.etcd.interfaces import Read
from django_keyspace.node.state.entries import LoggedCalls, logged_calls
from tests.sim.etcd.watch import EtcdWatch
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.clients import Call
    from tests.sim.etcd.cluster import EtcdCluster
    from tests.sim.etcd.node import EtcdNode

Branch = list[LoggedCalls]
READ_EVERY_US = 40_000
SETTLE_US = 15_000_000


class RestoreWatch(EtcdWatch):
    """See :class:`EtcdWatch`.

    Attributes:
        branches: the log between each two restores; the last one is current.
        forks: the length at which each branch began.
        stores: the entries that made a store, by its digest.
    """

    def __init__(self, cluster: EtcdCluster) -> None:
        super().__init__(cluster)
        self.random = self.world.random("restores")
        self.branches: list[Branch] = [[]]
        self.forks = [0]
        self.stores: dict[bytes, Branch] = {}
        self.started_in: dict[str, int] = {}
        self.saved: list[Any] = []
        self.world.at(READ_EVERY_US, None, self.read_somewhere)

    def save(self) -> None:
        self.saved.append((self.cluster.etcd.save(), list(self.branches[-1]), dict(self.committed), self.first_index))

    def restore(self) -> None:
        """Go back to one of the latest snapshots, which may be of a branch that was already lost."""
        snapshot, branch, committed, self.first_index = self.random.choice(self.saved[-3:])
        self.world.note("etcd", f"is restored from entry {self.last_committed} to {len(branch)}")
        self.branches.append(list(branch))
        self.forks.append(len(branch))
        self.committed, self.last_committed = dict(committed), len(branch)
        self.cluster.etcd.restore(snapshot)

    def saw_written(self, operations: Sequence[Any]) -> None:
        super().saw_written(operations)
        keys, branch = self.cluster.keys, self.branches[-1]
        while len(branch) < self.last_committed:
            entry, term = self.committed[len(branch) + 1]
            pieces = Read(keys.part(entry.index, term, 0), keys.part(entry.index, term + 1, 0))
            (found,) = self.cluster.etcd.model.transact([], [pieces], []).found
            branch.append(logged_calls(entry._replace(data=entry.data or b"".join(one.value for one in found))))

    def entries_of(self, node: EtcdNode) -> Branch:
        return self.stores[node.machine.digest()] if node.machine.applied_index else []

    def started(self, node: EtcdNode) -> None:
        self.started_in[node.host] = len(self.branches) - 1
        apply = node.machine.apply

        def watched_apply(entries: Sequence[LoggedCalls]) -> Any:
            applied = [*self.entries_of(node), *entries]
            if not any(_starts_with(branch, applied) for branch in reversed(self.branches)):
                raise Violated(f"{node.id} applies entry {entries[0].index} on top of another history")
            results = apply(entries)
            self.stores[node.machine.digest()] = applied
            return results

        node.machine.apply = watched_apply

    def read_somewhere(self) -> None:
        self.world.at(READ_EVERY_US, None, self.read_somewhere)
        node = self.random.choice(list(self.cluster.nodes.values()))
        first, length = len(self.branches) - 1, self.last_committed

        def ready(view: object) -> None:
            if isinstance(view, KeyspaceError):
                return
            seen, branches = self.entries_of(node), self.branches[first:]
            is_recent = len(seen) >= min([length, *self.forks[first + 1 :]])
            if not is_recent or not any(_starts_with(branch, seen) for branch in branches):
                raise Violated(f"{node.id} answers a safe read at entry {len(seen)}, which is stale or lost")
            self.world.counts["read_after_restore"] += first > 0

        if node.is_running:
            node.runtime.read("safe", ready)

    def gave_up(self, node: EtcdNode, reason: str) -> None:
        """The operator gives a diverged node an empty folder."""
        if not isinstance(node.runtime.failure, Diverged):
            super().gave_up(node, reason)
            return
        seen, branches = self.entries_of(node), self.branches[self.started_in[node.host] :]
        has_applied_all = node.runtime.history.last.index == len(seen)
        if has_applied_all and all(_starts_with(branch, seen) for branch in branches):
            raise Violated(f"{node.id} stops although etcd has all its entries: {reason}")
        self.world.counts["diverged:other_entry" if "another entry" in reason else "diverged:ahead"] += 1
        self.world.at(0, None, self._replace, node)

    def _replace(self, node: EtcdNode) -> None:
        if not node.is_up:
            node.wipe()
            self.cluster.start_later(node)

    def answered(self, call: Call, result: Any, index: int | None) -> None:
        """Clients only supply the load."""

    def settle(self) -> None:
        """End the faults. Every node must then be on the current branch, or wait for a store that no node has any more."""
        cluster = self.cluster
        cluster.spirit.rest()
        for client in cluster.clients:
            client.is_stopping = True
        for node in cluster.members():
            cluster.start_later(node)
        self.world.run_until(self.world.now_us + SETTLE_US)
        log = list(self.branches[-1])
        self.world.run_until(self.world.now_us + 1_000_000)
        serving = [node for node in cluster.members() if node.is_running and node.runtime.can_read]
        if not all(_starts_with(self.entries_of(node), log) for node in serving) or (
            self.first_index == 1 and not serving
        ):
            raise Violated(f"Not all nodes reach entry {len(log)} of the restored log: {cluster.describe()}")


def _starts_with(branch: Branch, start: Branch) -> bool:
    return branch[: len(start)] == start
