"""Periodic work of a node in a cluster: expiry, leftovers, snapshots, disk space."""

from typing import Any, Final, Protocol

from django_keyspace.node.io.clock import LogClock, NodeClock
from django_keyspace.node.log.log_driver import LogDriver
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.store.tables.leftovers import PAUSE_FACTOR

SWEEPS_MAX: Final = 3
"""The number of sweeps in one entry when many records expire together. It bounds the delay for clients' writes."""


class Keeper(Protocol):
    """The interface for creating snapshots."""

    def snapshot_if_due(self) -> None:
        """Make a snapshot if one is due."""


class Upkeep:
    """Runs a node's periodic maintenance.

    A *sweep* deletes a batch of expired records. *Leftovers* are the rows that a large deletion leaves to be freed
    later. Both are logged operations that only the leader proposes: no node deletes by its own clock (rules 25, 30).

    Arguments:
        machine, keeper, clock, log_clock: parts of the node.
        every_ms: the interval between runs.
    """

    def __init__(
        self,
        driver: LogDriver,
        machine: Machine,
        keeper: Keeper,
        clock: NodeClock,
        log_clock: LogClock,
        every_ms: int,
    ) -> None:
        self._driver = driver
        self._machine = machine
        self._keeper = keeper
        self._clock = clock
        self._log_clock = log_clock
        self._every_ms = every_ms
        self._next_run_ms = clock.monotonic_ms() + every_ms
        self._is_entry_in_flight = self._has_more_due = False
        self._freeing_since_ms: int | None = None
        self._paused_until_ms = 0

    def run_if_due(self) -> None:
        """Run the maintenance once per interval. The driver calls this with each tick, unless it is installing a snapshot.

        Every node checks its disk space and its snapshots. The leader also logs the deletions that are due. If they
        leave more to delete, it continues before the next interval, though it pauses after freeing leftovers.
        """
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_run_ms:
            self._next_run_ms = now_ms + self._every_ms
            if self._driver.is_full:
                # This clears is_full if space has become available.
                self._driver.has_room_again()
            self._keeper.snapshot_if_due()
        # Between intervals, go on only if the last entry has left more to delete, and the pause is over. _on_results()
        # sets both when that entry has been applied, and clears _is_entry_in_flight.
        elif not self._has_more_due or now_ms < self._paused_until_ms:
            return
        if self._driver.may_log and not self._is_entry_in_flight:
            calls = self._machine.due(self._log_clock.now_ms())
            if self._has_more_due:
                # The last entry has left more to delete, so repeat each sweep SWEEPS_MAX times in this one.
                calls = [call for call in calls for _ in range(SWEEPS_MAX if call[0] == "sweep" else 1)]
            self._has_more_due = False
            if calls:
                self._is_entry_in_flight = True
                # _on_results() derives the pause from how long the freeing took.
                self._freeing_since_ms = now_ms if any(call[0] == "free_leftovers" for call in calls) else None
                # This logs the calls at once, in an entry of their own. Their size counts as 0 bytes.
                self._driver.propose_held(calls, 0, self._on_results)

    def _on_results(self, results: list[Any]) -> None:
        self._is_entry_in_flight = False
        if self._freeing_since_ms is not None:
            now_ms = self._clock.monotonic_ms()
            self._paused_until_ms = now_ms + PAUSE_FACTOR * (now_ms - self._freeing_since_ms)
        # A sweep or a step of freeing returns how much it has deleted, and whether more is due. If so, continue on a later tick.
        steps = [result for result in results if type(result) is tuple]
        self._has_more_due = any(has_more is True for *_, has_more in steps)
