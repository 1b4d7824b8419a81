"""Nodes whose log a fake etcd orders, in one thread and in virtual time, for tests of their runtime."""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any
from zlib import crc32

from django_keyspace.exceptions import KeyspaceError, NoConnection
from django_keyspace.node.etcd.driver import EtcdDriver
from django_keyspace.node.etcd.interfaces import Put
from django_keyspace.node.etcd.keys import Keys, NodeFacts
from django_keyspace.node.etcd.shared_snapshots import SharedSnapshots
from django_keyspace.node.log.parts import NodeParts
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.node.state.entries import ENTRY_VERSION
from django_keyspace.node.state.generations import snapshot_to_start_from
from django_keyspace.node.state.snapshot_files import SnapshotStore
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import Call
from tests.node.etcd.fake import FakeEtcd
from tests.node.replicas import MS, OPTIONS, StoreFolder, incr, once, payload, payload_of, session_of
from tests.sim.clock import SimClock
from tests.sim.disk import SimDisk
from tests.sim.process import SimScheduler
from tests.sim.world import Life, World

CLUSTER = "etcd.c0ffee"
PIECE_BYTES = 100_000


def answer_copy_request(machine: Machine, cluster: str, copies: dict[int, list[bytes]], call: Call) -> Any:
    """Answer what ``server/backup_copies.py`` answers. ``copies`` keeps the pieces of each copy, by its number."""
    if call[0] == "node_status":
        return {"cluster": cluster}
    if call[0] == "copy_begin":
        with machine.copy() as copy:
            data = b"".join(copy)
        number = len(copies) + 1
        copies[number] = [data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES)] + [b""]
        return {"copy": number, "revision": copy.index, "log_ms": copy.log_ms}
    _, number, piece = call
    data = copies[number][piece - 1]
    return crc32(data).to_bytes(4, "big") + data if data else b""


