"""The grantor of a single node, which has no leadership to lose."""

from random import Random

from django_keyspace.node.io.clock import HostClock
from django_keyspace.node.leases.grantor import Grantor
from django_keyspace.store import Store


class SingleNodeLeases:
    """Connects a grantor to a single node's store: see :class:`~django_keyspace.node.leases.grantor.Host`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._disruptions = store.disruptions
        self.grantor = Grantor(self, HostClock.monotonic_ms, Random())
        self.grantor.begin_epoch()
        store.spare_from_eviction(self.grantor.may_be_copied, self.grantor.ask_for_room)

    def may_grant(self) -> bool:
        """Return True, unless records may have vanished without a write. Then a new epoch begins first (rule 10)."""
        disruptions = self._store.disruptions
        if disruptions == self._disruptions:
            return True
        self._disruptions = disruptions
        self.grantor.begin_epoch()
        return False

    def log_time_ms(self) -> int:
        """Return the store's log clock."""
        return self._store.log_time_ms()

    def store_limit_bytes(self) -> int:
        """Return how much data the store may hold."""
        return self._store.eviction_limit_bytes
