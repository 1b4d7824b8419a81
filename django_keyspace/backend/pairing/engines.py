"""Wraps the engines of a durable alias, so that no call reaches a store which is not the site's own."""

from time import monotonic
from typing import Any

from django_keyspace.backend.pairing.rules import WAIT, Pairing
from django_keyspace.client.embedded import Engine
from django_keyspace.exceptions import LocalError
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steppable


class PairedEngine(Steppable):
    """Checks a folder's store before a call, whenever that is due.

    Fast path: each method tests that itself, and passes the operation's name and arguments on as one tuple.
    """

    def __init__(self, engine: Engine, pairing: Pairing) -> None:
        self._engine = engine
        self._pairing = pairing
        self._read = engine.read
        self._write = engine.write
        self.reads_inline = engine.reads_inline
        self.close = engine.close

    def read(self, *call: Any) -> Any:
        """Run a read. Raises KeyspaceError."""
        if monotonic() >= self._pairing.due_s:
            self._run(self._pairing.before(call))
        return self._read(*call)

    def write(self, *call: Any) -> Any:
        """Run a write. Raises KeyspaceError."""
        pairing = self._pairing
        if monotonic() >= pairing.due_s or call[0] in pairing.watched:
            self._run(pairing.before(call))
        return self._write(*call)

    def execute(self, *call: Any) -> Any:
        """Run an operation. Raises KeyspaceError."""
        pairing = self._pairing
        if monotonic() >= pairing.due_s or call[0] in pairing.watched:
            self._run(pairing.before(call))
        return self._engine.execute(*call)

    async def aexecute(self, *call: Any) -> Any:
        """Async version of :meth:`execute`."""
        pairing = self._pairing
        if monotonic() >= pairing.due_s or call[0] in pairing.watched:
            await self._arun(pairing.before(call))
        return await self._engine.aexecute(*call)

    def _execute(self, call: Call) -> Any:
        return call[1].wait() if call[0] is WAIT else self._engine.execute(*call)

    async def _aexecute(self, call: Call) -> Any:
        return await (call[1].await_result() if call[0] is WAIT else self._engine.aexecute(*call))


class PairedRemoteEngine(PairedEngine):
    """Checks the store of nodes before the first call, and after each new connection.

    A call that opens a connection has reached the node before the check can run. If the check then fails, the caller gets the
    refusal instead of the result. The same goes for a health check.
    """

    def execute(self, *call: Any) -> Any:
        """Run an operation. Raises KeyspaceError."""
        pairing = self._pairing
        if pairing.is_due() or call[0] in pairing.watched:
            self._run(pairing.before(call))
        try:
            result = self._engine.execute(*call)
        except LocalError:  # such as a missing key, which the caller might go on to create
            self._run(pairing.after(call))
            raise
        if pairing.has_new_connection():
            self._run(pairing.after(call))
        return result

    read = write = execute

    async def aexecute(self, *call: Any) -> Any:
        """Async version of :meth:`execute`."""
        pairing = self._pairing
        if pairing.is_due() or call[0] in pairing.watched:
            await self._arun(pairing.before(call))
        try:
            result = await self._engine.aexecute(*call)
        except LocalError:
            await self._arun(pairing.after(call))
            raise
        if pairing.has_new_connection():
            await self._arun(pairing.after(call))
        return result
