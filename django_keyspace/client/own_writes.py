"""The time of this process's last write to any store. Reads at the ``request`` level see every write that finished before it.

Which key was written does not matter, because the write may have acquired a lock that protects other keys. The exception is a
write whose reply lists the changes: that brings its own alias up to date, so only the other aliases have to ask again.
"""

from __future__ import annotations

import weakref
from heapq import heappushpop
from typing import TYPE_CHECKING, Final

from django_keyspace.store.clock import boot_ns

if TYPE_CHECKING:
    from django_keyspace.protocol.link import Extra

Latest = list[int]
"""The latest of several timestamps, as the only item of a heap, which ``heappushpop`` updates without a lock."""

last_write: Final[Latest] = [0]
_last_listing_writes: Final[dict[int, Latest]] = {}


class ListingWrite(str):
    """The name of a write whose reply should list the changes. Its sender has to note the write when it ends.

    As a string, it passes through the engines between an alias and its nodes, which need not know about it.
    """

    extra: Extra


def note_now(latest: Latest) -> None:
    """Advance a timestamp to the current time."""
    heappushpop(latest, boot_ns())


def note() -> None:
    """Note a write that has ended, with whatever outcome."""
    heappushpop(last_write, boot_ns())


def watch_listing_writes(owner: object) -> Latest:
    """Return a timestamp that the :func:`note_listed` calls of others advance, for as long as its owner lives."""
    latest = _last_listing_writes[id(owner)] = [0]
    weakref.finalize(owner, _last_listing_writes.pop, id(owner), None).atexit = False
    return latest


def note_listed(own: Latest) -> None:
    """Note a write whose reply has brought the owner of this timestamp up to date."""
    for latest in _last_listing_writes.copy().values():
        if latest is not own:
            note_now(latest)