class Node:
    """A host, and the node's process on it."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.fleet = fleet
        self.name = name
        self.thread_us: dict[str, int] = {}
        self.id = f"{name}.{Random(name).getrandbits(32):08x}"
        self.address = f"{name}:1"
        world = fleet.world
        self.disk = SimDisk(world.random(f"disk/{name}"))
        root = fleet.folder / name
        root.mkdir()
        self.store_disk = StoreFolder(str(root))
        self.clock = SimClock(world.random(f"clock/{name}"), lambda: world.now_us)
        self.boots = self.lives = 0
        self.reads_version = ENTRY_VERSION
        self.life: Life | None = None
        self.reason = ""
        self.copies: dict[int, list[bytes]] = {}

    runtime: EtcdDriver
    machine: Machine

    @property
    def is_up(self) -> bool:
        return self.life is not None

    @property
    def leads(self) -> bool:
        return self.is_up and self.runtime.leads

    def start(self) -> None:
        """Start a process on what the host has on its disks."""
        assert self.life is None
        world, name = self.fleet.world, self.name
        self.lives += 1
        self.reason = ""
        self.copies = {}
        life = Life(name, lambda: self.end(power_cut=True))
        random = world.random(f"runtime/{name}/{self.lives}")
        scheduler = SimScheduler(world, life, self.clock, lambda thread: self.thread_us.get(thread, 2 * MS))
        boot_id = f"boot-{self.boots}"
        self.machine = Machine.open(
            self.store_disk, OPTIONS, boot_id, random, upkeep=False, boot_ms=self.clock.monotonic_ms
        )
        snapshots = SnapshotStore(self.disk)
        if not self.machine.is_trustworthy:
            snapshot = snapshot_to_start_from(snapshots, 1, "")
            if snapshot is None:
                self.machine.begin()
            else:
                self.machine.install(snapshots, snapshot)
        parts = NodeParts(
            clock=self.clock,
            scheduler=scheduler,
            snapshots=snapshots,
            machine=self.machine,
            random=random,
            settings=self.fleet.settings,
            give_up=self.give_up,
        )
        self.life = life
        self.client = self.fleet.etcd.connect(scheduler)
        facts = NodeFacts(self.id, self.address, self.reads_version)
        shared = SharedSnapshots(self.fleet.shared, CLUSTER, name) if self.fleet.shared is not None else None
        self.runtime = EtcdDriver(facts, CLUSTER, parts, self.client, self.fleet.keys, self.ask_other, shared)
        self.runtime.start()

    def give_up(self, reason: str) -> None:
        self.end()
        self.reason = reason

    def end(self, *, power_cut: bool = False) -> None:
        """Kill the process; with a power cut, what was not synced is lost, and the store's file holds rubbish."""
        if self.life is not None:
            self.life.dead = True
            self.life = None
            self.runtime.kill()
            self.client.close()
            self.machine.close(clean=False)
        if power_cut:
            self.disk.crash()
            self.store_disk.lose()
            self.boots += 1
        else:
            self.disk.kill()
        self.store_disk.cut_after = None

    def pause(self) -> None:
        """Stop the process."""
        assert self.life is not None
        self.life.paused = True

    def resume(self) -> None:
        """Let it go on."""
        if self.life is not None:
            self.fleet.world.wake(self.life, lambda events: events)

    # --- Other nodes --------------------------------------------------------------------------------------------------

    def ask_other(self, address: str, call: Call, take: Callable[[list[Any]], None]) -> None:
        """Do an operation at another node."""
        world, life = self.fleet.world, self.life

        def arrive() -> None:
            other = next((node for node in self.fleet if node.address == address), None)
            try:
                if other is None or other.life is None or other.life.paused:
                    raise NoConnection("simulated")
                result = other.answer(call)
            except KeyspaceError as error:
                result = error
            world.at(MS, life, take, [result])

        world.at(MS, None, arrive)

    def answer(self, call: Call) -> Any:
        """Answer a request of a node that copies this one's store."""
        return answer_copy_request(self.machine, CLUSTER, self.copies, call)

    # --- Clients ------------------------------------------------------------------------------------------------------

    def propose(self, *calls: Call, size_bytes: int = 100) -> list[Any]:
        """Propose; the results come into the list that is returned."""
        results: list[Any] = []
        self.runtime.propose(calls, size_bytes, results.extend)
        return results

    def write(self, *calls: Call, size_bytes: int = 100) -> list[Any]:
        """Propose, and wait for the results."""
        results = self.propose(*calls, size_bytes=size_bytes)
        self.fleet.until(lambda: len(results) == len(calls))
        return results

    def ask(self, level: str = "safe", min_index: int = 0, max_staleness_ms: int | None = None) -> list[Any]:
        """Ask for a view; it, or an error, comes into the list that is returned."""
        found: list[Any] = []
        self.runtime.read(level, found.append, min_index, max_staleness_ms)
        return found

    def view(self, level: str = "safe", **options: Any) -> Any:
        """Ask for a view, and wait for it."""
        found = self.ask(level, **options)
        self.fleet.until(lambda: bool(found))
        return found[0]

    def get(self, key: bytes, level: str = "safe") -> bytes | None:
        """The payload under a key."""
        return payload_of(self.view(level), key)

    def here(self, key: bytes) -> bytes | None:
        """The payload under a key in this node's own copy, deadlines aside."""
        found = self.machine.read(0, "get", 0, key)
        return None if found is None else payload(found)


