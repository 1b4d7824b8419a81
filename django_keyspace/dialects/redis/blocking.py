"""Redis' blocking pops, such as ``BLPOP``.

The store does not track waiting clients. Instead, the client's connection polls with reads, and pops once a key exists.
The functions here return steps: generators that yield operations for the store, and receive their results.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, cast

from django_keyspace._platform import steady_s
from django_keyspace.dialects.redis.protocol import NULL_ARRAY, ErrorReply, flattened
from django_keyspace.dialects.redis.table import COMMANDS, Context, command, syntax_error
from django_keyspace.operations import ops
from django_keyspace.operations.long_keys import stored_key
from django_keyspace.operations.range_scans import first_key_call
from django_keyspace.operations.steps import Steps
from django_keyspace.store.collections.words import is_float
from django_keyspace.store.records.record import COLLECTION_TYPES, TYPE_AT

if TYPE_CHECKING:
    from django_keyspace.dialects.redis.session import Session

PAUSE_S_MIN: Final = 0.001
PAUSE_S_MAX: Final = 0.05
_TIMEOUT_S_MAX: Final = 2**63 / 1000
_POPS: Final = {"blpop": "lpop", "brpop": "rpop", "bzpopmin": "zpopmin", "bzpopmax": "zpopmax"}
COMMAND_NAMES: Final = frozenset(name.encode() for name in (*_POPS, "blmove", "brpoplpush"))

type Pop = Callable[[bytes], Steps[Any]]
"""Pops from one key. Returns the reply, or None if the key is empty."""


class Waiter:
    """A blocking pop in progress. As a reply, it tells the connection to pause and then to run :meth:`attempt` again.

    Arguments:
        collection_type: the type that it waits for, ``"list"`` or ``"zset"``.
        keys: the keys as the client sent them, in the order in which they are tried.
        pop: pops from one key, and returns the command's reply, or None if the key is empty.
        timeout_s: 0 means no timeout.
    """

    def __init__(
        self, session: Session, collection_type: str, keys: Sequence[bytes], pop: Pop, timeout_s: float
    ) -> None:
        self._session = session
        self._collection_type = collection_type
        self._keys = tuple(keys)
        self._pop = pop
        self._stored_keys = tuple(map(stored_key, keys))
        self._deadline_s = steady_s() + (timeout_s or inf)
        self._pause_s = 0.0

    def next_pause_s(self) -> float:
        """Return how long to pause before the next attempt.

        The pause doubles up to a limit, and ends by the deadline.
        """
        self._pause_s = min(max(2 * self._pause_s, PAUSE_S_MIN), PAUSE_S_MAX)
        return max(min(self._pause_s, self._deadline_s - steady_s()), 0)

    def attempt(self) -> Steps[object]:
        """Pop from the first key that has an item, and return the command's reply.

        If no key has one, return this waiter, or a null array once the timeout has passed.
        """
        session = self._session
        # The pause between attempts is 0 until the connection has asked for one, after the first attempt.
        is_first_attempt = not self._pause_s
        # Later attempts first look for the keys in a way that does not count each poll as a cache miss.
        if is_first_attempt or (yield from self._any_key_exists()):
            records = yield from ops.get_many(session.database, self._stored_keys)
            for key, record in zip(self._keys, records, strict=True):
                # An item that is popped for a disconnected client would be lost.
                if session.has_left():
                    return self
                # As in Redis, a key of another type is an error only at the start.
                if record is not None and (
                    is_first_attempt or COLLECTION_TYPES.get(record[TYPE_AT]) == self._collection_type
                ):
                    if (reply := (yield from self._pop(key))) is not None:
                        return reply
        return self if steady_s() < self._deadline_s else NULL_ARRAY

    def _any_key_exists(self) -> Steps[bool]:
        """Return whether one of the keys exists. A listing, unlike other reads, does not count as a cache miss."""
        for key in self._stored_keys:
            rows, _ = yield first_key_call(self._session.database, prefix=key, start_key=key)
            if key in rows:
                return True
        return False


def _pop_or_wait(
    context: Context, collection_type: str, keys: Sequence[bytes], pop: Pop, timeout: bytes, empty_reply: object
) -> Steps[object]:
    """Run the first attempt of a blocking pop, and return its reply or a :class:`Waiter`.

    A transaction or script cannot wait. There, pop at once, or return ``empty_reply`` if all keys are empty.
    """
    if not is_float(timeout):
        raise ErrorReply("ERR timeout is not a float or out of range")
    if not 0 <= float(timeout) < _TIMEOUT_S_MAX:
        raise ErrorReply(f"ERR timeout is {'negative' if float(timeout) < 0 else 'out of range'}")
    if not context.is_isolated:
        return (yield from Waiter(cast("Session", context), collection_type, keys, pop, float(timeout)).attempt())
    for key in keys:
        if (reply := (yield from pop(key))) is not None:
            return reply
    return empty_reply


def _blocking_pop(pop_command: str, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """Run ``BLPOP`` or a similar command, by repeating its non-blocking form ``pop_command``, such as ``"lpop"``."""

    def pop(key: bytes) -> Steps[object]:
        popped: Any = yield from COMMANDS[pop_command].steps(context, [key, b"1"])
        return None if popped is NULL_ARRAY or not popped else [key, *flattened(popped)]

    collection_type = "zset" if pop_command.startswith("z") else "list"
    *keys, timeout = arguments
    return _pop_or_wait(context, collection_type, keys, pop, timeout, NULL_ARRAY)


for _name, _pop in _POPS.items():
    command(_name, -3, "multistep", (1, -2, 1), returns_key=True)(partial(_blocking_pop, _pop))


@command("blmove", 6, "multistep", (1, 2, 1))
def blmove(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout``."""
    source, *move_arguments, timeout = arguments
    if not {end.lower() for end in move_arguments[1:]} <= {b"left", b"right"}:
        raise syntax_error()
    return _pop_or_wait(
        context, "list", [source], lambda key: COMMANDS["lmove"].steps(context, [key, *move_arguments]), timeout, None
    )


@command("brpoplpush", 4, "multistep", (1, 2, 1))
def brpoplpush(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return blmove(context, [*arguments[:2], b"right", b"left", arguments[2]])
