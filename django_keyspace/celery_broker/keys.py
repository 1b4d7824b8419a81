"""The keys in which the broker keeps its queues.

They all start with ``celery:``, and names in them are URL-quoted:

- ``ready:LANE:QUEUE`` is a list of waiting messages. A lane is a priority, and ``r`` (returned) or ``w`` (waiting).
- ``ready:inbox:OWNER:QUEUE`` is a list of broadcasts or replies for one connection. It expires.
- ``held:OWNER:NUMBER:PRIORITY:QUEUE`` is a list of one unacknowledged message. ``lmove`` takes and returns it atomically.
- ``lease:OWNER`` exists while the connection lives. Without it, other workers return the held messages.
- ``bound:EXCHANGE:QUEUE:ROUTING_KEY`` is a binding.
- ``reserve`` takes up room that only workers may use. A full store refuses ``lmove``, so it could never be drained.
  Running tasks may use most of that room for their successors and results.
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


@functools.lru_cache(maxsize=1024)
def quoted(*parts: str | None) -> str:
    """Join names for a key. Quoting keeps a colon in a name from being read as a separator."""
    return ":".join(quote(part or "", safe="") for part in parts)


class Lane(NamedTuple):
    """The parts of the key of a list with waiting messages. These keys sort in the order in which they are served."""

    priority: int
    is_returned: bool
    queue: str

    @classmethod
    def of(cls, key: str) -> Lane:
        lane, queue = key.removeprefix(READY).split(":")
        return cls(priority=int(lane[0]), is_returned=lane.endswith("r"), queue=unquote(queue))

    @property
    def key(self) -> str:
        kind = "r" if self.is_returned else "w"
        return f"{READY}{self.priority}{kind}:{quoted(self.queue)}"


class Held(NamedTuple):
    """The parts of the key of an unacknowledged message. An owner's keys sort in the order in which it took them."""

    owner: str
    number: int
    priority: int
    queue: str

    @classmethod
    def of(cls, key: str) -> Held:
        owner, number, priority, queue = key.removeprefix(HELD).split(":")
        return cls(owner, int(number), int(priority), unquote(queue))

    @property
    def key(self) -> str:
        return f"{HELD}{self.owner}:{self.number:012}:{self.priority}:{quoted(self.queue)}"

    def lane(self, *, is_returned: bool) -> Lane:
        """Return a lane to which the message can go back."""
        return Lane(self.priority, is_returned, self.queue)
