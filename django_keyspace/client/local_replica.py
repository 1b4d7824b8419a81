"""Reads from the store of a node on this host, without a network: the ``replica`` option.

A :class:`Replica` finds the node and opens its store on a background thread; a :class:`LocalCopy` is the open store.
Reads never wait for either. If the copy is unusable (too stale, replaced, damaged, from another cluster, or its node
has stopped), the read falls back to the network and is counted.

The engines that use it are in ``replica_engine.py``.
"""

import contextlib
import logging
import mmap
import os
import random
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import time_ns
from typing import Any, Final

from django_keyspace._platform import process_space, register_at_fork, steady_s
from django_keyspace._platform.threads import DaemonThread, is_uwsgi_master
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.client.remote import RemoteEngine, ask_node
from django_keyspace.exceptions import ConfigurationError, KeyspaceError, NoConnection, StorageError, TooStale
from django_keyspace.protocol.addresses import SOCKET_FILE, Endpoint
from django_keyspace.protocol.name_lookup import look_up
from django_keyspace.protocol.security import Security
from django_keyspace.store import StoreOptions, clock, forget_store, open_store
from django_keyspace.store.environment.environment import RecordCache
from django_keyspace.store.files.closed_descriptors import map_file
from django_keyspace.store.files.folder import boot_id
from django_keyspace.store.files.staleness_record import (
    ENDED,
    FRESHNESS_FILE,
    READABLE,
    RECORD_BYTES,
    REFRESH_MS,
    Freshness,
    unpack,
)
from django_keyspace.store.stores.read_only import ReadOnlyStore

logger = logging.getLogger("django_keyspace.replica")

AUTO: Final = "auto"
STALE_MS: Final = 2_000
"""A node that has not updated its status for this long is considered down."""
ASK_TIMEOUT_MS: Final = 1_000
CLOCKS_APART_MS: Final = 50
"""A node whose clock differs by more than this, plus the round-trip time, does not share this process's clock."""
SEEK_S_MIN: Final = 0.25
SEEK_S_MAX: Final = 15.0
_STATUS_READS_MAX: Final = 4


