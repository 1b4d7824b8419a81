"""Tracks the entry versions that nodes can read, so that the leader never writes one that a node cannot (rule 34).

A node's version key outlives its process, so a node that is briefly down still counts. The leader deletes the key once the node
has been gone for :data:`AWAY_MS`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace.node.etcd.interfaces import Delete, Etcd, KeyValue, Read
from django_keyspace.node.etcd.keys import Keys, read_entry, read_head, value_of
from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.log.log_driver import Readers
from django_keyspace.node.state.entries import ENTRY_VERSION, ENTRY_VERSION_BASE, version_of_entry

if TYPE_CHECKING:
    from django_keyspace.node.etcd.driver import EtcdDriver

EVERY_MS: Final = 10_000
AWAY_MS: Final = 3_600_000
DELETES_MAX: Final = 8
"""Per transaction, to stay within etcd's ``--max-txn-ops``."""


async def highest_version(keys: Keys, read: Callable[[Read], Awaitable[Sequence[KeyValue]]]) -> int:
    """Return the highest version among the entries in etcd; 0 if there are none.

    The log may take a gigabyte, so this reads only the last entry of each term. A leader keeps a version once it has
    used it, unless an older node joins.
    """
    version = 0
    index = read_head(value_of(await read(Read(keys.head)))).index
    while entry_keys := await read(Read(keys.entry(index))):
        entry, piece_count = read_entry(entry_keys[0].key, entry_keys[0].value)
        if piece_count:
            # A large entry is stored in pieces, and the first one has its version.
            first_piece = await read(Read(keys.part(index, entry.term, 0)))
            entry = entry._replace(data=value_of(first_piece) or b"")
        version = max(version, version_of_entry(entry))
        # The keys of terms count down, so the first one from here names the start of this entry's term.
        term_keys = await read(Read(keys.term(index), keys.terms_end, limit=1))
        # Release 0.1.0 wrote no keys for terms.
        if not term_keys:
            break
        # Continue with the last entry of the previous term. The loop ends at an index that has no entry.
        index = keys.term_start(term_keys[0].key) - 1
    return version


class NodeVersions:
    """Finds the newest entry version that all nodes read."""

    def __init__(self, driver: EtcdDriver, etcd: Etcd, keys: Keys, clock: NodeClock) -> None:
        self._driver = driver
        self._etcd = etcd
        self._keys = keys
        self._clock = clock
        self._next_check_ms = 0
        self._absent_since_ms: dict[str, int] = {}

    def readers(self) -> Readers:
        """See :meth:`LogDriver.readers`."""
        versions = self._driver.directory.versions
        outdated_nodes = sorted(name for name, version in versions.items() if version < ENTRY_VERSION)
        oldest_version = min((versions[name] for name in outdated_nodes), default=ENTRY_VERSION)
        # A node that cannot read the base version holds nothing back. It stops at the first such entry.
        version = max(oldest_version, ENTRY_VERSION_BASE)
        return Readers(version) if version == ENTRY_VERSION else Readers(version, outdated_nodes)

    def prune_departed(self) -> None:
        """On the leader, delete the version keys of nodes that have not been registered for :data:`AWAY_MS`."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_check_ms:
            return
        self._next_check_ms = now_ms + EVERY_MS
        directory = self._driver.directory
        absent_nodes = (
            directory.versions.keys() - directory.nodes.keys() if self._driver.leads and directory.is_known else set()
        )
        # The time starts again for a node that returns, and for all of them if this node stops leading.
        self._absent_since_ms = {name: self._absent_since_ms.get(name, now_ms) for name in absent_nodes}
        departed_nodes = [name for name, since_ms in self._absent_since_ms.items() if now_ms - since_ms > AWAY_MS]
        if departed_nodes:
            self._etcd.transact(
                [], [Delete(self._keys.version(name)) for name in departed_nodes[:DELETES_MAX]], [], lambda _: None
            )