class Fleet:
    """Some nodes, and the etcd that they use.

    Arguments:
        folder: for the stores.
        count: how many nodes.
        seed: decides all chance.
        is_sharing: whether all nodes reach a folder for snapshots.
        settings: of :class:`RuntimeSettings`.
    """

    def __init__(
        self, folder: Path, count: int = 3, seed: int = 1, *, is_sharing: bool = False, **settings: Any
    ) -> None:
        self.folder = folder
        self.world = World(seed)
        self.settings = RuntimeSettings(
            **{"tick_ms": 40, "session_wait_ms": 200, "upkeep_ms": 500, "group_bytes_max": 900_000, **settings}
        )
        self.keys = Keys("test")
        world = self.world
        self.shared = SimDisk(world.random("shared")) if is_sharing else None
        clock = SimClock(world.random("clock/etcd"), lambda: world.now_us)
        scheduler = SimScheduler(world, Life("etcd", lambda: None), clock, lambda thread: 0)
        self.etcd = FakeEtcd(scheduler, world.random("etcd"))
        self.etcd.transact([], [Put(self.keys.cluster, CLUSTER.encode())], [])
        self.nodes = {name: Node(self, name) for name in (f"n{number}" for number in range(1, count + 1))}

    def __iter__(self) -> Any:
        return iter(self.nodes.values())

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    def start(self) -> Node:
        """Start all nodes that do not run. Returns: the leader."""
        for node in self:
            if not node.is_up:
                node.start()
        return self.leader()

    def close(self) -> None:
        for node in self:
            node.end()

    def run(self, time_ms: int) -> None:
        """Let time pass."""
        self.world.run_until(self.world.now_us + time_ms * MS)

    def until(self, holds: Callable[[], object], wait_ms: int = 60_000) -> None:
        """Let time pass until something holds."""
        end_us = self.world.now_us + wait_ms * MS
        while not holds():
            assert self.world.now_us < end_us, f"in vain: {[(node.name, node.reason) for node in self]}"
            self.run(1)

    def leader(self) -> Node:
        """The node that leads. Waits until there is one."""
        self.until(lambda: any(node.leads and not node.life.paused for node in self))
        return next(node for node in self if node.leads and not node.life.paused)

    def followers(self) -> list[Node]:
        """The nodes that run and do not lead."""
        leader = self.leader()
        return [node for node in self if node.is_up and node is not leader]

    def settle(self) -> None:
        """Wait until all nodes that run have applied the same, and check that they hold the same."""
        self.until(
            lambda: (
                any(node.leads and node.runtime.has_applied_all for node in self)
                and len({node.runtime.applied_index for node in self if node.is_up}) == 1
                and all(node.runtime.can_read for node in self if node.is_up)
            )
        )
        assert len({node.machine.digest() for node in self if node.is_up}) == 1


class Client:
    """Counts, and sends each write again under its number until it is answered."""

    def __init__(self, fleet: Fleet, name: bytes = b"c") -> None:
        self.fleet = fleet
        self.session = session_of(fleet.leader().runtime.log_time_ms(), name)
        self.random = fleet.world.random(f"client/{name!r}")
        self.done = 0
        self.answers: list[int] = []
        self.is_over = False
        self.is_idle = True

    def incr(self) -> int:
        """Count, and wait for the result."""
        self.is_over = True
        self.go_on()
        self.fleet.until(lambda: self.is_idle)
        return self.answers[-1]

    def go_on(self, *, again: bool = False) -> None:
        """Count now, and after each answer, until it is over."""
        self.is_idle = False
        there = [node for node in self.fleet if node.is_up and not node.life.paused]
        leading = [node for node in there if node.leads] or there
        call = once(self.session, self.done + 1, incr(), again=again, lowest=self.done + 1)
        if not leading:
            self._later(again)
            return
        node = self.random.choice(leading)
        life = node.life

        def answered(results: list[Any]) -> None:
            if self.is_idle or asked.pop("life", None) is None:
                return
            (result,) = results
            if isinstance(result, KeyspaceError):
                self._later(True)
                return
            self.done += 1
            self.answers.append(result)
            self.is_idle = self.is_over
            if not self.is_over:
                self.fleet.world.at(MS, None, self.go_on)

        def look() -> None:
            """The connection breaks with the process."""
            if asked and node.life is not life:
                asked.clear()
                self._later(True)
            elif asked:
                self.fleet.world.at(100 * MS, None, look)

        asked = {"life": life}
        try:
            node.runtime.propose([call], 100, answered)
        except KeyspaceError:
            self._later(again)
            return
        look()

    def _later(self, again: bool) -> None:
        self.fleet.world.at(20 * MS, None, lambda: self.go_on(again=again))
