"""Records the latest slow calls of a node, with their clients."""

from collections import deque
from typing import Any, Final, Protocol

from django_keyspace.operations import Call
from django_keyspace.store.stats.slow_calls import SlowCall, slow_call

CALLS_MAX: Final = 128


class Client(Protocol):
    """The source of a call."""

    def peer(self) -> str:
        """Return the client's address."""


class SlowCalls:
    """Keeps the latest slow calls.

    Attributes:
        latest: the calls, oldest first.
        number: the total number of slow calls.
    """

    def __init__(self) -> None:
        self.latest: deque[SlowCall] = deque(maxlen=CALLS_MAX)
        self.number = 0

    def note(self, call: Call, seconds: float, client: Client) -> None:
        """Note a call that was slow."""
        self.number += 1
        self.latest.append(slow_call(call, seconds, client.peer()))

    def report(self) -> list[dict[str, Any]]:
        """Return the calls as plain data, latest first."""
        return [call._asdict() for call in reversed(self.latest)]
