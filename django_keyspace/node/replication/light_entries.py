"""Answers a cache's writes before they are committed, with the results of the leader's draft.

``store/stores/draft.py`` decides whether an entry is light, and ``offers.py`` finds out when all voters hold it. The
entry is committed and applied later, like any other. ``docs/internals/consensus.md`` has the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.node.log.parts import Parts
from django_keyspace.node.log.proposals import Group, Proposals
from django_keyspace.node.log.write_queue import Proposal, bytes_of
from django_keyspace.node.raft import BrokenInvariant, Entry, Way
from django_keyspace.node.state.entries import pack_calls
from django_keyspace.operations import Call
from django_keyspace.operations.early_answers import EarlyCall
from django_keyspace.store.stores.draft import Draft

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver


class LightEntries:
    """Drafts, offers and answers a leader's light entries.

    Arguments:
        give_results: takes an entry's index, term and results, answers its writes, and returns their number.

    Attributes:
        draft: those of this leadership that are not applied yet.
        answered_writes: how many writes this process has answered early.
    """

    def __init__(
        self, driver: RaftDriver, parts: Parts, proposals: Proposals, give_results: Callable[[int, int, list[Any]], int]
    ) -> None:
        self.draft = Draft()
        self.answered_writes = 0
        self._driver = driver
        self._machine = parts.machine
        self._clock = parts.clock
        self._proposals = proposals
        self._give_results = give_results
        self._term = 0  # that of the draft's entries

    def offer(self, proposals: Sequence[Proposal], calls: Sequence[Call], version: int) -> Way:
        """Log a group of writes as a light entry of this version, if possible.

        Returns:
            ``OFFER`` if that is done, ``WAIT`` if the group should stay queued, or ``COMMIT`` for an ordinary entry.
        """
        for call in calls:
            if type(call) is not EarlyCall:
                return Way.COMMIT
        driver = self._driver
        offers = driver.offers
        if bytes_of(proposals) > offers.entry_bytes_max:
            return Way.COMMIT
        way = offers.way()
        if way is not Way.OFFER:
            return way
        log_ms = driver.log_time_ms()
        data = pack_calls(log_ms, calls, version)
        if len(data) > offers.entry_bytes_max:
            return Way.COMMIT
        drafted = self.draft.add(self._machine.store, log_ms, calls, version)
        if drafted is None:
            return Way.COMMIT
        entry = offers.offer(data)
        if entry.index != drafted.index:
            raise BrokenInvariant(f"Entry {entry.index} was drafted as entry {drafted.index}.")
        self._term = entry.term
        self._proposals.add_in_flight(entry.index, entry.term, Group(proposals, (), 0, self._clock.monotonic_ms()))
        return Way.OFFER

    def held(self, index: int) -> None:
        """Answer the entries up to an index, which all voters hold."""
        # Reads must see an entry before its replies leave.
        while (entry := self.draft.answer_next(index)) is not None:
            self.answered_writes += self._give_results(entry.index, self._term, entry.results)
        if self._proposals.is_waiting:
            self._driver.flush_soon()

    def applied(self, entry: Entry, results: list[Any]) -> None:
        """Remove an entry from the draft, which must not be empty, now that the store has it.

        Raises:
            BrokenInvariant: its results are not the drafted ones, which clients may have been given.
        """
        drafted = self.draft.entries[0]
        if entry.index < drafted.index:
            return
        if entry.term != self._term:  # a later leader has replaced it
            self.abandon()
        elif entry.index != drafted.index or not drafted.has_results(results):
            raise BrokenInvariant(f"The results of entry {entry.index} differ from those of its draft.")
        else:
            self.draft.remove_first()

    def abandon(self) -> None:
        """Drop the draft, because this node no longer leads."""
        self.draft.abandon()
        self.draft = Draft()

    def commit(self) -> None:
        """Have the light entries committed and applied without waiting for the next tick."""
        if self.draft.entries:
            self._driver.offers.flush()
