"""Speaks the session protocol with a node: hello, requests, answers, and what a call may do after a failure.

Sans-IO: nothing here sends, receives, sleeps or reads a clock. Connections ask :class:`Link` what to say, and
tell it what was answered. ``retries.py`` asks :class:`Attempts` what follows a failure.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django_keyspace import __version__
from django_keyspace.client.errors import ClusterMet, time_is_over, unknown_outcome
from django_keyspace.client.errors import connection_broke as connection_broke
from django_keyspace.client.errors import no_connection as no_connection
from django_keyspace.client.process_name import process_name, site_name
from django_keyspace.exceptions import (
    AuthenticationFailed,
    DeadlineExceeded,
    KeyspaceError,
    NoConnection,
    NoLeader,
    Overloaded,
    ProtocolError,
    SessionExpired,
    TooStale,
    TransportError,
)
from django_keyspace.operations import CHANGES
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.frames import (
    CONNECTION_ID,
    HELLO_BYTES_MAX,
    OK,
    ClientHello,
    Decoder,
    Encoder,
    FrameReader,
    NodeHello,
    connection_error,
)
from django_keyspace.protocol.shared_secret import PROOF, client_proof, new_nonce, node_proof, shared_secret

TIMEOUT_MS_DEFAULT: Final = 5_000
ATTEMPTS_MAX: Final = 4
"""How often a call is tried in all: enough for a dead pooled connection and a node that restarts quickly."""
PAUSE_S_LEAST: Final = 0.01
"""Pause before the second try of a node, or of all nodes, that are not there; doubles with each further one."""
PAUSE_S_MOST: Final = 0.2
_LAST_PAUSE_MS: Final = 20
"""A write that may be done is asked for until less than this is left of its time."""
_TLS_ALERT: Final = b"\x15\x03"
"""How the answer of a TLS server begins to somebody who speaks something else."""


Answer = tuple[Any, ...]
"""Id, status, result, and perhaps an index: what a node sent."""
Meet = Callable[[Endpoint, NodeHello], None]


def require_single(endpoint: Endpoint, node: NodeHello) -> None:
    """Raise :class:`ClusterMet` if a node is one of a cluster's."""
    if node.cluster is not None:
        raise ClusterMet(f"Node {node.node} at {endpoint} belongs to cluster {node.cluster:.80}.")


