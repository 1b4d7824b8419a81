"""The failures and limits that both retry policies of ``retries.py`` share, and the types of results. Sans-IO."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from django_keyspace.client.errors import ClusterMet, unknown_outcome
from django_keyspace.client.errors import connection_broke as connection_broke
from django_keyspace.client.errors import no_connection as no_connection
from django_keyspace.client.outages import Outage
from django_keyspace.exceptions import (
    KeyspaceError,
    NoConnection,
    ProtocolError,
)
from django_keyspace.operations import CHANGES
from django_keyspace.operations.states import HELD, StateReply
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.frames import (
    OK,
    NodeHello,
)
from django_keyspace.protocol.link import Answer as Answer
from django_keyspace.protocol.link import Link as Link
from django_keyspace.protocol.link import Meet as Meet

TIMEOUT_MS_DEFAULT: Final = 5_000
ATTEMPTS_MAX: Final = 4
"""The most attempts of a call that does not wait for a restart."""
PAUSE_S_MIN: Final = 0.01
"""The pause before the first retry when no node is reachable. It doubles with each further retry."""
PAUSE_S_MAX: Final = 0.2
_REFUSAL_S_MAX: Final = 0.25
_LAST_ATTEMPT_S: Final = 0.05
"""A call stops waiting for a restart this long before its deadline, so that its last attempt can still get a reply."""


def require_single(endpoint: Endpoint, node: NodeHello) -> None:
    """Raise :class:`ClusterMet` if a node is a cluster member."""
    if node.cluster is not None:
        raise ClusterMet(f"Node {node.node} at {endpoint} belongs to cluster {node.cluster:.80}.")


@dataclass(frozen=True, slots=True)
class Failure:
    """An attempt that got no reply.

    Attributes:
        error: what happened.
        sent: whether the node may have received the whole request.
        reached: whether a connection was established and the node had sent its hello.
        is_silent: whether that connection was dropped because it went silent. The node may be busy or frozen.
    """

    error: KeyspaceError
    sent: bool
    reached: bool = False
    is_silent: bool = False

    def is_refusal(self, took_s: float) -> bool:
        """Return True if connecting failed at once. An unreachable host or name server takes seconds for the same error."""
        return isinstance(self.error, NoConnection) and not self.reached and took_s < _REFUSAL_S_MAX


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """Decides how long the calls of an engine wait for nodes that are down.

    Attributes:
        outage: that of the engine's location.
        wait_s: calls wait during this first part of an outage.
    """

    outage: Outage = field(default_factory=Outage)
    wait_s: float = 0.0

    def left_s(self, name: str, now_s: float, deadline_at_s: float) -> float:
        """Return how many more seconds a call that finds the nodes down may wait for their restart; 0 if it may not."""
        if not self.wait_s or name == "status":  # a health check must report the outage
            return 0.0
        return max(min(self.outage.begin(now_s) + self.wait_s, deadline_at_s) - _LAST_ATTEMPT_S - now_s, 0.0)


NO_WAITING: Final = RestartPolicy()


class RetryLimits:
    """Limits the retries of one call, to a single node or to a cluster.

    A call is limited by its timeout, and by the time that it may spend without a leader. A write that may have reached
    a node is retried only with its session and sequence number, and never without a session.

    Arguments:
        begin_s: when the call began, on the driver's monotonic clock.
        timeout_ms: the total time that the call may take.
        leader_timeout_ms: how much of that time may pass before a node accepts the call; None means all of it.
        jitter: gives a random number from 0 to 1.

    Attributes:
        deadline_at_s: the call's deadline.
        may_be_applied: whether the call is a write whose outcome is unknown, since it may have reached a node.
    """

    may_be_applied = False
    _restart_error: KeyspaceError | None = None  # set while the call waits for a restart
    _failed_attempts = 0

    def __init__(
        self, begin_s: float, timeout_ms: int, leader_timeout_ms: int | None, jitter: Callable[[], float]
    ) -> None:
        self.deadline_at_s = begin_s + timeout_ms / 1000
        self._last_contact_s = begin_s
        self._timeout_ms = timeout_ms
        self._leader_timeout_ms = leader_timeout_ms
        self._jitter = jitter

    @property
    def connect_by_s(self) -> float:
        """Return the time by which a connection must be established, on the driver's clock."""
        if self._leader_timeout_ms is None:
            return self.deadline_at_s
        return min(self.deadline_at_s, self._last_contact_s + self._leader_timeout_ms / 1000)

    def _note_sent(self, name: str, endpoint: Endpoint, failure: Failure, has_session: bool) -> None:
        """Record whether a write may have been applied. Raises UnknownOutcome if it must not be retried."""
        if failure.sent and name in CHANGES:
            self.may_be_applied = True
            if not has_session:
                raise unknown_outcome(name, endpoint, failure.error) from failure.error

    def _backoff_s(self, number: int) -> float:
        """Return the pause before a retry, with jitter. It doubles with ``number``, from 0, up to a limit."""
        doublings = min(number, 10)  # enough to reach the longest pause; many more would overflow a float
        pause_s = min(PAUSE_S_MIN * 2**doublings, PAUSE_S_MAX)
        return pause_s * (0.5 + self._jitter())


