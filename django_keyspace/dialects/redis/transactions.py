"""``MULTI``, ``EXEC`` and ``WATCH``.

A command runs as *steps*: a generator that yields operations for the store, receives their results, and returns the
reply. ``WATCH`` records a *condition* for each key: that its record is still the same.

Most transactions become one ``atomic`` operation. If a command has to read before it writes, or fails on the value that it
finds, that operation changes nothing. The transaction then runs *in isolation* instead: ``isolation.py`` runs its
commands on a snapshot, as it runs a script, and their writes are committed together.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from django_keyspace.dialects.redis.errors import VALUE_ERRORS, error_reply
from django_keyspace.dialects.redis.protocol import NULL_ARRAY, OK, ErrorReply, RedisRequest
from django_keyspace.dialects.redis.scripts import EVALS, LIBRARY, reply_from_lua
from django_keyspace.dialects.redis.table import ALL_KEYS, Command, Context, NeedsIsolation, command
from django_keyspace.exceptions import InvalidArgument, KeyspaceError, ScriptLimit, ValueTooLarge
from django_keyspace.operations import BATCH_OPERATIONS_MAX, Call, Limits, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.scripting import script_call, script_result
from django_keyspace.store.records.record import unchanged
from django_keyspace.store.replies import dropped_reply

if TYPE_CHECKING:
    from django_keyspace.dialects.redis.session import Session

ISOLATED_TIME_MS: Final = 8_000
"""Less than the time that a follower waits for the leader."""

type Conditions = Sequence[tuple[int, tuple[object, ...]]]
type Queued = tuple[Command, RedisRequest]
"""A queued command: its row in the table, called ``spec``, and the words that the client sent."""


class Transaction:
    """The commands between ``MULTI`` and ``EXEC``.

    Attributes:
        has_failed: whether a command was refused, so that ``EXEC`` runs none.
    """

    def __init__(self) -> None:
        self.queue: list[Queued] = []
        self.has_failed = False
        self._size_bytes = 0

    def add(self, spec: Command, request: RedisRequest, limits: Limits) -> None:
        """Queue a command. Raises :class:`ErrorReply`."""
        if spec.kind == "server" and spec.name not in EVALS:
            raise ErrorReply(f"ERR Command '{spec.name}' not allowed inside a transaction")
        self._size_bytes += sum(map(len, request[1:]))
        if len(self.queue) >= BATCH_OPERATIONS_MAX or self._size_bytes > 2 * limits.value_bytes_max:
            raise ErrorReply("ERR the transaction is too large and will be discarded. Split it into smaller ones.")
        self.queue.append((spec, request))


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
    """``WATCH key ...``: make the next ``EXEC`` fail if one of the keys changes before then."""
    if session.transaction is not None:
        raise ErrorReply("ERR WATCH inside MULTI is not allowed")
    try:
        records = yield from ops.get_many(session.database, tuple(arguments))
    except ValueTooLarge:
        # The values together do not fit in one reply, so read them one at a time.
        if len(arguments) == 1:
            raise
        for key in arguments:
            yield from watch(session, [key])
        return OK
    for key, record in zip(arguments, records, strict=True):
        # Watching a key again must not hide a change since the first time.
        session.watched.setdefault((session.database, key), unchanged(key, record))
    return OK


@command("unwatch", 1, "session")
def unwatch(session: Session, arguments: Sequence[bytes]) -> object:
    session.watched.clear()
    return OK


@command("exec", 1, "control")
def exec_(session: Session, arguments: Sequence[bytes]) -> Steps[object]:
    """``EXEC``: run the queued commands atomically.

    Returns their replies, or a null array if a watched key has changed.
    """
    transaction = session.transaction
    if transaction is None:
        raise ErrorReply("ERR EXEC without MULTI")
    conditions = tuple((database, condition) for (database, _), condition in session.watched.items())
    session.transaction = None
    session.watched = {}
    if transaction.has_failed:
        raise ErrorReply("EXECABORT Transaction discarded because of previous errors.")
    for spec, request in transaction.queue:
        # Run SCRIPT LOAD in advance, so that an EVALSHA later in the transaction finds its script.
        if spec.name == "script" and request[1].upper() == b"LOAD":
            _resume_command(spec.steps(session, request[1:]), None)
    # Commands of the kind "session", such as CLIENT SETNAME, need no store. They run here afterwards.
    data_commands = [(spec, request) for spec, request in transaction.queue if spec.kind != "session"]
    try:
        replies = yield from _run_transaction(session, data_commands, conditions)
    except InvalidArgument as error:
        raise ErrorReply(f"EXECABORT Transaction discarded because of: {error}") from error
    if replies is None:
        return NULL_ARRAY
    # The connection's state changes only now, when the transaction is known to have run.
    for index, (spec, request) in enumerate(transaction.queue):
        if spec.kind == "session":
            # _resume_command() runs a command that needs no operation to its end, and returns its reply.
            replies.insert(index, _resume_command(spec.steps(session, request[1:]), None))
        elif spec.name == "select":
            # It has its reply already, but ran on a copy of the session's context.
            _resume_command(spec.steps(session, request[1:]), None)
    return replies


def _run_transaction(session: Session, queue: list[Queued], conditions: Conditions) -> Steps[list[object] | None]:
    """Run queued commands as one operation if possible, and otherwise in isolation.

    Returns the replies, or None if a watched key has changed.
    """
    if any(spec.name in EVALS for spec, _ in queue):
        return (yield from _run_with_scripts(session, queue, conditions))
    # A generator: nothing runs unless one of the fallbacks below yields from it.
    isolated_steps = run_isolated(session, [request for _, request in queue], conditions)
    try:
        return (yield from _run_as_one_operation(session, queue, conditions))
    except NeedsIsolation:
        return (yield from isolated_steps)
    except ValueTooLarge as error:
        # The values did not fit in one reply. Commands such as STRLEN and EXISTS fetch whole values for a small reply,
        # so they may still succeed in isolation, which runs beside the store. Writes must not run again, because they
        # may have been applied despite the error.
        if any(spec.kind != "read" for spec, _ in queue):
            raise
        try:
            return (yield from isolated_steps)
        except ScriptLimit, ValueTooLarge:
            raise error from None


def _run_with_scripts(session: Session, queue: list[Queued], conditions: Conditions) -> Steps[list[object] | None]:
    """Run a transaction that contains scripts in isolation. Returns the replies, or None if a watched key has changed.

    Each ``EVAL`` becomes ``EVALSHA``, so that a repeated script's source is sent once. An unknown digest gets no
    source, and fails as its own command when the transaction runs.
    """
    scripts = session.listener.scripts
    requests = []
    sources: dict[bytes, str] = {}
    for spec, request in queue:
        if spec.name in EVALS:
            digest = scripts.put(request[1]) if spec.name == "eval" else request[1]
            if (source := scripts.get(digest)) is not None:
                sources[digest] = source
        requests.append([b"evalsha", digest, *request[2:]] if spec.name in EVALS else request)
    return (yield from _call_isolation(session, "exec_scripts", (requests, conditions, session.flags, sources)))


def _run_as_one_operation(session: Session, queue: list[Queued], conditions: Conditions) -> Steps[list[object] | None]:
    """Collect the single operation of each command, and apply them all in one ``atomic`` operation.

    Returns the replies, or None if a watched key has changed. Raises :class:`NeedsIsolation`, with nothing changed, if
    a command needs several operations or fails on a stored value.
    """
    # A copy, so that a queued SELECT affects later commands, but not yet the session.
    context = Context(session.database, session.limits, session.now_ms, flags=session.flags)
    replies: list[object] = [None] * len(queue)
    steps_by_index: dict[int, Steps[object]] = {}
    calls: list[Call] = []
    for index, (spec, request) in enumerate(queue):
        if spec.kind == "multistep":
            raise NeedsIsolation
        steps = spec.steps(context, request[1:])
        try:
            calls.append(next(steps))
            steps_by_index[index] = steps
        except StopIteration as stop:
            # The command needs no operation, such as PING.
            replies[index] = stop.value
        except ErrorReply as error:
            replies[index] = error
    if not calls and not conditions:
        return replies
    try:
        conditions_hold, results = yield from ops.atomic(conditions, tuple(calls))
    except VALUE_ERRORS:
        # The error has undone the whole block. In isolation, it fails only its own command, as in Redis.
        raise NeedsIsolation from None
    if not conditions_hold:
        return None
    budget = context.reply_budget()
    try:
        for (index, steps), result in zip(steps_by_index.items(), results, strict=True):
            replies[index] = budget.spend(_resume_command(steps, result))
    except ValueTooLarge:
        # Compressed values have outgrown the reply now that they are decompressed. The writes are already applied.
        raise dropped_reply() from None
    return replies


def _resume_command(steps: Steps[object], result: object) -> object:
    """Pass a command the result of its only operation, and return its reply or its error.

    For a command without an operation, pass steps that have not started, and None.
    """
    try:
        call = steps.send(result)
    except StopIteration as stop:
        return stop.value
    except (ErrorReply, KeyspaceError) as error:
        return error_reply(error)
    raise RuntimeError(f"A command with a second operation ({call[0]}) must be of the kind 'multistep'.")


def run_isolated(
    context: Context, requests: Sequence[RedisRequest], conditions: Conditions
) -> Steps[list[object] | None]:
    """Run commands atomically in ``isolation.py``. Returns their replies, or None if a condition does not hold."""
    return _call_isolation(context, "exec", (requests, conditions, context.flags))


def _call_isolation(context: Context, method_name: str, arguments: Sequence[object]) -> Steps[list[object] | None]:
    """Call a method of ``isolation.RedisDatabase`` as a script.

    Returns the replies, or None if a watched key has changed.
    """
    result = yield script_call(context.database, method_name, arguments, library=LIBRARY, time_ms=ISOLATED_TIME_MS)
    replies = script_result(result, text=False)
    return None if replies is None else [reply_from_lua(reply) for reply in replies]
