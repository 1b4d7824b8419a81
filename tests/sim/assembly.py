"""Assembles a simulated node, and patches the package's clocks, ids and one thread."""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from django_keyspace.node.log import bulk_writes
from django_keyspace.node.log.parts import Parts
from django_keyspace.node.raft import Config
from django_keyspace.node.replication.driver import RaftDriver
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.node.state.entries import ENTRY_VERSION
from django_keyspace.node.state.identity import IDENTITY_FILE, Identity, write_identity
from django_keyspace.node.state.mark import Mark
from django_keyspace.node.state.startup import open_state
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import FORGET_SINCE
from django_keyspace.store import StoreOptions, clock
from django_keyspace.store.stores import writable
from django_keyspace.store.tables import deduplication, leftovers, pieces
from tests.sim.clients import use_time_of
from tests.sim.early import is_new_frame
from tests.sim.leases import with_long_leases
from tests.sim.profiles import Plan
from tests.sim.world import Violated, World

if TYPE_CHECKING:
    from tests.sim.cluster import SimCluster
    from tests.sim.node import SimNode

REMEDY = "wipe it and let it join again"
CLUSTER = "c0ffee"
TICK_MS = 100
BUSY_TICKS = 60


class PlainCopy:
    """A copy of a store as it is now, without a thread: see :class:`~django_keyspace.store.stores.backup.StoreCopy`."""

    def __init__(self, store: Any, read: Callable[[Any], Any]) -> None:
        self.facts: Any = None
        self._store = store
        self._read = read
        self._data = b""

    def __enter__(self) -> PlainCopy:
        environment = self._store._opened()
        with tempfile.TemporaryFile() as file, environment.begin() as transaction:
            self.facts = self._read(transaction)
            environment.lmdb.copyfd(file.fileno(), compact=True, txn=transaction)
            file.seek(0)
            self._data = file.read()
        return self

    def __exit__(self, *_: object) -> None:
        self._data = b""

    def __iter__(self) -> Iterator[bytes]:
        yield self._data


def no_clock(of_host: Callable[[], int]) -> Callable[[], int]:
    """Stands in for one of the host's clocks on this thread. Stores of other tests may have threads that go on."""
    simulation = threading.get_ident()

    def read() -> int:
        if threading.get_ident() == simulation:
            raise Violated("Something in a simulation looked at the host's clock.")
        return of_host()

    return read


@contextmanager
def patched(world: World, plan: Plan) -> Iterator[None]:
    """Take time, ids and chance from a simulation, and refuse those of the host."""
    use_time_of(world)
    with (
        patch.object(clock, "wall_ms", no_clock(clock.wall_ms)),
        patch.object(clock, "boot_ms", no_clock(clock.boot_ms)),
        patch.object(writable, "StoreCopy", PlainCopy),
        patch.object(deduplication, "EXPIRY_MS", plan.session_ms),
        patch.object(pieces, "WHOLE_BYTES_MAX", 500),
        patch.object(leftovers, "STEP_BYTES", 1 if plan.profile.defers_freeing else leftovers.STEP_BYTES),
        patch.object(bulk_writes, "BULK_BYTES", plan.bulk_bytes),
        with_long_leases(plan),
    ):
        yield


def settings_of(plan: Plan, *, is_old: bool = False) -> RuntimeSettings:
    """The runtime's settings in a plan."""
    return RuntimeSettings(
        tick_ms=TICK_MS,
        raft=Config(
            election_ticks=10,
            busy_ticks=BUSY_TICKS,
            append_entries_max=plan.append_entries,
            inflight_messages_max=plan.inflight,
            snapshot_ticks=30,
            stuck_ticks=15,
            light_entries_max=plan.light_entries,
        ),
        apply_here_bytes_max=plan.apply_here_bytes,
        upkeep_ms=500,
        snapshot_entries=plan.snapshot_entries,
        tail_entries=plan.tail_entries,
        session_wait_ms=200,
        transfer_retry_ms=500,
        entries_max=plan.entries_max,
        entries_before_marks=0,  # marks then change most often, and faults are aimed at them
        answers_early=plan.profile.answers_early and not is_old,
    )


class _Releases(dict[str, int]):
    """Says which entries each member reads."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def get(self, member: str, default: Any = None) -> int:
        node = self._cluster.nodes.get(self._cluster.host_of(member) or "")
        return FORGET_SINCE - 1 if node is not None and node.was_started_old else ENTRY_VERSION


class SimLinks:
    """See ``interfaces.Links``."""

    def __init__(self, cluster: SimCluster, node: SimNode) -> None:
        self._cluster = cluster
        self._host = node.host
        self._id = node.id
        self.entry_versions: Mapping[str, int] = _Releases(cluster)

    def connected_ms(self, member: str) -> int:
        host = self._cluster.host_of(member)
        node = self._cluster.nodes.get(host) if host is not None else None
        return node.age_ms if node is not None and node.is_running else 0

    def send(self, to: str, frame: tuple[Any, ...]) -> None:
        host = self._cluster.host_of(to)
        if host is not None:
            if (
                self.entry_versions.get(to, 0) < FORGET_SINCE
                and self.connected_ms(to) > TICK_MS
                and is_new_frame(frame)
            ):
                raise Violated(f"{self._id} sends {frame!r:.80} to {to}, which runs 0.20.0")
            self._cluster.network.send(self._host, self._id, host, to, frame)


def options_of(plan: Plan) -> StoreOptions:
    """How stores are opened."""
    return StoreOptions(databases=1, max_bytes=plan.max_bytes, map_bytes=2**22, value_bytes_max=2**20)


def open_mark(cluster: SimCluster, node: SimNode, journal: Any) -> Mark:
    """Take a node's tail back, unless it runs 0.20.0."""
    mark = Mark(node.disk, journal, node.boot_id)
    node.was_started_old = node.is_old
    if cluster.plan.profile.answers_early and not node.disk.has(IDENTITY_FILE):
        write_identity(node.disk, Identity(*node.id.split("."), CLUSTER, initialised=True))
    if node.is_old:
        mark.is_sure = True
        mark.recover = mark.close = lambda: None
    else:
        mark.recover = cluster.early_watch.recovers(node, mark, journal)
    if node.fails_at_recovery:
        node.disk.fail(node.fails_at_recovery, node.random.randrange(2))
        node.fails_at_recovery = ""
    mark.recover()
    return mark


def assemble(cluster: SimCluster, node: SimNode) -> None:
    """Open what a node has on its disks, and make its runtime."""
    world, plan, life = cluster.world, cluster.plan, node.life
    assert life is not None
    random = world.random(f"runtime/{node.id}/{node.lives}")
    machine = node.machine = Machine.open(
        node.store_disk,
        options_of(plan),
        node.boot_id,
        random,
        upkeep=False,
        boot_ms=node.clock.monotonic_ms,
    )
    journal, snapshots = open_state(
        node.disk,
        machine,
        None if node.is_initialised else node.bootstrap,
        remedy=REMEDY,
        segment_bytes=plan.segment_bytes,
    )
    parts = Parts(
        clock=node.clock,
        scheduler=node.scheduler,
        writer=node.make_writer(journal, lambda error: None),
        journal=journal,
        mark=open_mark(cluster, node, journal),
        snapshots=snapshots,
        machine=machine,
        links=SimLinks(cluster, node),
        random=random,
        settings=settings_of(plan, is_old=node.is_old),
        give_up=node.gives_up,
    )
    node.runtime = RaftDriver(node.id, CLUSTER, parts)