def shape_result(name: str, arguments: Sequence[Any], result: Any) -> Any:
    """Restore the types that an embedded store would return, since the wire turns every list into a tuple.

    Arguments:
        name: the operation.
        arguments: its arguments.
        result: what came over the wire.
    Raises:
        ProtocolError: the result does not fit the operation.
    """
    shape = SHAPES.get(name)
    if shape is None:
        return result
    try:
        return shape(arguments, result)
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        raise ProtocolError(f"The node sent an invalid reply to {name!r}: {error}") from None


def _shape_nested(call: Sequence[Any], result: Any) -> Any:
    """Shape the result of a call within another one."""
    shape = SHAPES.get(call[0])
    return result if shape is None else shape(call[1:], result)


def _shape_rows(_arguments: Sequence[Any], result: Any) -> Any:
    rows, more = result
    return list(rows), more


def _shape_status(_arguments: Sequence[Any], result: Any) -> Any:
    return {field: list(value) if isinstance(value, tuple) else value for field, value in result.items()}


def _shape_batch(arguments: Sequence[Any], result: Any) -> Any:
    (calls,) = arguments
    return [
        (status, _shape_nested(call, call_result) if status == OK else call_result)
        for call, (status, call_result) in zip(calls, result, strict=True)
    ]


def _shape_at(arguments: Sequence[Any], result: Any) -> Any:
    read_result, index, age_ms, node = result
    _, _, _, read = arguments
    return _shape_nested(read, read_result), index, age_ms, node


def _shape_in_state(arguments: Sequence[Any], result: Any) -> Any:
    reply = StateReply(*result)
    _, _, read = arguments
    return reply._replace(result=_shape_nested(read, reply.result)) if reply.outcome == HELD else reply


def _shape_range(_arguments: Sequence[Any], result: Any) -> Any:
    rows, more, records = result
    return list(rows), more, list(records)


def _shape_members(_arguments: Sequence[Any], result: Any) -> Any:
    return {**result, "nodes": list(result["nodes"])}


def _shape_atomic(arguments: Sequence[Any], result: Any) -> Any:
    is_applied, call_results = result
    if not is_applied:
        return result
    _, calls = arguments
    return True, [_shape_nested(call, call_result) for call, call_result in zip(calls, call_results, strict=True)]


SHAPES: Final[dict[str, Callable[[Sequence[Any], Any], Any]]] = {
    "get_many": lambda _arguments, result: list(result),
    "list": _shape_rows,
    "match_regex": _shape_rows,
    "match_similar": _shape_rows,
    "status": _shape_status,
    "batch": _shape_batch,
    "at": _shape_at,
    "in_state": _shape_in_state,
    "list_range": _shape_range,
    "members": _shape_members,
    "atomic": _shape_atomic,
}
"""Operations whose results contain a list. Other results need no conversion."""