class Link:
    """The client's side of one connection: makes the frames to send, and understands those that come.

    Arguments:
        endpoint: the node, for messages.
        meet: looks at the node's hello, and raises if it is not the right one; None: any node is.
        secret: what both sides must know, or None.
        wants_index: whether a cluster is to tell the index of writes.
    """

    __slots__ = (
        "_encode",
        "_meets",
        "_nonce",
        "_reader",
        "_secret",
        "_wants_index",
        "decode",
        "endpoint",
        "ended_by",
        "frame_bytes_max",
        "last_id",
        "node",
    )

    def __init__(
        self,
        endpoint: Endpoint,
        *,
        meet: Meet | None = None,
        secret: bytes | None = None,
        wants_index: bool = False,
    ) -> None:
        self.endpoint = endpoint
        self._secret = secret
        """What is known: one secret, or two while it is being changed; of these, from the node's hello on, the one to use."""
        self._nonce = new_nonce() if secret is not None else None
        self.node: NodeHello | None = None
        """What the node said of itself; None until it has."""
        self.ended_by: KeyspaceError | None = None
        """The node's reason for ending this connection, once it has given one."""
        self.last_id = 0
        self.frame_bytes_max = HELLO_BYTES_MAX
        self.decode = Decoder().decode
        self._encode = Encoder(HELLO_BYTES_MAX).encode
        self._reader = FrameReader(HELLO_BYTES_MAX)
        self._meets = meet
        self._wants_index = wants_index

    def hello(self) -> bytes:
        """The first frame to send."""
        hello = ClientHello(
            release=__version__,
            nonce=self._nonce,
            wants_index=self._wants_index,
            process=process_name(),
            site=site_name(),
        )
        return self._encode(hello.message())

    def proof(self) -> bytes | None:
        """The frame to send once :attr:`node` is known, before the first request; None if the node wants none."""
        node = self.node
        if self._secret is None or self._nonce is None or node is None or node.nonce is None:
            return None
        return self._encode([PROOF, client_proof(self._secret, self._nonce, node.nonce, node.node, node.cluster)])

    def request(self, name: str, arguments: Sequence[Any]) -> bytes:
        """The frame of the next request, whose id is :attr:`last_id` from now on.

        Raises:
            InvalidArgument: an argument cannot be sent. (ValueTooLarge: the frame would be above the node's limit.)
        """
        request_id = self.last_id + 1
        frame = self._encode([request_id, name, *arguments])
        self.last_id = request_id
        return frame

    def receive(self, data: bytes) -> list[Answer]:
        """Understand what came.

        Arguments:
            data: bytes as they came.
        Returns:
            Answers: id, status, and result or sentence. The node's hello, and its goodbye, are kept in :attr:`node` and
            :attr:`ended_by` and are not among them.
        Raises:
            ProtocolError: the other side does not keep to the protocol.
            KeyspaceError: the node refused the connection.
        """
        answers = []
        if self.node is None and data.startswith(_TLS_ALERT):
            raise ProtocolError(f"{self.endpoint} speaks TLS: write keyspaces:// in LOCATION.")
        try:
            messages = [self.decode(body) for body in self._reader.feed(data)]
        except ProtocolError as error:
            raise self.named(error) from None
        for message in messages:
            if self.node is None:
                self._meet(message)
            else:
                answer = self.understand(message)
                if answer is not None:
                    answers.append(answer)
        return answers

    def understand(self, message: Any) -> Answer | None:
        """The answer in a decoded message; None if it is the node's last word on this connection.

        Raises:
            ProtocolError: it is neither.
        """
        if type(message) is not tuple or not 3 <= len(message) <= 3 + self._wants_index:
            raise self._not_ours("an answer that is not [id, status, result]")
        request_id, status = message[:2]
        if request_id == CONNECTION_ID:
            self.ended_by = connection_error(message)
            if self.ended_by is None:
                raise self._not_ours("a goodbye without a reason")
            return None
        if type(request_id) is not int or type(status) is not str:
            raise self._not_ours("an answer without an id or a status")
        return message

    def _meet(self, message: Any) -> None:
        try:
            node = NodeHello.parse(message)
        except ProtocolError as error:
            raise self.named(error) from None
        self._check(node)
        if self._meets is not None:
            self._meets(self.endpoint, node)
        self.node = node
        self.frame_bytes_max = node.frame_bytes_max
        self._encode = Encoder(node.frame_bytes_max).encode
        self._reader.frame_bytes_max = node.frame_bytes_max

    def _check(self, node: NodeHello) -> None:
        """Check that the node knows the shared secret, if one is set."""
        if self._secret is None or self._nonce is None:
            return
        if node.nonce is None:
            raise AuthenticationFailed(
                f"Node {node.node} at {self.endpoint} has no secret and this client has one, so it may be anybody's. Nothing was "
                "sent. Start the node with --secret-file, or take the option secret (or KEYSPACE_SECRET) away."
            )
        facts = self._nonce, node.nonce, node.node, node.cluster
        sentence = (
            f"The secret of node {node.node} at {self.endpoint} is another one than this client's. Nothing was sent."
        )
        proofs = (node.proof, *node.more_proofs)
        self._secret = shared_secret(self._secret, proofs, lambda one: node_proof(one, *facts), sentence)

    def named(self, error: ProtocolError) -> ProtocolError:
        """A protocol error with the address of the node, which the codec does not know."""
        if str(self.endpoint) in str(error):
            return error
        return ProtocolError(f"{self.endpoint} does not speak this protocol: {error}")

    def _not_ours(self, what: str) -> ProtocolError:
        return ProtocolError(
            f"{self.endpoint} sent {what}. Is it a keyspace node, and of a release that fits this one?"
        )


@dataclass(frozen=True, slots=True)
class Failure:
    """An attempt that brought no answer.

    Attributes:
        error: what happened.
        sent: whether the node may have received the whole request.
        reached: whether there was a connection to a node that had said hello.
        is_silent: whether that connection was given up because nothing came on it any more: the node may be busy or frozen.
    """

    error: KeyspaceError
    sent: bool
    reached: bool = False
    is_silent: bool = False


