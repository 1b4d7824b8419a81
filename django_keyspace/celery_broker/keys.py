"""The keys in which the broker keeps its queues.

They start with the transport's ``global_keyprefix`` and ``celery:``. That prefix and all names are URL-quoted:

- ``ready:LANE:QUEUE`` is a list of waiting messages. A lane is a priority, and ``r`` (returned) or ``w`` (waiting).
- ``ready:inbox:OWNER:QUEUE`` is a list of broadcasts or replies for one connection. It expires.
- ``held:OWNER:NUMBER:PRIORITY:QUEUE`` is a list of one unacknowledged message. ``lmove`` takes and returns it atomically.
- ``lease:OWNER`` exists while the connection lives. Without it, other workers return the held messages.
- ``bound:EXCHANGE:QUEUE:ROUTING_KEY`` is a binding.
- ``reserve`` takes up room that only workers may use. A full store refuses ``lmove``, so it could never be drained.
  Running tasks may use most of that room for their successors and results. All prefixes share it.
"""

import functools
from typing import NamedTuple
from urllib.parse import quote, unquote


@functools.lru_cache(maxsize=1024)
def quoted(*parts: str | None) -> str:
    """Join names for a key. Quoting keeps a colon in a name from being read as a separator."""
    return ":".join(quote(part or "", safe="") for part in parts)


class Keys:
    """The beginnings of each kind of key, for one ``global_keyprefix``."""

    def __init__(self, global_keyprefix: str) -> None:
        self.root = f"{quoted(global_keyprefix)}celery"
        self.ready = f"{self.root}:ready:"
        self.inbox = f"{self.root}:ready:inbox:"
        self.held = f"{self.root}:held:"
        self.lease = f"{self.root}:lease:"
        self.bound = f"{self.root}:bound:"


class Lane(NamedTuple):
    """The parts of the key of a list with waiting messages. These keys sort in the order in which they are served."""

    root: str
    priority: int
    is_returned: bool
    queue: str

    @classmethod
    def of(cls, key: str) -> Lane:
        root, _, lane, queue = key.split(":")
        return cls(root, priority=int(lane[0]), is_returned=lane.endswith("r"), queue=unquote(queue))

    @property
    def key(self) -> str:
        kind = "r" if self.is_returned else "w"
        return f"{self.root}:ready:{self.priority}{kind}:{quoted(self.queue)}"


class Held(NamedTuple):
    """The parts of the key of an unacknowledged message. An owner's keys sort in the order in which it took them."""

    root: str
    owner: str
    number: int
    priority: int
    queue: str

    @classmethod
    def of(cls, key: str) -> Held:
        root, _, owner, number, priority, queue = key.split(":")
        return cls(root, owner, int(number), int(priority), unquote(queue))

    @property
    def key(self) -> str:
        return f"{self.root}:held:{self.owner}:{self.number:012}:{self.priority}:{quoted(self.queue)}"

    def lane(self, *, is_returned: bool) -> Lane:
        """Return a lane to which the message can go back."""
        return Lane(self.root, self.priority, is_returned, self.queue)
