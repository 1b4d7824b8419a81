"""Leader election: the node that creates the key ``lead`` leads until its lease ends.

The key's value names the node and its lease, and its create revision is the term. The lease only decides when others
may campaign. Safety comes from comparing the key in every transaction.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Final, NamedTuple

from django_keyspace.node.etcd.interfaces import (
    Compare,
    Done,
    Etcd,
    EtcdError,
    EtcdLeaseLost,
    EtcdUnknown,
    KeyValue,
    Put,
    Read,
)
from django_keyspace.node.etcd.keys import Head, Keys, Published, read_head, read_published, value_of
from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.io.interfaces import Scheduler

logger = logging.getLogger("django_keyspace.node")

LEASE_S: Final = 2
"""The shortest lease that etcd grants by default."""
RENEWALS: Final = 4
"""Renewals per lease period."""
SPREAD_MS: Final = 40
"""The longest random delay before a campaign."""
RETRY_MS: Final = 300


class Election(NamedTuple):
    """The result of a successful campaign.

    Attributes:
        term: the create revision of ``lead``.
        head: the last entry, which the new leader needs before it appends.
        published: the previous leader's last heartbeat.
        lead: the value of ``lead``.
    """

    term: int
    head: Head
    published: Published
    lead: bytes


def lead_value(node: str, lease: int) -> bytes:
    """The value of ``lead``."""
    return f"{node}/{lease}".encode()


def leader_in(value: bytes) -> str:
    """Return the node id in a value of ``lead``."""
    return value.decode(errors="replace").partition("/")[0]


class Leadership:
    """Campaigns for one node and renews its lease. Calls ``won`` and ``lost`` as leadership changes.

    A lease is an id from etcd; 0 means none. While the main loop is too busy to renew it, the node's standby thread
    does.

    Attributes:
        term: the node's term, or 0 if it does not lead.
    """

    def __init__(
        self,
        node: str,
        etcd: Etcd,
        keys: Keys,
        clock: NodeClock,
        scheduler: Scheduler,
        random: Random,
        won: Callable[[Election], None],
        lost: Callable[[str], None],
    ) -> None:
        self._node = node
        self._etcd = etcd
        self._keys = keys
        self._clock = clock
        self._scheduler = scheduler
        self._random = random
        self._on_won = won
        self._on_lost = lost
        self._lease = 0
        self._lease_ends_ms = self._renew_at_ms = self._next_attempt_ms = 0
        self._is_campaigning = False
        # Two pairs that only the standby thread writes: (lease id, when that thread renews it next) and
        # (lease id, when it ends).
        self._standby_next_renewal = self._standby_lease_end = (0, 0)
        self.term = 0

    # --- Campaigning --------------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Try to become the leader, after a short random delay."""
        now_ms = self._clock.monotonic_ms()
        if self.term or self._is_campaigning or now_ms < self._next_attempt_ms:
            return
        self._is_campaigning = True
        self._scheduler.call_later(self._random.randint(0, SPREAD_MS), self._request_lease)

    def _request_lease(self) -> None:
        self._lease_ends_ms = self._clock.monotonic_ms() + LEASE_S * 1_000
        self._etcd.grant(LEASE_S, self._on_lease_granted)

    def _on_lease_granted(self, lease: int | EtcdError) -> None:
        if isinstance(lease, EtcdError):
            self._abandon_campaign(0)
        else:
            self._create_lead_key(lease)

    def _create_lead_key(self, lease: int) -> None:
        """Create ``lead`` if it does not exist, or else read it. Either way, also read ``head`` and the log time."""
        reads = [Read(self._keys.lead), Read(self._keys.head), Read(self._keys.time)]
        write = Put(self._keys.lead, lead_value(self._node, lease), lease)
        self._etcd.transact(
            [Compare(self._keys.lead, create_revision=0)],
            [write, *reads[1:]],
            reads,
            partial(self._on_campaign_response, lease),
        )

    def _on_campaign_response(self, lease: int, response: Done | EtcdError) -> None:
        """Lead if this node has created ``lead``. Otherwise retry or abandon the campaign.

        A response that did not succeed has the results of reading ``lead``, ``head`` and the log time. One that
        succeeded has only the last two.
        """
        if isinstance(response, EtcdError):
            # If the outcome is unknown, a retry shows whether this node has won, as long as the lease lasts.
            if not isinstance(response, EtcdUnknown) or self._clock.monotonic_ms() >= self._lease_ends_ms:
                self._abandon_campaign(lease)
            else:
                self._create_lead_key(lease)
            return
        if response.succeeded:
            self._begin_to_lead(lease, response.revision, response.found)
            return
        lead_keys = response.found[0]
        lead = lead_keys[0] if lead_keys else None
        if lead is not None and lead.value == lead_value(self._node, lease):
            # The key is this node's own: an earlier attempt succeeded, but its response was lost.
            self._begin_to_lead(lease, lead.create_revision, response.found[1:])
        else:
            self._abandon_campaign(lease)

    def _begin_to_lead(self, lease: int, term: int, head_and_time: Sequence[Sequence[KeyValue]]) -> None:
        """Report the won election. ``head_and_time`` has the results of reading those two keys."""
        self._is_campaigning = False
        self._lease = lease
        self.term = term
        self._renew_at_ms = self._clock.monotonic_ms()
        head, published = map(value_of, head_and_time)
        self._on_won(Election(term, read_head(head), read_published(published), lead_value(self._node, lease)))

    def _abandon_campaign(self, lease: int) -> None:
        """End the campaign, revoke its lease if it has one, and allow the next one after :data:`RETRY_MS`."""
        self._is_campaigning = False
        self._next_attempt_ms = self._clock.monotonic_ms() + RETRY_MS
        if lease:
            self._etcd.revoke(lease, lambda error: None)

    def revoke_stale_lease(self, value: bytes) -> None:
        """Revoke a lease that an earlier run or term of this node left behind, instead of waiting for it to expire.

        ``value`` is the value of ``lead``, which ends with the lease's id.
        """
        if self.term or self._is_campaigning:
            return  # the lease may be the one that this node holds or is acquiring
        _, _, lease = value.rpartition(b"/")
        if self._clock.monotonic_ms() >= self._next_attempt_ms and lease.isdigit():
            self._next_attempt_ms = self._clock.monotonic_ms() + RETRY_MS
            self._etcd.revoke(int(lease), lambda error: None)

    # --- Leading ------------------------------------------------------------------------------------------------------

    def check_lease(self) -> None:
        """Renew the lease, or step down if it has expired, for example during a pause of this process."""
        if not self.term:
            return
        now_ms = self._clock.monotonic_ms()
        # The standby thread may have renewed the lease while this loop was busy.
        standby_lease, standby_ends_ms = self._standby_lease_end
        if standby_lease == self._lease:
            self._lease_ends_ms = max(self._lease_ends_ms, standby_ends_ms)
        if now_ms >= self._lease_ends_ms:
            logger.warning("This node's leader lease in etcd was not renewed in time")
            self.release("its lease has expired")
        elif now_ms >= self._renew_at_ms:
            self._renew_at_ms = now_ms + LEASE_S * 1_000 // RENEWALS
            self._etcd.keep_alive(self._lease, partial(self._on_renewed, self._lease, now_ms))

    def _on_renewed(self, lease: int, sent_ms: int, ttl_s: int | EtcdError) -> None:
        """Extend the lease's end, counting from when the renewal was sent. Steps down if etcd has ended the lease."""
        if lease != self._lease:
            return
        if isinstance(ttl_s, EtcdLeaseLost):
            self.release("etcd has ended its lease")
        elif not isinstance(ttl_s, EtcdError):
            self._lease_ends_ms = max(self._lease_ends_ms, sent_ms + ttl_s * 1_000)

    def renew_from_standby(self, etcd: Etcd, *, is_busy: bool) -> None:
        """Renew the lease while the main loop is busy. The standby thread calls this each tick, with its own client.

        A new lease is renewed once in any case, so that this client is connected before it is needed.
        """
        lease = self._lease
        now_ms = self._clock.monotonic_ms()
        last_renewed_lease, due_ms = self._standby_next_renewal
        if lease and (lease != last_renewed_lease or (is_busy and now_ms >= due_ms)):
            self._standby_next_renewal = lease, now_ms + LEASE_S * 1_000 // RENEWALS
            etcd.keep_alive(lease, partial(self._on_renewed_from_standby, lease, now_ms))

    def _on_renewed_from_standby(self, lease: int, sent_ms: int, ttl_s: int | EtcdError) -> None:
        if lease == self._lease and not isinstance(ttl_s, EtcdError):  # the main loop deals with errors
            self._standby_lease_end = lease, sent_ms + ttl_s * 1_000

    def release(
        self, reason: str, done: Callable[[EtcdError | None], None] = lambda error: None, pause_ms: int = RETRY_MS
    ) -> None:
        """Step down, and do not campaign for ``pause_ms``. A node that does not lead may call this too.

        ``done`` is called once the lease is revoked, or in the next loop iteration if there is none.
        """
        lease, self._lease = self._lease, 0
        self._next_attempt_ms = self._clock.monotonic_ms() + pause_ms
        if self.term:
            self.term = 0
            self._on_lost(reason)
        if lease:
            self._etcd.revoke(lease, done)
        else:
            self._scheduler.call_soon(done, None)