class RetryLimits:
    """Limits the retries of one call, whether one node can do it or several.

    The limits are the call's time, the time that it may pass without a leader, and what its attempts leave behind: a write
    that may have reached a node is sent again under its session and sequence, and without a session never.

    Arguments:
        begin_s: when the call began, on the driver's monotonic clock.
        timeout_ms: how long it may take in all.
        leader_timeout_ms: how long of it may pass without a node that takes the call; None: all of it.
        jitter: gives a random number from 0 to 1.

    Attributes:
        deadline_at_s: when the call's time is over.
        may_be_done: whether an attempt may have reached a node that did not answer, so that only an answer can tell what
            became of the write.
    """

    may_be_done = False
    _failed = 0

    def __init__(
        self, begin_s: float, timeout_ms: int, leader_timeout_ms: int | None, jitter: Callable[[], float]
    ) -> None:
        self.deadline_at_s = begin_s + timeout_ms / 1000
        self._alone_since_s = begin_s
        self._timeout_ms = timeout_ms
        self._leader_timeout_ms = leader_timeout_ms
        self._jitter = jitter

    @property
    def connect_by_s(self) -> float:
        """Return the time by which a connection must be established, on the driver's clock."""
        if self._leader_timeout_ms is None:
            return self.deadline_at_s
        return min(self.deadline_at_s, self._alone_since_s + self._leader_timeout_ms / 1000)

    def _note_sent(self, name: str, endpoint: Endpoint, failure: Failure, has_session: bool) -> None:
        """Note whether a write may be done. Raises UnknownOutcome if it must not be sent again."""
        if failure.sent and name in CHANGES:
            self.may_be_done = True
            if not has_session:
                raise unknown_outcome(name, endpoint, failure.error) from failure.error

    def _pause_s(self, number: int) -> float:
        """Return the length of a pause, in seconds. The first one has number 0."""
        return min(PAUSE_S_LEAST * 2 ** min(number, 10), PAUSE_S_MOST) * (0.5 + self._jitter())


class Attempts(RetryLimits):
    """Decides what follows each failed attempt of a call that only one node can do.

    A call that had no effect is tried a few times, while there is time. A write that may be done is sent again until there is
    an answer or the time is over.

    Arguments:
        name: the operation.
        endpoint: the node.
        deadline_at_s: when the call's time is over, on the driver's monotonic clock.
        timeout_ms: how long that was in the beginning.
        leader_timeout_ms: how long to look for a node that takes the call, without one all the while. None: a few tries,
            however long they take.
        jitter: gives a random number from 0 to 1.
    """

    def __init__(
        self,
        name: str,
        endpoint: Endpoint,
        deadline_at_s: float,
        timeout_ms: int,
        leader_timeout_ms: int | None = None,
        jitter: Callable[[], float] = random.random,
    ) -> None:
        super().__init__(deadline_at_s - timeout_ms / 1000, timeout_ms, leader_timeout_ms, jitter)
        self.deadline_at_s = deadline_at_s
        self.name = name
        self.endpoint = endpoint
        self._is_silent = False
        self._pauses = 0
        self._reason: KeyspaceError | None = None

    @property
    def connect_by_s(self) -> float:
        """Return the time by which a connection must be established, on the driver's clock."""
        return self.deadline_at_s if self._is_silent else super().connect_by_s

    def after(self, failure: Failure, now_s: float, *, has_session: bool = False) -> float:
        """Decide what follows a failed attempt.

        Arguments:
            failure: what happened.
            now_s: the driver's monotonic clock.
            has_session: whether the attempt had a session and a sequence.
        Returns:
            Seconds to wait before the next attempt.
        Raises:
            KeyspaceError: there is to be no other attempt; this is the call's error.
        """
        error = failure.error
        # A node that was there and that lets a new connection wait as well is there, too.
        self._is_silent = failure.is_silent or (self._is_silent and isinstance(error, DeadlineExceeded))
        if isinstance(error, TransportError):
            error.reached = failure.reached or self._is_silent
        self._note_sent(self.name, self.endpoint, failure, has_session)
        if not self.may_be_done:
            return self._wait_s(failure, now_s)
        if isinstance(error, SessionExpired):
            raise unknown_outcome(self.name, self.endpoint, error) from error
        try:
            return self._wait_s(failure, now_s)
        except KeyspaceError as last:
            raise unknown_outcome(self.name, self.endpoint, last) from last

    def _wait_s(self, failure: Failure, now_s: float) -> float:
        """Seconds until the next attempt; raises the error if there is to be none."""
        error = failure.error
        if not isinstance(error, DeadlineExceeded):
            self._reason = error  # says more than that the last attempt had too little time
        if not isinstance(error, TransportError) or isinstance(error, ProtocolError | TooStale):
            raise error
        if failure.reached:
            self._alone_since_s = now_s  # there was a node until now
        elif now_s >= self.connect_by_s < self.deadline_at_s:
            raise self._no_leader(error)
        if isinstance(error, DeadlineExceeded) or now_s >= self.deadline_at_s:
            raise self._over(error)
        self._failed += 1
        if self._gives_up(error):
            raise error
        if failure.sent and isinstance(error, NoConnection) and self._failed <= ATTEMPTS_MAX:
            return 0.0  # a connection broke: a new one may well work
        delay_s = self._pause_s(self._pauses)
        self._pauses += 1
        if self._leader_timeout_ms is not None:
            return min(delay_s, self.connect_by_s - now_s)
        if self.may_be_done and self.deadline_at_s - now_s > _LAST_PAUSE_MS / 1000:
            return min(delay_s, (self.deadline_at_s - now_s) / 2)
        if now_s + delay_s >= self.deadline_at_s:
            raise error
        return delay_s

    def _gives_up(self, error: TransportError) -> bool:
        """Return True after enough attempts. A search for a leader, or for the outcome of a write, ends by time alone."""
        patient = self.may_be_done or (self._leader_timeout_ms is not None and not isinstance(error, Overloaded))
        return not patient and self._failed >= ATTEMPTS_MAX

    def _over(self, error: TransportError) -> DeadlineExceeded:
        """The error of a call whose time is over, and that has changed nothing."""
        over = time_is_over(self.endpoint, self._timeout_ms, error)
        over.reached = error.reached
        return over

    def _no_leader(self, error: TransportError) -> NoLeader:
        return NoLeader(
            f"No node that takes the call was found within {self._leader_timeout_ms:,} ms. Nothing was changed. The last "
            f"thing that happened: {self._reason or error}"
        )


