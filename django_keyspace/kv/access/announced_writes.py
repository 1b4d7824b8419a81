"""Keeps the write of an object together with its ``post_save`` or ``post_delete``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

from django_keyspace.backend.sync_async.shielding import call_in_thread, has_caller_left, run_to_completion
from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv import signals
from django_keyspace.operations.steps import Steppable, Steps


@dataclass(frozen=True, slots=True)
class AnnouncedWrite:
    """A write and the signal that follows it. Cancelling the caller stops neither, as with the ORM's async methods.

    Attributes:
        storage: runs the write.
        write: the steps of the write.
        signal: is sent if the write succeeds.
        arguments: those of the signal. The write may add to them.
    """

    storage: Steppable
    write: Steps[bool]
    signal: signals.ModelSignal
    arguments: dict[str, Any]

    def run(self) -> bool:
        """Write, send the signal, and return the write's result."""
        result = self.storage._run(self.write)
        self.announce()
        return result

    def announce(self, error: UnknownOutcome | None = None) -> None:
        """Send the signal, unless the write's outcome is unknown. A transaction calls this after its commit."""
        if error is None:
            self.signal.send(**self.arguments)

    async def aannounce(self, error: UnknownOutcome | None = None) -> None:
        """Async version of :meth:`announce`."""
        if error is None:
            await self._send()

    async def arun(self) -> bool:
        """Async version of :meth:`run`."""
        return await run_to_completion(self._write_and_send())

    async def _write_and_send(self) -> bool:
        result = await self.storage._arun(self.write)
        await self.aannounce()
        return result

    async def _send(self) -> None:
        if self.signal._has_async_receivers(self.arguments["sender"]) and not has_caller_left():
            await self.signal.asend(**self.arguments)
        else:  # asend() would need the thread of a request that may have ended
            await call_in_thread(partial(self.signal.send, **self.arguments))
