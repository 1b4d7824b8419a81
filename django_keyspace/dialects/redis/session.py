"""The state of a Redis client, and the dispatch of its requests. Does no I/O."""

import logging
from collections.abc import Callable
from itertools import count
from time import monotonic
from typing import Any, Final, Protocol

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.dialects.redis.commands import find_command
from django_keyspace.dialects.redis.protocol import ErrorReply, RedisRequest, Status
from django_keyspace.dialects.redis.scripts import ScriptCache
from django_keyspace.dialects.redis.table import Command, Context, NeedsIsolation, arity_error
from django_keyspace.dialects.redis.transactions import Transaction, run_isolated
from django_keyspace.operations.results import Members
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol.frames import NodeHello

logger = logging.getLogger("django_keyspace.node")

QUEUED: Final = Status("QUEUED")
_HTTP_WORDS: Final = frozenset({"post", "host:"})
SUBSCRIPTIONS: Final = frozenset({"subscribe", "psubscribe", "ssubscribe", "monitor"})
_NO_PUBSUB: Final = "pub/sub is not supported. Use Redis or a message broker for this."
_REFUSALS: Final = {
    **dict.fromkeys([*SUBSCRIPTIONS - {"monitor"}, "publish", "spublish", "pubsub"], _NO_PUBSUB),
    "blmpop": "use BLPOP or BRPOP.",
    "bzmpop": "use BZPOPMIN or BZPOPMAX.",
}


class Service(Protocol):
    """What ``AUTH``, ``INFO`` and ``SLOWLOG`` need to know about a node."""

    hello: NodeHello
    secret: bytes | None
    connections_max: int
    metrics: Any
    synced_replies: Any

    def members(self) -> Members:
        """Return the result of the operation ``members``."""


class Listener:
    """The state that all Redis clients of a node, or of a site's process, share.

    Arguments:
        service: the node, if there is one.
    """

    def __init__(self, service: Service | None) -> None:
        self.service = service
        self.started_s = monotonic()
        self.scripts = ScriptCache()
        self.sessions: set[Session] = set()
        self.ids = count(1)
        self.log = RateLimitedLog(logger)


class Session(Context):
    """The state of one client.

    Arguments:
        address: returns the client's address.
        context: the database, limits and flags of a new connection.
        has_left: returns whether the client has disconnected.

    Attributes:
        version: the version of RESP, 2 or 3.
        is_leaving: whether the connection closes after the current reply.
        login_failure: why the client was last refused, until it logs in.
        name, library: set by ``CLIENT SETNAME`` and ``CLIENT SETINFO``.
        transaction: the commands since ``MULTI``, or None.
        watched: the conditions of the next transaction, by database and key.
    """

    def __init__(
        self, listener: Listener, address: Callable[[], str], context: Context, has_left: Callable[[], bool]
    ) -> None:
        self.listener = listener
        self.service = listener.service
        self.address = address
        self.has_left = has_left
        super().__init__(context.database, context.limits, context.now_ms, flags=context.flags)
        self._initial_database = context.database
        self.id = next(listener.ids)
        self.opened_ms = self.now_ms()
        self.secret = None if self.service is None else self.service.secret
        self.is_leaving = False
        self.login_failure: str | None = None
        self.library = self.last_command = ""
        self.reset()

    def reset(self) -> None:
        """Return to the state of a new connection."""
        self.database = self._initial_database
        self.version = 2
        self.name = ""
        self.is_authenticated = self.secret is None
        self.watched: dict[tuple[int, bytes], tuple[object, ...]] = {}
        self.transaction: Transaction | None = None

    def kind_of(self, request: RedisRequest) -> str:
        """Return how a request would run now: see ``table.Kind``."""
        command = find_command(request[0])
        return "session" if command is None or self.transaction is not None else command.kind

    def execute(self, request: RedisRequest) -> Steps[object]:
        """Run a request, or queue it after ``MULTI``. Raises :class:`ErrorReply`.

        Yields the command's operations for the store, and returns its reply. A blocking pop may return a
        ``blocking.Waiter``.
        """
        try:
            command = self._resolve_command(request)
            self.last_command = command.name
            # Control commands, such as EXEC and DISCARD, are never queued.
            if self.transaction is not None and command.kind != "control":
                self.transaction.add(command, request, self.limits)
                return QUEUED
        except ErrorReply:
            # As in Redis, one refused command makes EXEC discard the whole transaction.
            if self.transaction is not None:
                self.transaction.has_failed = True
            raise
        try:
            return (yield from command.steps(self, request[1:]))
        except NeedsIsolation:
            # The command must read before it writes, and has changed nothing yet. Run it as a transaction of its own.
            replies = yield from run_isolated(self, [request], ())
            # The replies would be None only if a watched key had changed, and this transaction watches none.
            return replies and replies[0]

    def _resolve_command(self, request: RedisRequest) -> Command:
        """Return the command that a request names.

        Raises :class:`ErrorReply` if the client must log in first, the command is unknown, or the number of arguments
        is wrong.
        """
        command = find_command(request[0])
        if not self.is_authenticated and (command is None or command.name not in ("auth", "hello", "quit", "reset")):
            self.login_failure = "The client sent a command without a password."
            raise ErrorReply("NOAUTH Authentication required.")
        if command is None:
            # The error quotes only the start of the request.
            name, *arguments = (word[:128].decode(errors="replace") for word in request[:9])
            # Disconnect an HTTP client at once, or the lines of its request's body would run as commands.
            if name.lower() in _HTTP_WORDS:
                self.is_leaving = True
                message = f"Disconnected {self.address()}, which sent an HTTP request to the Redis port"
                self.listener.log.log(logging.WARNING, ("http",), message)
            if reason := _REFUSALS.get(name.lower()):
                raise ErrorReply(f"ERR unknown command '{name}': {reason}")
            quoted_arguments = "".join(f"'{argument}' " for argument in arguments)
            raise ErrorReply(f"ERR unknown command '{name}', with args beginning with: {quoted_arguments}")
        if not command.accepts(request):
            raise arity_error(command.name)
        return command
