"""Hosts that run the package's own members, with simulated disks, clocks and threads."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.cluster import link, peers
from django_keyspace.node.cluster import node as raft_node
from django_keyspace.node.cluster.joining_listener import JoiningConnection
from django_keyspace.node.etcd import node as etcd_node
from django_keyspace.node.server import scripts
from django_keyspace.node.server.retried_writes import RetriedWrites
from django_keyspace.node.server.tls_listener import listen_without_server
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.state import identity
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import Call, unwrap_once
from django_keyspace.scripting import runner
from django_keyspace.store.stores import writable
from tests.sim.assembly import PlainCopy
from tests.sim.clock import SimClock
from tests.sim.disk import SimDisk
from tests.sim.node import StoreDisk
from tests.sim.process import SimScheduler, SimWriter
from tests.sim.world import World
from tests.stepwise.loop import Loop, running_host
from tests.stepwise.network import Network
from tests.stepwise.threads import LockstepFuture, LockstepThreads, wait_in_lockstep

ELECTION_MS = 1_000
SILENT_MEMBER_MS = 3 * ELECTION_MS
"""Lower than in production: only after so much silence do the retries of a snapshot's transfer begin to count."""
WRITE_US = 1_000
THREAD_US = 2_000
SEGMENT_BYTES = 8_192
"""Small, so that a few writes fill a segment of the journal, and compaction has files to remove."""
CHANGES = frozenset({"create", "write", "sync", "rename", "remove", "make_folder"})
ON_SCRIPT_THREADS = frozenset({"script", "clear_slice", *scripts.SLICED})


