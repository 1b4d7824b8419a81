"""``MULTI``, ``EXEC`` and ``WATCH``.

Most transactions become one ``atomic`` operation. If a command has to read before it writes, or fails on the value that it
finds, that operation changes nothing, and the transaction runs in ``isolation.py`` instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace.dialects.redis.errors import VALUE_ERRORS, error_reply
from django_keyspace.dialects.redis.protocol import NULL_ARRAY, OK, ErrorReply, RedisRequest
from django_keyspace.dialects.redis.scripts import EVALS, LIBRARY, reply_from_lua
from django_keyspace.dialects.redis.table import ALL_KEYS, Command, Context, NeedsIsolation, command
from django_keyspace.dialects.redis.values import EVICTABLE
from django_keyspace.exceptions import InvalidArgument, KeyspaceError, ScriptLimit, UnknownScript, ValueTooLarge
from django_keyspace.operations import BATCH_OPERATIONS_MAX, Call, Limits, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.scripting import script_call, script_result
from django_keyspace.store.records.record import unchanged
from django_keyspace.store.replies import dropped_reply

if TYPE_CHECKING:
    from django_keyspace.dialects.redis.session import Session

ISOLATED_TIME_MS: Final = 8_000
"""Less than the time that a follower waits for the leader."""

Conditions = Sequence[tuple[int, tuple[object, ...]]]
Queued = tuple[Command, RedisRequest]


class Transaction:
    """The commands between ``MULTI`` and ``EXEC``.

    Attributes:
        has_failed: whether a command was refused, so that ``EXEC`` runs none.
    """

    def __init__(self) -> None:
        self.queue: list[Queued] = []
        self.has_failed = False
        self._size_bytes = 0

    def add(self, row: Command, request: RedisRequest, limits: Limits) -> None:
        """Queue a command. Raises :class:`ErrorReply`."""
        if row.kind == "server" and row.name not in EVALS:
            raise ErrorReply(f"ERR Command '{row.name}' not allowed inside a transaction")
        self._size_bytes += sum(map(len, request[1:]))
        if len(self.queue) >= BATCH_OPERATIONS_MAX or self._size_bytes > 2 * limits.value_bytes_max:
            raise ErrorReply("ERR the transaction is too large and will be discarded. Split it into smaller ones.")
        self.queue.append((row, request))


@command("multi", 1, "control")
def multi(session: Session, arguments: Sequence[bytes]) -> object:
    if session.transaction is not None:
        raise ErrorReply("ERR MULTI calls can not be nested")
    session.transaction = Transaction()
    return OK


@command("discard", 1, "control")
def discard(session: Session, arguments: Sequence[bytes]) -> object:
    if session.transaction is None:
        raise ErrorReply("ERR DISCARD without MULTI")
    session.transaction = None
    session.watched = {}
    return OK


@command("watch", -2, "control", ALL_KEYS)
def watch(session: Session, arguments: Sequence[bytes]) -> Steps[object]:
    if session.transaction is not None:
        raise ErrorReply("ERR WATCH inside MULTI is not allowed")
    try:
        records = yield from ops.get_many(session.database, tuple(arguments))
    except ValueTooLarge:
        if len(arguments) == 1:
            raise
        for key in arguments:
            yield from watch(session, [key])
        return OK
    for key, record in zip(arguments, records, strict=True):
        session.watched.setdefault((session.database, key), unchanged(key, record))
    return OK


@command("unwatch", 1, "session")
def unwatch(session: Session, arguments: Sequence[bytes]) -> object:
    session.watched.clear()
    return OK


@command("exec", 1, "control")
def exec_(session: Session, arguments: Sequence[bytes]) -> Steps[object]:
    transaction = session.transaction
    if transaction is None:
        raise ErrorReply("ERR EXEC without MULTI")
    conditions = tuple((database, condition) for (database, _), condition in session.watched.items())
    session.transaction = None
    session.watched = {}
    if transaction.has_failed:
        raise ErrorReply("EXECABORT Transaction discarded because of previous errors.")
    for row, request in transaction.queue:
        if row.name == "script" and request[1].upper() == b"LOAD":  # for an EVALSHA that follows
            _finish(row.steps(session, request[1:]), None)
    on_data = [(row, request) for row, request in transaction.queue if row.kind != "session"]
    try:
        replies = yield from _run(session, on_data, conditions)
    except InvalidArgument as error:
        raise ErrorReply(f"EXECABORT Transaction discarded because of: {error}") from error
    if replies is None:
        return NULL_ARRAY
    # The connection's state changes only now, when the transaction is known to have run.
    for index, (row, request) in enumerate(transaction.queue):
        if row.kind == "session":
            replies.insert(index, _finish(row.steps(session, request[1:]), None))
        elif row.name == "select":
            _finish(row.steps(session, request[1:]), None)
    return replies


def _run(session: Session, queue: list[Queued], conditions: Conditions) -> Steps[list[object] | None]:
    """Return the replies, or None if a watched key has changed."""
    if any(row.name in EVALS for row, _ in queue):
        return (yield from _run_with_scripts(session, queue, conditions))
    isolated = run_isolated(session, [request for _, request in queue], conditions)
    try:
        return (yield from _run_as_one_operation(session, queue, conditions))
    except NeedsIsolation:
        return (yield from isolated)
    except ValueTooLarge as error:
        # Retry reads in isolation: STRLEN and EXISTS read whole values for a small reply. Writes must not run again,
        # because a 0.2.0 leader has applied them.
        if any(row.kind != "read" for row, _ in queue):
            raise
        try:
            return (yield from isolated)
        except (ScriptLimit, ValueTooLarge):
            raise error from None


def _run_with_scripts(session: Session, queue: list[Queued], conditions: Conditions) -> Steps[list[object] | None]:
    """Like :func:`run_isolated`. Each script becomes ``EVALSHA``, so that its source is sent once."""
    scripts = session.listener.scripts
    requests = []
    sources: dict[bytes, str] = {}
    for row, request in queue:
        if row.name in EVALS:
            digest = scripts.put(request[1]) if row.name == "eval" else request[1]
            if (source := scripts.get(digest)) is not None:
                sources[digest] = source
        requests.append([b"evalsha", digest, *request[2:]] if row.name in EVALS else request)
    try:
        return (yield from _isolated(session, "exec_scripts", (requests, conditions, session.flags, sources)))
    except UnknownScript:
        raise InvalidArgument("scripts in a transaction need django-keyspace 0.4.0. Upgrade all nodes.") from None


def _run_as_one_operation(session: Session, queue: list[Queued], conditions: Conditions) -> Steps[list[object] | None]:
    """Return the replies, or None if a watched key has changed. Raises :class:`NeedsIsolation`."""
    context = Context(session.database, session.limits, session.now_ms, flags=session.flags)
    replies: list[object] = [None] * len(queue)
    waiting: dict[int, Steps[object]] = {}
    calls: list[Call] = []
    for index, (row, request) in enumerate(queue):
        if row.kind == "multistep":
            raise NeedsIsolation
        steps = row.steps(context, request[1:])
        try:
            calls.append(next(steps))
            waiting[index] = steps
        except StopIteration as end:
            replies[index] = end.value
        except ErrorReply as error:
            replies[index] = error
    if not calls and not conditions:
        return replies
    try:
        is_done, results = yield from ops.atomic(conditions, tuple(calls))
    except VALUE_ERRORS:
        raise NeedsIsolation from None
    if not is_done:
        return None
    budget = context.reply_budget()
    try:
        for (index, steps), result in zip(waiting.items(), results, strict=True):
            replies[index] = budget.spend(_finish(steps, result))
    except ValueTooLarge:  # the values were stored compressed
        raise dropped_reply() from None
    return replies


def _finish(steps: Steps[object], result: object) -> object:
    """Pass a command the result of its only operation, and return its reply."""
    try:
        call = steps.send(result)
    except StopIteration as end:
        return end.value
    except (ErrorReply, KeyspaceError) as error:
        return error_reply(error)
    raise RuntimeError(f"A command with a second operation ({call[0]}) must be of the kind 'multistep'.")


def run_isolated(
    context: Context, requests: Sequence[RedisRequest], conditions: Conditions
) -> Steps[list[object] | None]:
    """Run commands atomically in ``isolation.py``. Returns their replies, or None if a condition does not hold."""
    # Nodes of 0.2.0 take no flags, and write evictable records.
    arguments = (requests, conditions) if context.flags == EVICTABLE else (requests, conditions, context.flags)
    return _isolated(context, "exec", arguments)


def _isolated(context: Context, function: str, arguments: Sequence[object]) -> Steps[list[object] | None]:
    answer = yield script_call(context.database, function, arguments, library=LIBRARY, time_ms=ISOLATED_TIME_MS)
    replies = script_result(answer, text=False)
    return None if replies is None else [reply_from_lua(reply) for reply in replies]