def shape_result(name: str, arguments: Sequence[Any], result: Any) -> Any:
    """Give a result the types that the store gives it: the wire makes every list a tuple.

    Arguments:
        name: the operation.
        arguments: its arguments.
        result: what came over the wire.
    Raises:
        ProtocolError: it is not a result of that operation.
    """
    shape = _SHAPES.get(name)
    if shape is None:
        return result
    try:
        return shape(arguments, result)
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        raise ProtocolError(f"The node answered {name!r} with something else: {error}") from None


def _shape(call: Sequence[Any], result: Any) -> Any:
    """Shape the result of a call within another one."""
    shape = _SHAPES.get(call[0])
    return result if shape is None else shape(call[1:], result)


def _shape_rows(_arguments: Sequence[Any], result: Any) -> Any:
    rows, more = result
    return list(rows), more


def _shape_status(_arguments: Sequence[Any], result: Any) -> Any:
    return {word: list(figure) if isinstance(figure, tuple) else figure for word, figure in result.items()}


def _shape_batch(arguments: Sequence[Any], result: Any) -> Any:
    return [
        (status, _shape(call, answer) if status == OK else answer)
        for call, (status, answer) in zip(arguments[0], result, strict=True)
    ]


def _shape_at(arguments: Sequence[Any], result: Any) -> Any:
    answer, index, age_ms, node = result
    return _shape(arguments[3], answer), index, age_ms, node


def _shape_members(_arguments: Sequence[Any], result: Any) -> Any:
    return {**result, "nodes": list(result["nodes"])}


def _shape_atomic(arguments: Sequence[Any], result: Any) -> Any:
    if not result[0]:
        return result
    return True, [_shape(call, answer) for call, answer in zip(arguments[1], result[1], strict=True)]


_SHAPES: Final[dict[str, Callable[[Sequence[Any], Any], Any]]] = {
    "get_many": lambda _arguments, result: list(result),
    "list": _shape_rows,
    "match_regex": _shape_rows,
    "match_similar": _shape_rows,
    "status": _shape_status,
    "batch": _shape_batch,
    "at": _shape_at,
    "members": _shape_members,
    "atomic": _shape_atomic,
}
"""Operations whose results hold a list. All others need no second look."""