class _Disk(SimDisk):
    """The disk of journal, snapshots and identity. It reports each change as a step."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.random)
        self._host = host

    def step(self, operation: str, name: str) -> None:
        if operation in CHANGES:
            self._host.network.steps.disk_change(f"{operation} {name}", self._host)
        super().step(operation, name)


class _StoreDisk(StoreDisk):
    """The folder of the stores, which LMDB needs on a real file system. It reports each change of a name as a step."""

    def __init__(self, host: Host, root: Path) -> None:
        root.mkdir()
        super().__init__(str(root))
        self._host = host

    def _step(self, *arguments: Any) -> None:
        self._host.network.steps.disk_change("change of the stores' folder", self._host)
        super()._step(*arguments)


class _Folder(DataFolder):
    """A data folder on a simulated disk, without a lock."""

    def __init__(self, host: Host) -> None:
        self.path = Path(host.store_disk.root)
        self.node_id = host.name
        self.disk = host.disk
        self.identity = self._check_identity()


class _Scheduler(SimScheduler):
    def wait_for(self, name: str, timeout_s: float) -> None:
        """No-op: a simulated thread does each job within one event."""

    def stop(self) -> None:
        """No-op: simulated threads end with their process."""


class _Unused:
    """Stands in for the standby thread and the file for local replicas. No loop here is busy, and no replica reads."""

    def __init__(self, *arguments: Any) -> None:
        pass

    def start(self, work: Any = None) -> None:
        if work is not None:
            work.close()

    def stop(self) -> None:
        pass


class Host:
    """A machine, and the member of a bundled cluster on it.

    Attributes:
        flags: the fields of its :class:`NodeConfig` that say how it finds its cluster.
        loop: its process; None while there is none.
        is_enabled: whether the node starts when the power returns.
        is_serving: whether its member has started, and is not stopping.
        holds: how many holds its scripts have asked for.
    """

    member: Any

    def __init__(self, network: Network, folder: Path, number: int) -> None:
        self.network = network
        self.world = world = network.world
        self.name = f"n{number}"
        self.port = 7_000 + number
        self.address = f"127.0.0.1:{self.port}"  # no socket is opened
        self.random = world.random(f"host/{self.name}")
        self.clock = SimClock(self.random, lambda: world.now_us)
        self.flags: dict[str, Any] = {}
        self.loop: Loop | None = None
        self.machine: Machine | None = None
        self.has_power = True
        self.is_cut_off = self.is_enabled = self.is_serving = False
        self.holds = self._boots = self._disks = 0
        self._folder = folder
        network.hosts[self.port] = self
        self.replace_disks()

    def __repr__(self) -> str:
        return self.name

    @property
    def runtime(self) -> Any:
        return self.member.runtime

    def replace_disks(self) -> None:
        self._disks += 1
        self.disk = _Disk(self)
        self.store_disk = _StoreDisk(self, self._folder / f"{self.name}-{self._disks}")

    # --- The process --------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the node, now or when the power returns."""
        self.is_enabled = True
        if self.has_power and self.loop is None:
            self.loop = loop = Loop(self.world, self)
            self.scheduler = _Scheduler(self.world, loop, self.clock, lambda thread: THREAD_US)
            self.threads = LockstepThreads(loop)
            loop.create_task(self._serve(loop))

    async def _serve(self, loop: Loop) -> None:
        """Go through the lifecycle of ``MemberNode``, without its server for clients."""
        config = NodeConfig(
            self.name,
            "127.0.0.1",
            self.port,
            self.store_disk.root,
            max_bytes=2**22,
            databases=2,
            value_bytes_max=2**20,
            election_timeout_ms=ELECTION_MS,
            **self.flags,
        )
        self.member = member = self._make_member(config, _Folder(self))
        raft = replace(member.settings.raft, snapshot_ticks=SILENT_MEMBER_MS // member.settings.tick_ms)
        member.settings = replace(member.settings, raft=raft, tail_entries=0)
        listening = SimpleNamespace(dup=lambda: None, getsockname=lambda: (config.host, config.port))
        await member.find_cluster(listening)
        member.open()
        await member.settle(listening)
        runtime = member.runtime
        runtime.hold = self._counted(runtime.hold)
        self._writes = RetriedWrites(runtime, member.read_transaction)
        self._scripts = scripts.ScriptService(
            member.machine.store, runtime, loop, pool=self.threads, current=lambda: member.machine.store
        )
        member.start()
        self._listen()
        self.is_serving = True

    def _make_member(self, config: NodeConfig, folder: DataFolder) -> Any:
        listen_with_tls = partial(listen_without_server, config.connections_max)
        return raft_node.RaftMember(config, folder, None, self.loop, self._give_up, listen_with_tls)

    def _listen(self) -> None:
        self.network.listen(self.loop, lambda: JoiningConnection(self.member.peers, self.name))

    def _counted(self, hold: Callable[..., Any]) -> Callable[..., Any]:
        def count(*arguments: Any) -> Any:
            self.holds += 1
            return hold(*arguments)

        return count

    def _give_up(self, reason: str | KeyspaceError) -> None:
        def complain() -> None:
            raise AssertionError(f"{self.name} has exited: {reason}")

        self.world.at(0, None, complain)  # outside the node, which would catch it

    def stop(self) -> None:
        """Begin a clean shutdown. :attr:`loop` is None once it is over."""

        async def shut_down() -> None:
            await self.member.hand_over()
            self._scripts.stop()
            await self.member.stop()
            self.world.at(0, None, self.kill)

        self.is_serving = False
        self.loop.create_task(shut_down())

    def kill(self) -> None:
        """End the process for good, until the next :meth:`start`."""
        self.is_enabled = False
        self._end_process()
        self.disk.kill()

    def _end_process(self) -> None:
        self.is_serving = False
        if self.loop is not None:
            self.loop.close()
            self.loop = None
            self.threads.unwind()
        if self.machine is not None:
            self.machine.close(clean=False)
            self.machine = None

    # --- Faults -------------------------------------------------------------------------------------------------------

    def cut_power(self) -> None:
        """Cut the power, even in the middle of the node's own callback. Its next use of a disk then raises."""
        self.has_power = self.is_serving = False
        self.disk.cut_power_after(0)
        self.store_disk.cut_after = 0
        if self.loop is not None:
            self.loop.dead = True
        self.world.at(0, None, self._lose_unsynced_writes)

    def _lose_unsynced_writes(self) -> None:
        self._end_process()
        self.disk.crash()
        self.store_disk.cut_after = None
        self.store_disk.spoil(self.random)
        self._boots += 1

    def cut_off(self) -> None:
        """Let nothing pass between this host and any other, its clients or etcd."""
        self.is_cut_off = True

    def repair(self) -> None:
        """Bring back the power and the network."""
        self.has_power = True
        self.is_cut_off = False
        if self.is_enabled:
            self.start()

    # --- Requests, on the node's loop ---------------------------------------------------------------------------------

    def execute(self, call: Call, done: Callable[[Any], None]) -> None:
        """Pass a request on as the server would. ``done`` receives its result or its error."""
        name = unwrap_once(call)[0]
        try:
            if name in ("change_member", "transfer_leadership"):
                self.runtime.administer(call, done)
            elif name in ON_SCRIPT_THREADS:
                self._scripts.submit(call, lambda results: done(*results))
            else:
                self._writes.propose(call, 100, lambda results: done(*results))
        except KeyspaceError as error:
            done(error)

    def make_snapshot(self) -> None:
        self.runtime._keeper.make()

    # --- Parts for the member -----------------------------------------------------------------------------------------

    @property
    def boot_id(self) -> str:
        return f"boot-{self._boots}"

    def open_machine(self, options: Any, random: Any) -> Machine:
        self.machine = Machine.open(
            self.store_disk, options, self.boot_id, random, upkeep=False, boot_ms=self.clock.monotonic_ms
        )
        return self.machine

    def make_writer(self, journal: Any) -> SimWriter:
        return SimWriter(
            journal,
            self._give_up,
            world=self.world,
            life=self.loop,
            clock=self.clock,
            disk=self.disk,
            delay_us=lambda: WRITE_US,
        )


@contextmanager
def simulated_parts(world: World) -> Iterator[None]:
    """Let members take their threads, clocks, stores and random ids from the host that is running."""

    def now_s() -> float:
        return world.now_us / 1e6

    secrets = SimpleNamespace(token_hex=lambda size: running_host().random.randbytes(size).hex())
    of_members = {
        "LoopScheduler": lambda loop: running_host().scheduler,
        "HostClock": lambda: running_host().clock,
        "Random": lambda: world.random(f"member/{running_host().random.random()}"),
        "Machine": SimpleNamespace(
            open=lambda disk, options, boot, random: running_host().open_machine(options, random)
        ),
        "Standby": _Unused,
        "StalenessPublisher": _Unused,
    }
    replacements = [
        (raft_node, of_members),
        (raft_node, {"JournalWriter": lambda journal: running_host().make_writer(journal)}),
        (raft_node, {"SEGMENT_BYTES": SEGMENT_BYTES}),
        (etcd_node, of_members),
        (etcd_node, {"connect": lambda *arguments: running_host().connect_to_etcd()}),
        (identity, {"secrets": secrets}),
        (peers, {"monotonic": now_s}),
        (link, {"monotonic": now_s}),
        (runner, {"steady_s": now_s}),
        (scripts, {"Future": LockstepFuture, "wait": wait_in_lockstep}),
        (writable, {"StoreCopy": PlainCopy}),
    ]
    with ExitStack() as stack:
        for module, names in replacements:
            stack.enter_context(patch.multiple(module, **names))
        yield
