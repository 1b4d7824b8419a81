"""Leader election: the node that creates the key ``lead`` leads until its lease ends.

The lease only decides when others may campaign. Safety comes from comparing the key in every transaction.
"""

from __future__ import annotations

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
        self._won = won
        self._lost = lost
        self._lease = 0
        self._ends_ms = self._renew_at_ms = self._try_at_ms = 0
        self._is_trying = False
        # Written only by the standby thread: a lease, with the time of its next renewal there, and with its end.
        self._standby_due = self._standby_ends = (0, 0)
        self.term = 0

    # --- Campaigning --------------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Try to become the leader, after a short random delay."""
        now_ms = self._clock.monotonic_ms()
        if self.term or self._is_trying or now_ms < self._try_at_ms:
            return
        self._is_trying = True
        self._scheduler.call_later(self._random.randint(0, SPREAD_MS), self._begin)

    def _begin(self) -> None:
        self._ends_ms = self._clock.monotonic_ms() + LEASE_S * 1_000
        self._etcd.grant(LEASE_S, self._granted)

    def _granted(self, lease: int | EtcdError) -> None:
        if isinstance(lease, EtcdError):
            self._give_up(0)
        else:
            self._ask(lease)

    def _ask(self, lease: int) -> None:
        reads = [Read(self._keys.lead), Read(self._keys.head), Read(self._keys.time)]
        write = Put(self._keys.lead, lead_value(self._node, lease), lease)
        self._etcd.transact(
            [Compare(self._keys.lead, create_revision=0)], [write, *reads[1:]], reads, partial(self._answered, lease)
        )

    def _answered(self, lease: int, answer: Done | EtcdError) -> None:
        if isinstance(answer, EtcdError):
            # If the outcome is unknown, a retry shows whether this node has won.
            if not isinstance(answer, EtcdUnknown) or self._clock.monotonic_ms() >= self._ends_ms:
                self._give_up(lease)
            else:
                self._ask(lease)
            return
        if answer.succeeded:
            self._begin_to_lead(lease, answer.revision, answer.found)
            return
        leads = answer.found[0]
        lead = leads[0] if leads else None
        if lead is not None and lead.value == lead_value(self._node, lease):
            self._begin_to_lead(lease, lead.create_revision, answer.found[1:])
        else:
            self._give_up(lease)

    def _begin_to_lead(self, lease: int, term: int, found: Sequence[Sequence[KeyValue]]) -> None:
        self._is_trying = False
        self._lease = lease
        self.term = term
        self._renew_at_ms = self._clock.monotonic_ms()
        head, published = map(value_of, found)
        self._won(Election(term, read_head(head), read_published(published), lead_value(self._node, lease)))

    def _give_up(self, lease: int) -> None:
        self._is_trying = False
        self._try_at_ms = self._clock.monotonic_ms() + RETRY_MS
        if lease:
            self._etcd.revoke(lease, lambda error: None)

    def revoke_stale_lease(self, value: bytes) -> None:
        """Revoke a lease that an earlier run or term of this node left behind, instead of waiting for it to expire."""
        if self.term or self._is_trying:
            return  # the lease may be the one that this node holds or is acquiring
        _, _, lease = value.rpartition(b"/")
        if self._clock.monotonic_ms() >= self._try_at_ms and lease.isdigit():
            self._try_at_ms = self._clock.monotonic_ms() + RETRY_MS
            self._etcd.revoke(int(lease), lambda error: None)

    # --- Leading ------------------------------------------------------------------------------------------------------

    def check_lease(self) -> None:
        """Renew the lease, or step down if it has expired, for example during a pause of this process."""
        if not self.term:
            return
        now_ms = self._clock.monotonic_ms()
        lease, ends_ms = self._standby_ends
        if lease == self._lease:
            self._ends_ms = max(self._ends_ms, ends_ms)
        if now_ms >= self._ends_ms:
            logger.warning("This node's leader lease in etcd was not renewed in time")
            self.release("its lease has expired")
        elif now_ms >= self._renew_at_ms:
            self._renew_at_ms = now_ms + LEASE_S * 1_000 // RENEWALS
            self._etcd.keep_alive(self._lease, partial(self._renewed, self._lease, now_ms))

    def _renewed(self, lease: int, asked_ms: int, answer: int | EtcdError) -> None:
        if lease != self._lease:
            return
        if isinstance(answer, EtcdLeaseLost):
            self.release("etcd has ended its lease")
        elif not isinstance(answer, EtcdError):
            self._ends_ms = max(self._ends_ms, asked_ms + answer * 1_000)

    def renew_from_standby(self, etcd: Etcd, *, is_busy: bool) -> None:
        """Renew the lease while the main loop is busy. The standby thread calls this each tick, with its own client.

        A new lease is renewed once in any case, so that this client is connected before it is needed.
        """
        lease = self._lease
        now_ms = self._clock.monotonic_ms()
        known, due_ms = self._standby_due
        if lease and (lease != known or (is_busy and now_ms >= due_ms)):
            self._standby_due = lease, now_ms + LEASE_S * 1_000 // RENEWALS
            etcd.keep_alive(lease, partial(self._renewed_from_standby, lease, now_ms))

    def _renewed_from_standby(self, lease: int, asked_ms: int, answer: int | EtcdError) -> None:
        if lease == self._lease and not isinstance(answer, EtcdError):  # the main loop deals with errors
            self._standby_ends = lease, asked_ms + answer * 1_000

    def release(
        self, reason: str, done: Callable[[EtcdError | None], None] = lambda error: None, pause_ms: int = RETRY_MS
    ) -> None:
        """Step down, and do not campaign for ``pause_ms``. Calls ``done`` once the lease is revoked."""
        lease, self._lease = self._lease, 0
        self._try_at_ms = self._clock.monotonic_ms() + pause_ms
        if self.term:
            self.term = 0
            self._lost(reason)
        if lease:
            self._etcd.revoke(lease, done)
        else:
            self._scheduler.call_soon(done, None)
