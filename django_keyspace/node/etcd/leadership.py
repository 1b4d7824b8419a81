"""Who orders the writes: the node that has written ``lead``, for as long as its lease lasts.

The lease decides who may try, and never who may write: that does the key's create revision, in each transaction.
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
"""The shortest that etcd grants by default."""
RENEWALS: Final = 4
"""So many in the time of a lease."""
SPREAD_MS: Final = 40
"""Nodes that see a leader go ask one after the other, over so long."""
RETRY_MS: Final = 300


class Won(NamedTuple):
    """What a new leader finds.

    Attributes:
        term: the number of its time of leading.
        head: the last entry, which it needs before it adds one.
        published: the log clock, as the last leader has published it.
    """

    term: int
    head: Head
    published: Published
    lead: bytes


def lead_value(node: str, lease: int) -> bytes:
    """The value of ``lead``."""
    return f"{node}/{lease}".encode()


def leader_in(value: bytes) -> str:
    """The id of the node that leads, from that value."""
    return value.decode(errors="replace").partition("/")[0]


class Leadership:
    """One node's attempts to lead, and its lease while it does.

    Arguments:
        node: its id.
        etcd: the client.
        keys: of the log.
        clock, scheduler, random: parts of the node.
        won: told when this node leads.
        lost: told when it does not any more.

    Attributes:
        term: the number of this time of leading; 0 if this node does not lead.
    """

    def __init__(
        self,
        node: str,
        etcd: Etcd,
        keys: Keys,
        clock: NodeClock,
        scheduler: Scheduler,
        random: Random,
        won: Callable[[Won], None],
        lost: Callable[[], None],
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
        self.term = 0

    # --- Beginning ----------------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Nobody leads, as far as this node knows: try it, soon."""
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
        look = [Read(self._keys.lead), Read(self._keys.head), Read(self._keys.time)]
        write = Put(self._keys.lead, lead_value(self._node, lease), lease)
        self._etcd.transact(
            [Compare(self._keys.lead, create_revision=0)], [write, *look[1:]], look, partial(self._answered, lease)
        )

    def _answered(self, lease: int, answer: Done | EtcdError) -> None:
        if isinstance(answer, EtcdError):
            # Nobody knows whether this node leads: the next answer says it.
            if not isinstance(answer, EtcdUnknown) or self._clock.monotonic_ms() >= self._ends_ms:
                self._give_up(lease)
            else:
                self._ask(lease)
            return
        if answer.succeeded:
            self._begin_to_lead(lease, answer.revision, answer.found)
            return
        lead = answer.found[0][0] if answer.found[0] else None
        if lead is not None and lead.value == lead_value(self._node, lease):
            self._begin_to_lead(lease, lead.create_revision, answer.found[1:])
        else:
            self._give_up(lease)

    def _begin_to_lead(self, lease: int, term: int, found: Sequence[Sequence[KeyValue]]) -> None:
        self._is_trying = False
        self._lease, self.term = lease, term
        self._renew_at_ms = self._clock.monotonic_ms()
        head, published = map(value_of, found)
        self._won(Won(term, read_head(head), read_published(published), lead_value(self._node, lease)))

    def _give_up(self, lease: int) -> None:
        self._is_trying = False
        self._try_at_ms = self._clock.monotonic_ms() + RETRY_MS
        if lease:
            self._etcd.revoke(lease, lambda error: None)

    def end_former(self, value: bytes) -> None:
        """The lease in a value of ``lead`` is of this node and not of this time: nobody has to wait for its end."""
        number = value.rpartition(b"/")[2]
        if not self.term and not self._is_trying and self._clock.monotonic_ms() >= self._try_at_ms and number.isdigit():
            self._try_at_ms = self._clock.monotonic_ms() + RETRY_MS
            self._etcd.revoke(int(number), lambda error: None)

    # --- Leading ------------------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Renew the lease in time, and notice its end, also after a pause of this process."""
        if not self.term:
            return
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._ends_ms:
            logger.warning("This node's leader lease in etcd was not renewed in time")
            self.release()
        elif now_ms >= self._renew_at_ms:
            self._renew_at_ms = now_ms + LEASE_S * 1_000 // RENEWALS
            self._etcd.keep_alive(self._lease, partial(self._renewed, self._lease, now_ms))

    def _renewed(self, lease: int, asked_ms: int, answer: int | EtcdError) -> None:
        if lease != self._lease:
            return
        if isinstance(answer, EtcdLeaseLost):
            self.release()
        elif not isinstance(answer, EtcdError):
            self._ends_ms = max(self._ends_ms, asked_ms + answer * 1_000)

    def release(self, done: Callable[[EtcdError | None], None] = lambda error: None, pause_ms: int = RETRY_MS) -> None:
        """Lead no more.

        Arguments:
            done: told when the others can see it.
            pause_ms: for so long this node does not try again.
        """
        lease, self._lease = self._lease, 0
        self._try_at_ms = self._clock.monotonic_ms() + pause_ms
        if self.term:
            self.term = 0
            self._lost()
        if lease:
            self._etcd.revoke(lease, done)
        else:
            self._scheduler.call_soon(done, None)
