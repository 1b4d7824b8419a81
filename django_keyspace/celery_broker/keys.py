"""The keys in which the broker keeps its queues.

They all start with ``celery:``, and names in them are URL-quoted:

- ``ready:LANE:QUEUE`` is a list of waiting messages. A lane is a priority, and ``r`` (returned) or ``w`` (waiting).
- ``ready:inbox:OWNER:QUEUE`` is a list of broadcasts or replies for one connection. It expires.
- ``held:OWNER:NUMBER:PRIORITY:QUEUE`` is a list of one unacknowledged message. ``lmove`` takes and returns it atomically.
- ``lease:OWNER`` exists while the connection lives. Without it, other workers return the held messages.
- ``bound:EXCHANGE:QUEUE:ROUTING_KEY`` is a binding.
- ``reserve`` takes up room that only workers may use. A full store refuses ``lmove``, so it could never be drained.
"""

from __future__ import annotations

import functools
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

READY: Final = "celery:ready:"
INBOX: Final = "celery:ready:inbox:"
HELD: Final = "celery:held:"
LEASE: Final = "celery:lease:"
BOUND: Final = "celery:bound:"
RESERVE: Final = "celery:reserve"


@functools.lru_cache(maxsize=1024)
def quoted(*parts: str | None) -> str:
    return ":".join(quote(part or "", safe="") for part in parts)


class Lane(NamedTuple):
    """The parts of the key of a list with waiting messages."""

    priority: int
    is_returned: bool
    queue: str

    @classmethod
    def of(cls, key: str) -> Lane:
        lane, queue = key.removeprefix(READY).split(":")
        return cls(priority=int(lane[0]), is_returned=lane.endswith("r"), queue=unquote(queue))
