"""The time of this process's last write to any store. Reads at the ``request`` level see every write that finished before it.

Which key was written does not matter, because the write may have acquired a lock that protects other keys.
"""

from __future__ import annotations

from heapq import heappushpop
from typing import Final

from django_keyspace.store.clock import boot_ns

Latest = list[int]
"""The latest of several timestamps, as the only item of a heap, which ``heappushpop`` updates without a lock."""

last_write: Final[Latest] = [0]


def note_now(latest: Latest) -> None:
    """Advance a timestamp to the current time."""
    heappushpop(latest, boot_ns())


def note() -> None:
    """Note a write that has ended, with whatever outcome."""
    heappushpop(last_write, boot_ns())
