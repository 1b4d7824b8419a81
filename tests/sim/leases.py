"""Read leases in a simulation: clients' copies by the real rules, and the check that none of them is ever outdated.

Leases last much longer than real ones, so that they span elections, and records are marked after very few reads.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from django_keyspace.client import copies
from django_keyspace.client.copy_memory import CopyMemory
from django_keyspace.node.leases import grantor, marks, popularity
from django_keyspace.store.records.record import HEADER_BYTES, deadline_of
from tests.sim.clock import SimClock
from tests.sim.profiles import Plan
from tests.sim.workload import FADING, POPULAR
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.clients import SimClient
    from tests.sim.cluster import SimCluster
    from tests.sim.node import SimNode

KINDS = ("lease:granted", "lease:read", "lease:revoked", "lease:overtaken", "lease:outlives_leader")
"""The events that must occur in a few seeds of the mix ``read leases``."""


@contextmanager
def with_long_leases(plan: Plan) -> Iterator[None]:
    """Give nodes and clients the plan's lease, and thresholds that a short run reaches."""
    lease_ms = plan.lease_ms
    wait_ms = lease_ms * grantor.WAIT_MS // copies.LEASE_MS
    changes = [
        (copies, "LEASE_MS", lease_ms),
        (copies, "WAIT_MS", wait_ms),
        (grantor, "WAIT_MS", wait_ms),
        (grantor, "AGING_MS", 3_000),
        (marks, "REVOKED_KEPT", 2),
        (popularity, "FIRST_READS", 2),
        (popularity, "LATER_READS", 3),
        (popularity, "UNCHANGED_MS", 50),
    ]
    with ExitStack() as stack:
        for change in changes if lease_ms else ():
            stack.enter_context(patch.object(*change))
        yield


class Granted(tuple):
    """An answer that has a grant too."""

    grant: Any
    node: SimNode


def with_grant(answer: tuple[Any, ...], grant: Any, node: SimNode) -> tuple[Any, ...]:
    if grant is None:
        return answer
    granted = Granted(answer)
    granted.grant = grant
    granted.node = node
    return granted


class LeaseHolder:
    """One client's copies, with clocks of its own."""

    def __init__(self, client: SimClient) -> None:
        self._cluster = cluster = client.cluster
        self._counts = cluster.world.counts
        self._name = client.name
        random = cluster.world.random(f"clock/{client.name}")
        self.clock = SimClock(random, lambda: cluster.world.now_us, cluster.plan.drift_max)
        self.clock.drift()
        memory = CopyMemory(random.choice((2_000, 1_000_000, 1_000_000)))
        self.copies = copies.Copies(
            0, memory, lambda: self.clock.monotonic_ms() * 1_000_000, lambda: self.clock.wall_ms() * 1_000_000
        )
        self._grantors: dict[int, tuple[SimNode, Any]] = {}  # the node and its runtime, by epoch

    def read(self, call: Any) -> Any:
        """Return the result of a read from memory, or None."""
        name, _, key_or_keys = call[:3]
        if name not in ("get", "get_many"):
            return None
        result = self.copies.get(key_or_keys) if name == "get" else self.copies.get_many(key_or_keys)
        if result is not None:
            self._counts["lease:read"] += 1
            node, runtime = self._grantors[self.copies._epoch.name]
            self._counts["lease:outlives_leader"] += node.runtime is not runtime or not node.leads
        return result

    def apply(self, asked: Any, answer: Granted, call: Any) -> None:
        """Apply the grant in an answer."""
        epoch, position, revoked_keys, _, _ = answer.grant
        self._grantors.setdefault(epoch, (answer.node, answer.node.runtime))
        current = self.copies._epoch
        self._counts["lease:granted"] += 1
        self._counts["lease:revoked"] += any(key in current.copies for key in revoked_keys or ())
        self._counts["lease:overtaken"] += epoch == current.name and position < current.position
        if call[0] == "get":
            self.copies.apply(asked, answer.grant, [call[2]], [answer[0]])
        elif call[0] == "get_many":
            self.copies.apply(asked, answer.grant, call[2], answer[0])
        else:
            self.copies.apply(asked, answer.grant)
        self.check()

    def check(self) -> None:
        """Every copy that could be read now is the latest record of its key, and has not expired."""
        if self._cluster.plan.profile.answers_early:
            return  # a copy may be newer than every store, so only the history judges it
        watch = self._cluster.lease_watch
        reads_before = dict(self.copies._reads_by_key)
        for key in list(self.copies._epoch.copies):
            record = self.copies.get(key)
            if record is None:
                continue
            (deadline_ms,) = deadline_of(record)
            node, runtime = self._grantors[self.copies._epoch.name]
            if node.runtime is runtime and node.leads and 0 < deadline_ms <= runtime.log_time_ms():
                raise Violated(f"{self._name} may still read {key!r}, which has expired on {node.id}")
            # A later leader's clock may be ahead, so that it sweeps the record before the lease ends.
            is_swept = watch.records[key] is None and 0 < deadline_ms <= watch.log_ms
            if _without_bucket(record) != _without_bucket(watch.records[key]) and not is_swept:
                raise Violated(f"{self._name} may still read {record!r} for {key!r}, which is {watch.records[key]!r}")
        self.copies._reads_by_key = reads_before


def _without_bucket(record: bytes | None) -> bytes | None:
    return record and record[: grantor.VERSION_BYTES] + record[HEADER_BYTES:]


class LeaseWatch:
    """Knows the latest record of each key that clients may copy.

    Attributes:
        records: by key, as of the last entry that any node has applied.
        log_ms: that entry's log time.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._index = self.log_ms = 0
        self.records: dict[bytes, bytes | None] = dict.fromkeys((*POPULAR, *FADING))

    def saw_apply(self, node: SimNode) -> None:
        """A node has applied entries. If no other has before, no client may hold a copy of what they changed."""
        machine = node.machine
        if machine.applied_index <= self._index:
            return
        self._index = machine.applied_index
        self.log_ms = machine.log_ms
        self.records = dict(zip(self.records, machine.read(0, "get_many", 0, list(self.records)), strict=True))
        for client in self._cluster.clients:
            client.holder.check()
