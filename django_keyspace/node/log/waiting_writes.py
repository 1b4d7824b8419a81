"""Holds writes back until the leases on their keys have ended.

A waiting write keeps its place (rule 6): no later write of its connection, or on one of its keys, passes it. Its client
may have stopped waiting, and the write must not undo a newer one. Only a lock's write passes those of its connection,
which all tasks of an event loop share.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING

from django_keyspace.operations import Call, named_keys, unwrap_once
from django_keyspace.store.records.lock_writes import is_lock_write
from django_keyspace.store.records.tag_records import UNCOUNTED_KEY
from django_keyspace.store.writes.changed_keys import changes_of

if TYPE_CHECKING:
    from django_keyspace.node.log.write_queue import Proposal

type Enter = Callable[["Proposal"], None]
"""Lets a write continue on its way to the log."""


@dataclass(order=True, slots=True)
class _WaitingWrite:
    """A write that waits. Writes are released in the order of the first two fields.

    Attributes:
        resources: its connection's number, and its keys.
        prefixes: those of the ranges that it deletes.
    """

    ready_ms: int
    number: int
    proposal: Proposal = field(compare=False)
    enter: Enter = field(compare=False)
    resources: Sequence[bytes | int] = field(compare=False, default=())
    prefixes: tuple[bytes, ...] = field(compare=False, default=())


class WaitingWrites:
    """The writes that wait for leases, or behind a write that does.

    Arguments:
        now_ms: a monotonic clock.
        call_later: calls a function after some milliseconds.
        on_release: called after writes have been released.

    Attributes:
        count: how many proposals wait.
        size_bytes: their size.
    """

    def __init__(
        self,
        now_ms: Callable[[], int],
        call_later: Callable[[int, Callable[[], None]], object],
        on_release: Callable[[], None],
    ) -> None:
        self._now_ms = now_ms
        self._call_later = call_later
        self._on_release = on_release
        self._numbers = count()
        self._heap: list[_WaitingWrite] = []
        self._last_by_resource: dict[bytes | int, _WaitingWrite] = {}
        self._range_deletions: list[_WaitingWrite] = []
        self._timers_ms: set[int] = set()
        self.count = self.size_bytes = 0

    def hold(self, proposal: Proposal, ready_ms: int, enter: Enter) -> bool:
        """Hold a write until ``ready_ms``, and until the earlier ones that it must not pass are released.

        Returns False, without calling ``enter``, if it has no reason to wait.
        """
        keys, prefixes = _keys_and_prefixes(proposal.calls)
        resources: list[bytes | int] = [proposal.writer, *keys]
        ordering_resources = keys if all(map(is_lock_write, proposal.calls)) else resources
        for earlier in self._writes_ahead(ordering_resources, keys, prefixes):
            ready_ms = max(ready_ms, earlier.ready_ms)
        if not ready_ms:
            return False
        write = _WaitingWrite(ready_ms, next(self._numbers), proposal, enter, resources, prefixes)
        self._last_by_resource.update(dict.fromkeys(resources, write))
        if prefixes:
            self._range_deletions.append(write)
        self._add(write)
        return True

    def hold_exclusive(self, proposal: Proposal, ready_ms: int, enter: Enter) -> None:
        """Hold a write that goes before all queued ones, such as that of a script with exclusive access."""
        self._add(_WaitingWrite(ready_ms, next(self._numbers), proposal, enter))

    def take_all(self) -> list[Proposal]:
        """Remove and return all waiting writes, for the caller to refuse."""
        return [self._take_first().proposal for _ in range(self.count)]

    def _writes_ahead(
        self, resources: Sequence[bytes | int], keys: Sequence[bytes], prefixes: tuple[bytes, ...]
    ) -> list[_WaitingWrite]:
        """Return the waiting writes that a new one must not pass."""
        if prefixes:
            return self._heap  # deleting a range is rare, so it simply comes after all of them
        ahead = list(filter(None, map(self._last_by_resource.get, resources)))
        for deletion in self._range_deletions:
            if any(key.startswith(deletion.prefixes) for key in keys):
                ahead.append(deletion)
        return ahead

    def _add(self, write: _WaitingWrite) -> None:
        heappush(self._heap, write)
        self.count += 1
        self.size_bytes += write.proposal.size_bytes
        if write.ready_ms not in self._timers_ms:
            self._timers_ms.add(write.ready_ms)
            self._set_timer(write.ready_ms)

    def _set_timer(self, ready_ms: int) -> None:
        delay_ms = max(ready_ms - self._now_ms(), 1)
        self._call_later(delay_ms, partial(self._release_until, ready_ms))

    def _release_until(self, ready_ms: int) -> None:
        if self._now_ms() < ready_ms:  # a timer may fire early
            self._set_timer(ready_ms)
            return
        self._timers_ms.discard(ready_ms)
        while self._heap and self._heap[0].ready_ms <= ready_ms:
            write = self._take_first()
            write.enter(write.proposal)
        self._on_release()

    def _take_first(self) -> _WaitingWrite:
        write = heappop(self._heap)
        self.count -= 1
        self.size_bytes -= write.proposal.size_bytes
        for resource in write.resources:
            # If a later write uses the resource too, new writes must still wait for that one.
            if self._last_by_resource.get(resource) is write:
                del self._last_by_resource[resource]
        if write.prefixes:
            self._range_deletions.remove(write)
        return write


def _keys_and_prefixes(calls: Sequence[Call]) -> tuple[list[bytes], tuple[bytes, ...]]:
    """Return the keys that some writes use, and the prefixes of the ranges that they delete."""
    keys: list[bytes] = []
    prefixes = []
    for call in calls:
        keys_in_call = named_keys(unwrap_once(call))
        if keys_in_call is not None:
            keys += keys_in_call
            continue
        for _, changed_keys, prefix in changes_of(call):
            keys += changed_keys
            if prefix is not None:
                prefixes.append(prefix)
    # Unrelated calls name this key, which never has a record.
    return [key for key in keys if key != UNCOUNTED_KEY], tuple(prefixes)