class LocalCopy:
    """The open store of a node on this host.

    The node publishes its *status* in a small file, which readers map into memory. It says how old the store's data is,
    and has the log clock, by which records expire. It also has the node's *life*, a random value that changes with each
    start, and the store's *generation*, which changes when the store is replaced.

    Arguments:
        store_info: what the node answered to ``node_store``.
        is_foreign: tells whether a cluster differs from the one that this process talks to.
        boot_ns: the host's monotonic clock, in nanoseconds.
    Raises:
        KeyspaceError, OSError: this process cannot read the store.

    Attributes:
        is_standalone: whether it is a single node. Its store has every acknowledged write, so local reads are safe.
        node: the node's name.
        cluster: its cluster's id; empty for a single node.
        store: the store.
        fresh: the last result of :meth:`refresh`.
        noted: the last log index that was recorded as seen by this process.
        from_ms, until_ms: the wall-clock interval in which the result of :meth:`refresh_standalone` is valid.
    """

    __slots__ = (
        "_boot_ns",
        "_file",
        "_generation",
        "_is_foreign",
        "_life",
        "_map",
        "_path",
        "is_standalone",
        "cluster",
        "fresh",
        "from_ms",
        "node",
        "noted",
        "store",
        "until_ms",
    )

    def __init__(
        self,
        store_info: Mapping[str, Any],
        is_foreign: Callable[[str], bool],
        boot_ns: Callable[[], int] = clock.boot_ns,
    ) -> None:
        """Map the node's status file, open its store, and check both. Nothing stays open if that fails."""
        self.is_standalone: bool = store_info["alone"]
        self.node: str = store_info["node"]
        self.cluster: str = store_info["cluster"]
        self._life: bytes = store_info["life"]
        self._generation: int = store_info["generation"]
        self._is_foreign = is_foreign
        self._boot_ns = boot_ns
        self.noted = -1
        self.from_ms = self.until_ms = 0
        self._path = os.path.join(store_info["folder"], FRESHNESS_FILE)
        with open(self._path, "rb") as file:
            file_stat = os.fstat(file.fileno())
            # A node creates a new file at each start, so the file's identity reveals a restart.
            self._file = file_stat.st_dev, file_stat.st_ino
            self._map = map_file(file.fileno(), RECORD_BYTES, mmap.ACCESS_READ)
        # The cached status: when it expires, and the offsets of the data's age and the log time from the host's clock.
        # This one has expired already. refresh() replaces it, or raises if the store may not be read.
        self.fresh = (0, 0, 0)
        try:
            self.refresh(boot_ns() // 1_000_000)
            self.store = _open_read_only(store_info)
            try:
                # A trial read of an arbitrary key in database 0, with no minimum index and no limit on staleness.
                self.read(0, None, "exists", (0, b"\0"))
                # A single node's generation is the inode number of its data file.
                if self.is_standalone and self.store.file_number() != self._generation:
                    raise StorageError(f"{self.store.path} is not the store that node {self.node} has open.")
            except BaseException:
                self.store.end("It could not be read.")
                forget_store(self.store)
                raise
        except BaseException:
            self._map.close()
            raise

    def read(
        self, min_index: int, max_staleness_ms: int | None, name: str, arguments: Sequence[Any]
    ) -> tuple[Any, int, int, str]:
        """Run a read operation.

        Arguments:
            min_index: the lowest applied index that the caller accepts.
            max_staleness_ms: the maximum age of the data; None for no limit.
            name: an operation of ``store.stores.read_only.READABLE_HERE``.
            arguments: its arguments.
        Returns:
            Like the operation ``at``: the result, the log index, the data's age in milliseconds, and the node's name.
        Raises:
            TooStale: the store is too old for this read, or its node is catching up.
            StorageError: this copy can no longer be used.
        """
        if self.is_standalone:
            return *self.read_now(min_index, name, arguments), 0, self.node
        boot_ms = self._boot_ns() // 1_000_000
        # The cached status. Its age and log time are offsets, to which the host's clock is added.
        until_ms, age_ms, log_ms = self.fresh
        if boot_ms >= until_ms:
            until_ms, age_ms, log_ms = self.refresh(boot_ms)
        age_ms += boot_ms
        if max_staleness_ms is not None and age_ms > max_staleness_ms:
            raise self.too_old(age_ms)
        result, index = self.store.read_at(min_index, boot_ms + log_ms, name, arguments)
        # An age of 0 would promise that nothing newer exists, which a member's copy cannot know.
        return result, index, age_ms if age_ms > 0 else 1, self.node

    def read_now(self, min_index: int, name: str, arguments: Sequence[Any]) -> tuple[Any, int]:
        """Run a read operation on a single node's store. Arguments and errors are those of :meth:`read`.

        Returns:
            The result, and the index of the last write that it reflects.
        """
        # The node uses this host's wall clock too, so both agree on what has expired.
        now_ms = time_ns() // 1_000_000
        if not self.from_ms <= now_ms < self.until_ms:
            self.refresh_standalone(now_ms)
        return self.store.read_at(min_index, now_ms, name, arguments)

    def refresh_standalone(self, now_ms: int) -> None:
        """Check the status that a single node publishes. Raises the same errors as :meth:`read`.

        Arguments:
            now_ms: the wall clock.
        """
        self.store.note_log_time(self._check_status(self._boot_ns() // 1_000_000).log_ms)
        self.from_ms, self.until_ms = now_ms, now_ms + REFRESH_MS  # the wall clock may be set back

    def too_old(self, age_ms: int) -> TooStale:
        """Return the error for a read whose staleness limit is below this age."""
        return TooStale(f"The store of node {self.node} may be {age_ms:,} ms old.")

    def refresh(self, boot_ms: int) -> tuple[int, int, int]:
        """Check the node's status, and cache it in :attr:`fresh`. Raises the same errors as :meth:`read`.

        Arguments:
            boot_ms: the host's monotonic clock.
        Returns:
            The time until which the result is valid, and the offsets from that clock to the store's age and to the log
            clock.
        """
        status = self._check_status(boot_ms)
        self.fresh = cached = boot_ms + REFRESH_MS, status.age_ms - status.boot_ms, status.log_ms - status.boot_ms
        return cached

    def _check_status(self, boot_ms: int) -> Freshness:
        """Return the node's status, after checking that its store may be read.

        Raises TooStale if a later read may succeed, and StorageError if this copy must be given up.
        """
        self._check_file()
        status = self._read_status()
        if status.life != self._life or status.flags & ENDED:
            raise StorageError(f"Node {self.node} has ended.")
        if boot_ms - status.boot_ms > STALE_MS:
            raise StorageError(f"Node {self.node} has not updated its status for {boot_ms - status.boot_ms:,} ms.")
        if not status.flags & READABLE:
            raise TooStale(f"Node {self.node} is catching up with its cluster.")
        if status.generation != self._generation:
            raise StorageError(f"The store of node {self.node} was replaced.")
        if self._is_foreign(self.cluster):
            raise StorageError(f"Node {self.node} belongs to cluster {self.cluster}, which LOCATION does not name.")
        return status

    def _check_file(self) -> None:
        """Raise :class:`StorageError` if the node has restarted, or the folder was removed."""
        try:
            file_stat = os.stat(self._path)
        except OSError as error:
            raise StorageError(f"The status file of node {self.node} is missing: {error.strerror}.") from error
        if (file_stat.st_dev, file_stat.st_ino) != self._file:
            raise StorageError(f"Node {self.node} has stopped, and another process is using its folder.")

    def _read_status(self) -> Freshness:
        for _ in range(_STATUS_READS_MAX):
            status = unpack(self._map[:])
            if status is not None:  # otherwise the record was being written at that moment
                return status
        raise TooStale(f"The status file of node {self.node} cannot be read.")

    def end(self) -> None:
        """Close the store. Waits for reads in progress."""
        self.store.end(f"This process no longer reads the store {self.store.path}.")
        forget_store(self.store)
        self._map.close()


def _open_read_only(store_info: Mapping[str, Any]) -> ReadOnlyStore:
    """Open the store that a node's reply to ``node_store`` describes. A process opens each folder only once."""
    options = StoreOptions(
        durability="none",
        databases=store_info["databases"],
        value_bytes_max=store_info["value_bytes_max"],
        replicated=not store_info["alone"],
    )
    try:
        store = open_store(store_info["store"], options, ReadOnlyStore)
    except ConfigurationError:
        # The folder is open with other options. If it is a copy, close it, so that the next search can succeed.
        already_open = open_store(store_info["store"], None, ReadOnlyStore)
        if isinstance(already_open, ReadOnlyStore):  # another alias opened it before the node restarted
            already_open.end(f"The node of {already_open.path} was started again, with other options.")
            forget_store(already_open)
        raise
    if not isinstance(store, ReadOnlyStore):
        raise StorageError(f"The store {store.path} is that of a node in this process.")
    return store


class Replica:
    """Finds and tracks the node on this host whose store this process reads, whenever there is one.

    Arguments:
        engine: the engine for calls over the network.
        path: the node's data folder, the Unix socket in it, or :data:`AUTO`.
        security: the credentials to present to nodes, and to require of them.
        quiet: True if the site did not ask for a replica, so that fallbacks log no warning.

    Attributes:
        copy: its open store; None while there is none that can be used.
        read_cache: see ``BaseStore.use_read_cache``.
        reads: how many reads were answered here.
        fallbacks: how many eligible reads went over the network instead.
        last_error: the reason for the latest fallback; None while local reads work.
    """

    def __init__(self, engine: RemoteEngine, path: str, security: Security, quiet: bool = False) -> None:
        self._engine = engine
        self._path = path
        self._security = security
        self._log_level = logging.DEBUG if quiet else logging.WARNING
        self.reads = self.fallbacks = 0
        self.copy: LocalCopy | None = None
        self.read_cache: RecordCache | None = None
        # A copy that has been given up, and that the next search will close.
        self._abandoned_copy: LocalCopy | None = None
        self.last_error: str | None = None
        self._rate_limited_log = RateLimitedLog(logger)
        self._search_delay_s = SEEK_S_MIN
        self._next_search_at_s = 0.0
        # This creates the search's lock.
        self.after_fork()

    def after_fork(self) -> None:
        """Reset in a forked child, which has none of the parent's threads. An open store reopens automatically."""
        self._search_lock = threading.Lock()
        """Held by the thread that looks for the node. Calls never wait for it."""

    def figures(self) -> dict[str, Any]:
        """Return the statistics for ``cache.status()``."""
        copy = self.copy
        return {
            "node": copy.node if copy else None,
            "is_safe": copy.is_standalone if copy else None,
            "reads": self.reads,
            "fallbacks": self.fallbacks,
            "last_error": self.last_error,
        }

    def seek(self) -> None:
        """Look for the node in the background, unless there is a copy, or a search is running or not due yet."""
        now_s = steady_s()
        if now_s < self._next_search_at_s or self._search_lock.locked() or self.copy is not None:
            return
        if is_uwsgi_master():
            return  # a thread could make its forked workers hang
        self._next_search_at_s = now_s + SEEK_S_MIN  # so that other calls do not start a thread too
        with contextlib.suppress(RuntimeError):  # no more threads, or the process is ending
            DaemonThread(target=self._seek, name="keyspace-replica").start()

    def record_missing_copy(self) -> None:
        """Record that no copy was available for a read."""
        self.fallbacks += 1
        self.seek()

    def record_failed_read(self, copy: LocalCopy, error: Exception) -> None:
        """Record that the copy could not answer a read, which falls back to the network.

        After a StorageError, the copy is given up, and a new search starts at once.
        """
        self.fallbacks += 1
        # A copy that is merely behind stays in use.
        if isinstance(error, TooStale):
            return
        # An exception from a signal handler is no fault of the copy, and must reach the caller.
        reraise_interrupt(error)
        self._log_fallback(error)
        if not isinstance(error, StorageError):
            return  # the problem is with this call, and the node will report it
        # Another thread may have given it up already.
        if self.copy is not copy:
            return
        # The search's thread closes it, since closing waits for reads in progress.
        self._abandoned_copy, self.copy = copy, None
        self._next_search_at_s = 0.0
        self._search_delay_s = SEEK_S_MIN
        self.seek()

    def close(self) -> None:
        """Close the store; the next read looks for it again."""
        copy, self.copy = self.copy, None
        self._next_search_at_s = 0.0
        if copy is not None:
            copy.end()

    def _seek(self) -> None:
        """Look for the node and open its store, on a background thread. Each failure delays the next search more."""
        search_lock = self._search_lock
        # Only one search runs at a time, and an earlier one may have succeeded meanwhile.
        if not search_lock.acquire(blocking=False):
            return
        try:
            if self.copy is not None:
                return
            abandoned, self._abandoned_copy = self._abandoned_copy, None
            if abandoned is not None:
                abandoned.end()
            self.copy = copy = self.find()
            logger.info("Local reads from node %s: %s", copy.node, copy.store.path)
            self._search_delay_s = SEEK_S_MIN
            self.last_error = None
        except Exception as error:
            self._log_fallback(error)
            # Add jitter, so that many processes do not search at the same moment.
            self._next_search_at_s = steady_s() + self._search_delay_s * (0.5 + random.random())
            self._search_delay_s = min(2 * self._search_delay_s, SEEK_S_MAX)
        finally:
            search_lock.release()

    def find(self) -> LocalCopy:
        """Find the node and open its store. Waits for the node's answer.

        Raises:
            KeyspaceError, OSError: no usable node was found; the error is that of the last candidate.
        """
        last_error: Exception = NoConnection("No node of the location is on this host.")
        for path in self._candidate_sockets():
            try:
                return self._open_copy(path)
            except (KeyspaceError, OSError) as error:
                last_error = error
        raise last_error

    def _open_copy(self, path: str) -> LocalCopy:
        """Ask the node at a Unix socket about its store, and open that.

        Raises KeyspaceError unless the node shares this process's host, clock and process ids, and belongs to LOCATION.
        """
        before_ms = clock.boot_ms()
        store_info = ask_node(Endpoint(path=path), self._security, "node_store", timeout_ms=ASK_TIMEOUT_MS)
        after_ms = clock.boot_ms()
        if store_info["boot_id"] != boot_id():
            raise StorageError(f"The node at {path} is on another machine, or in another boot of this one.")
        if not before_ms - CLOCKS_APART_MS <= store_info["boot_ms"] <= after_ms + CLOCKS_APART_MS:
            raise StorageError(f"The node at {path} has another clock than this process: is it in another container?")
        if store_info["process_space"] != process_space():
            raise StorageError(
                f"The node at {path} does not share process ids with this process, and LMDB tells readers apart by them: is it "
                "in another container?"
            )
        cluster = self._engine.cluster
        has_met_cluster = cluster is not None and cluster.id is not None
        # A single node must be the very process that LOCATION leads to. For a member, LocalCopy compares the cluster's
        # id. Until that id is known, LOCATION must at least contain the address of one of the members.
        if store_info["alone"]:
            if cluster is not None or not self._is_node_of_location(path, store_info["life"]):
                raise NoConnection(f"The node at {path} runs alone, and is not the one that LOCATION names.")
        elif not has_met_cluster and not self._is_in_location(store_info["addresses"]):
            raise NoConnection(f"No node in LOCATION has answered yet, so the node at {path} cannot be identified.")
        copy = LocalCopy(store_info, self._is_foreign)
        copy.store.use_read_cache(self.read_cache)
        return copy

    def _is_foreign(self, cluster: str) -> bool:
        """Return True if LOCATION is known to lead to a cluster with another id."""
        known_cluster = self._engine.cluster
        return known_cluster is not None and known_cluster.id not in (None, cluster)

    def _is_in_location(self, addresses: Iterator[str | None]) -> bool:
        """Return True if LOCATION names the address of a member."""
        return not {str(endpoint) for endpoint in self._engine.endpoints}.isdisjoint(addresses)

    def _is_node_of_location(self, path: str, life: bytes) -> bool:
        """Return True if the single node of LOCATION is the one behind this socket, and has not been restarted."""
        endpoint = self._engine.endpoints[0]
        if endpoint.path == path:
            return True
        store_info = ask_node(endpoint, self._security, "node_store", timeout_ms=ASK_TIMEOUT_MS)
        return bool(store_info["life"] == life)

    def _candidate_sockets(self) -> Iterator[str]:
        """Yield the paths of Unix sockets where the node may be.

        With :data:`AUTO`, each node on this host is asked for its data folder, which contains its socket.
        """
        if self._path != AUTO:
            yield os.path.join(self._path, SOCKET_FILE) if os.path.isdir(self._path) else self._path
            return
        cluster = self._engine.cluster
        endpoints = self._engine.endpoints if cluster is None else cluster.endpoints
        # Learners are listed last, and are the nodes that a host runs for its own reads.
        for endpoint in reversed(endpoints):
            if endpoint.path:
                yield endpoint.path
            elif is_on_this_host(endpoint):
                try:
                    store_info = ask_node(endpoint, self._security, "node_store", timeout_ms=ASK_TIMEOUT_MS)
                except KeyspaceError as error:
                    logger.debug("Node at %s: %s", endpoint, error)
                    continue
                yield os.path.join(store_info["folder"], SOCKET_FILE)

    def _log_fallback(self, error: Exception) -> None:
        """Log why reads go over the network, each kind of reason at most once a minute."""
        self.last_error = str(error)
        message = f"Reads go over the network instead of to a local node's store: {error}"
        self._rate_limited_log.log(self._log_level, (type(error),), message)


def is_on_this_host(endpoint: Endpoint) -> bool:
    """Return True if an address belongs to this host."""
    try:
        addresses = look_up(endpoint.host, steady_s() + ASK_TIMEOUT_MS / 1000)
    except OSError, UnicodeError:
        return False
    for address in addresses:
        try:
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
                probe.bind((address, 0))  # binding succeeds only for a local address
            return True
        except OSError:
            continue
    return False


_replicas: dict[tuple[RemoteEngine, str, Security, bool], Replica] = {}


def replica_of(engine: RemoteEngine, path: str, security: Security, quiet: bool) -> Replica:
    """Return the replica that this process's aliases share for a location and path. See :class:`Replica`."""
    # Aliases that differ only in their writes have engines of their own, but read the same files.
    key = (engine.plain_twin or engine, path, security, quiet)
    return _replicas.get(key) or _replicas.setdefault(key, Replica(*key))


def _after_fork_in_child() -> None:
    for replica in list(_replicas.values()):
        replica.after_fork()


register_at_fork(after_in_child=_after_fork_in_child)
