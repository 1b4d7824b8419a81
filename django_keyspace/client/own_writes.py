"""Tracks this process's last write of each key, so that ``request`` reads see the writes of all its aliases.

Keys share a fixed number of slots. A collision costs a round trip, and never gives an old value.
"""

from __future__ import annotations

from heapq import heappushpop
from typing import Final

from django_keyspace.operations import MODELS_BASE, Call, named_keys
from django_keyspace.store.clock import boot_ns

Latest = list[int]
"""The latest of several timestamps, as the only item of a heap, which ``heappushpop`` updates without a lock."""

SLOTS: Final = 4096
by_slot: Final[list[Latest]] = []
"""Empty until an alias with that level exists."""
any_key: Final[Latest] = [0]
any_slot: Final[Latest] = [0]
"""No earlier than any of :data:`by_slot`, so that a read which no write has preceded need not check its keys."""


def watch() -> None:
    """Start recording writes."""
    by_slot.extend([[0] for _ in range(SLOTS - len(by_slot))])


def note_now(latest: Latest) -> None:
    """Advance a timestamp to the current time."""
    heappushpop(latest, boot_ns())


def note(call: Call) -> None:
    """Note a write that has ended, with whatever outcome."""
    try:
        keys = named_keys(call) if type(call[1]) is not int or call[1] < MODELS_BASE else []
        slots = None if keys is None else {hash(key) % SLOTS for key in keys}
    except (LookupError, TypeError, ValueError):  # a malformed call
        slots = None
    now_ns = boot_ns()
    heappushpop(any_key if slots is None else any_slot, now_ns)
    for slot in slots or ():
        heappushpop(by_slot[slot], now_ns)
