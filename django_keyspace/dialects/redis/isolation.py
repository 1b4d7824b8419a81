"""Runs Redis commands on a script's view of the store, which makes any sequence of them atomic.

This serves ``redis.call`` in Lua, and transactions that read before they write. The latter need no Lua. Both reach the
leader as the operation ``script``; ``scripting/runner.py`` commits their writes, and retries after a conflict.
"""

from collections.abc import Sequence
from functools import cached_property
from hashlib import sha1
from typing import Any

from django_keyspace.dialects.redis.commands import find_command
from django_keyspace.dialects.redis.errors import VALUE_ERRORS, error_reply
from django_keyspace.dialects.redis.protocol import ErrorReply
from django_keyspace.dialects.redis.scripts import evaluate, reply_to_lua
from django_keyspace.dialects.redis.table import Context
from django_keyspace.dialects.redis.values import EVICTABLE
from django_keyspace.exceptions import InvalidArgument, ScriptFailed, ScriptSyntaxError
from django_keyspace.operations import KEEP, WRITES, Call
from django_keyspace.scripting.database import methods_of, read_budget
from django_keyspace.scripting.originals import OriginalsDatabase
from django_keyspace.store.records.record import unchanged


class RedisDatabase(OriginalsDatabase):
    """The Python side of the Lua library ``redis``, for one run of a script or transaction.

    Commands run on a *view*: a snapshot of the store with this run's own writes on top. ``calls`` collects those
    writes, which the runner commits at the end. Replies leave this class as Lua values: see ``scripts.reply_to_lua``.
    """

    builtins = frozenset({"exec", "exec_scripts"})
    lua_builtins = frozenset({"exec_scripts"})

    @cached_property
    def _command_context(self) -> Context:
        now_ms = self._now_ms
        return Context(self._number, self._environment.limits, lambda: now_ms, is_isolated=True, flags=self._flags)

    def exec(
        self, requests: list[list[bytes]], conditions: list[list[Any]], flags: int = EVICTABLE
    ) -> list[object] | None:
        """Run a transaction. Returns its replies, or None if a watched key has changed."""
        return self.exec_scripts(requests, conditions, flags, {})

    def exec_scripts(
        self, requests: list[list[bytes]], conditions: list[list[Any]], flags: int, sources: dict[bytes, bytes]
    ) -> list[object] | None:
        """Run a transaction that may contain ``EVALSHA``. Returns its replies, or None if a watched key has changed.

        Arguments:
            requests: the queued commands, each a name and its arguments.
            conditions: a pair of database and condition for each watched key.
            flags: the flags of the records that the commands create.
            sources: the source of each script, by its digest.
        """
        self._flags = flags
        for database, (condition_name, *arguments) in conditions:
            if not self._is_unchanged(database, (condition_name.decode(), *arguments)):
                return None

        def run(request: list[bytes]) -> object:
            if request[0] == b"evalsha":
                return self._run_queued_script(sources.get(request[1]), request[1:])
            return self._run_command(request, keeps_types=True)

        return read_budget().collect(run(request) for request in requests)

    def _run_queued_script(self, source: bytes | None, arguments: list[bytes]) -> object:
        """Run a script of a transaction, and return its reply. If it fails, only its own writes are undone.

        ``arguments`` are those of ``EVALSHA``. ``source`` is None if the digest is unknown.
        """
        context = self._command_context
        selected_database = context.database
        # Set a savepoint. After an error, finish(commits=False) rolls back to it, and the second finish() does nothing.
        self.begin()
        try:
            reply = self._run(evaluate(context, None if source is None else source.decode(), arguments))
        except (ErrorReply, ScriptFailed, ScriptSyntaxError) as error:
            reply = error_reply(error)
            self.finish(commits=False)
        self.finish(commits=True)
        context.database = selected_database  # SELECT in a script ends with the script
        return reply_to_lua(reply)

    def command(self, request: list[bytes]) -> object:
        """Run a command, and return its reply or its error as a Lua value.

        Errors that Redis would not have, such as a key that is too long, are raised.
        """
        return self._run_command(request, keeps_types=False)

    def _run_command(self, request: list[bytes], *, keeps_types: bool) -> object:
        """Run one command on the view, and return its reply as a Lua value.

        Errors that Redis also has become error replies. Others are raised, and fail the whole script or transaction.

        Arguments:
            keeps_types: preserve the types of RESP3, for a reply that goes to a client instead of a script.
        """
        command = find_command(request[0])
        try:
            if command is None:
                name = request[0][:128].decode(errors="replace")
                raise InvalidArgument(f"Unknown Redis command called from script: {name}")
            if not command.accepts(request):
                raise ErrorReply("ERR Wrong number of args calling Redis command from script")
            # These kinds need a client's connection.
            if command.kind in ("session", "server", "control"):
                raise ErrorReply("ERR This Redis command is not allowed from script")
            return reply_to_lua(self._run(command.steps(self._command_context, request[1:])), keeps_types)
        except (ErrorReply, *VALUE_ERRORS) as error:
            return reply_to_lua(error_reply(error))

    def rollback(self) -> None:
        """Discard the writes of a script that has failed."""
        # Only a script inside a transaction has a savepoint. Otherwise, all collected writes are the script's.
        if not self.finish(commits=False):
            self.calls.clear()

    def sha1hex(self, data: bytes) -> str:
        """Return the SHA-1 digest of a string."""
        return sha1(data, usedforsecurity=False).hexdigest()

    def _is_unchanged(self, database: int, condition: Sequence[Any]) -> bool:
        """Return True if a key still has the record from which ``unchanged()`` built the condition."""
        return unchanged(condition[1], self._execute(("get", database, condition[1]))) == condition

    def _execute(self, call: Call) -> Any:
        """Apply an operation that a command has yielded to the view, and return its result as the store would.

        An operation on one database is the tuple ``(name, database number, *arguments)``.
        """
        self.check_interrupt()
        match call:
            case "script", *_ if self.run_script is not None:
                # EVALSHA inside a transaction.
                return self.run_script(call)
            # The whole run is atomic, so the operations of a batch or an atomic block simply run in order. As in the
            # store, a batch gives (status, result) for each, and a block gives (True, results) or (False, 0).
            case "batch", calls:
                return [("ok", self._execute(inner_call)) for inner_call in calls]
            case "atomic", conditions, calls:
                conditions_hold = all(self._is_unchanged(*condition) for condition in conditions)
                return conditions_hold, [self._execute(inner_call) for inner_call in calls] if conditions_hold else 0
        name, database_number, *arguments = call
        database = self._database(database_number)
        if name == "clear":
            # The view hides the database's records at once, and the commit deletes them.
            self._view.clear(self._environment.databases[database_number])
            self.calls.append(call)
            return None
        if name not in WRITES:
            return database._read(name, *arguments)
        # A blind write, such as a plain SET, does not depend on the stored value, so it cannot conflict with other
        # writers.
        return database._write(name, *arguments, is_blind=_is_blind(call))


def _is_blind(call: Call) -> bool:
    """Return whether a write does not depend on what its keys hold."""
    match call:
        case "set", _, _, _, expire, "always":
            return bool(expire != KEEP)
    return bool(call[0] == "set_many")


RedisDatabase.methods = {**OriginalsDatabase.methods, **methods_of(RedisDatabase)}
