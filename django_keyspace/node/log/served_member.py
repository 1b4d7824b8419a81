"""Base class of cluster members, whether Raft or etcd holds their log."""

import logging
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

from django_keyspace.exceptions import StorageError
from django_keyspace.node.io.disk import is_full_disk
from django_keyspace.node.io.scheduler import LoopScheduler
from django_keyspace.node.log.log_driver import LogDriver
from django_keyspace.node.log.staleness_publisher import StalenessPublisher, StorePosition
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.node.state.snapshot_files import THREAD as SNAPSHOT_THREAD
from django_keyspace.node.state.snapshot_files import SnapshotStore
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations.node_status import ClusterStatus
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.options import Counters

logger = logging.getLogger("django_keyspace.node")

SNAPSHOT_GRACE_S: Final = 5.0
"""How long a stopping node lets a snapshot continue. Copying a large store takes longer than a service manager waits."""


def stop_threads(scheduler: LoopScheduler, snapshots: SnapshotStore) -> None:
    """End a member's background work. A snapshot that is cancelled here is made or installed after the next start."""
    scheduler.wait_for(SNAPSHOT_THREAD, SNAPSHOT_GRACE_S)
    snapshots.cancelled.set()
    scheduler.stop()


def close_store(machine: Machine) -> None:
    """Close a member's store cleanly. A full disk is no failure, because the log has every write."""
    try:
        machine.close(clean=True)
    except StorageError as error:
        if not is_full_disk(error):
            raise
        logger.warning("The disk is too full to mark the store as clean. After a reboot, the node has to rebuild it.")


class ServedMember(ABC):
    """A member's store and log. The methods of its lifecycle are listed in the order in which they are called.

    Arguments:
        config: the node's configuration.
        folder: its data folder, held by this process.

    Attributes:
        machine: its store.
        runtime: its part in the log.
        staleness_publisher: publishes the state of the store to local replicas.
        waits_for: why the node takes no part in its cluster yet.
    """

    machine: Machine
    runtime: LogDriver
    staleness_publisher: StalenessPublisher

    def __init__(self, config: NodeConfig, folder: DataFolder) -> None:
        self.config = config
        self._folder = folder
        self.waits_for = ""

    @abstractmethod
    async def find_cluster(self, listening: socket.socket) -> None:
        """Wait until the data folder records which cluster the node belongs to."""

    @abstractmethod
    def open(self) -> None:
        """Open the store and the log."""

    @abstractmethod
    async def settle(self, listening: socket.socket) -> None:
        """Verify that this folder may take part at this address."""

    @abstractmethod
    def start(self) -> None:
        """Start replicating."""

    @abstractmethod
    async def hand_over(self) -> None:
        """Transfer the leadership, if this node has it."""

    @abstractmethod
    async def stop(self) -> None:
        """Close everything cleanly, after the server has stopped."""

    @abstractmethod
    async def abandon(self) -> None:
        """Close everything without further writes, after a failure."""

    @abstractmethod
    def facts(self) -> list[tuple[str, str]]:
        """Return rows for the summary that the node prints when it is ready."""

    @abstractmethod
    def describe(self) -> ClusterStatus:
        """Return the result of :meth:`LogDriver.describe`."""

    @abstractmethod
    def not_ready(self) -> str | None:
        """Return why the node cannot serve safe reads or take part, or None if it can."""

    @property
    @abstractmethod
    def age_ms(self) -> int | None:
        """An upper bound on the store's staleness; None if it is unknown."""

    @property
    @abstractmethod
    def may_be_read(self) -> bool:
        """Whether local replicas may read the store."""

    def seen(self) -> StorePosition | None:
        """Return the store's position for local replicas, or None while they must not read it."""
        if not self.may_be_read:
            return None
        return StorePosition(self.machine.generation, self.machine.applied_index, self.log_time_ms(), self.age_ms)

    def store_facts(self) -> dict[str, Any]:
        """Return the store's location, owner and settings, which are published for local replicas.

        A local replica is a client on the same host that reads the store's files directly.
        """
        options = self.config.store_options()
        return {
            "alone": False,  # even a cluster of one may gain members, and then another leader
            "node": self.config.node_id,
            "member": self.runtime.node,
            "cluster": self.runtime.cluster,
            "store": str(self._folder.path / self.machine.folder),
            "generation": self.machine.generation,
            "databases": options.databases,
            "value_bytes_max": options.value_bytes_max,
            "addresses": [row["address"] for row in self.runtime.members()["nodes"]],
        }

    def log_time_ms(self) -> int:
        """The log clock."""
        return self.runtime.log_time_ms()

    @property
    def counters(self) -> Counters:
        """This process's counters for the current store."""
        return self.machine.store.counters

    def read_transaction(self, what: str, do: Callable[[Any, Environment], Any]) -> Any:
        """Run a function in a read transaction of the current store, and return its result."""
        return self.machine.store.read_transaction(what, do)

    def read(self, name: str, *arguments: Any) -> Any:
        """Read from the local store, however stale it is. For operators."""
        return self.machine.read(self.log_time_ms(), name, *arguments)
