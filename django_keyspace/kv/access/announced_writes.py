"""Keeps the write of objects together with their ``post_save`` or ``post_delete``."""

import logging
from dataclasses import dataclass
from functools import partial
from typing import Any

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.backend.sync_async.shielding import call_in_thread, has_caller_left, run_to_completion
from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv import signals
from django_keyspace.operations.steps import Steppable, Steps

logger = logging.getLogger("django_keyspace.kv")


@dataclass(frozen=True, slots=True)
class AnnouncedWrite:
    """A write and the signal that follows it. Cancelling the caller stops neither, as with the ORM's async methods.

    Attributes:
        storage: runs the write.
        write: the steps of the write.
        signal: is sent if the write succeeds.
        arguments: those of the signal, for each object. The write may add to them.
    """

    storage: Steppable
    write: Steps[bool]
    signal: signals.ModelSignal
    arguments: list[dict[str, Any]]

    def run(self) -> bool:
        """Write, send the signal, and return the write's result."""
        result = self.storage._run(self.write)
        self.announce()
        return result

    def announce(self, error: UnknownOutcome | None = None) -> None:
        """Send the signals, unless the write's outcome is unknown. A transaction calls this after its commit.

        All objects are written by now, so a receiver's error is raised only after the signal of the last one.
        """
        if error is not None:
            return
        errors = []
        for arguments in self.arguments:
            try:
                self.signal.send(**arguments)
            except Exception as receiver_error:
                reraise_interrupt(receiver_error)
                errors.append(receiver_error)
        _raise_first(errors)

    async def aannounce(self, error: UnknownOutcome | None = None) -> None:
        """Async version of :meth:`announce`."""
        if error is not None:
            return
        if not self.signal._has_async_receivers(self.arguments[0]["sender"]):
            await call_in_thread(self.announce)
            return
        errors = []
        for arguments in self.arguments:
            try:
                await self._send(arguments)
            except Exception as receiver_error:
                reraise_interrupt(receiver_error)
                errors.append(receiver_error)
        _raise_first(errors)

    async def arun(self) -> bool:
        """Async version of :meth:`run`."""
        return await run_to_completion(self._write_and_send())

    async def _write_and_send(self) -> bool:
        result = await self.storage._arun(self.write)
        await self.aannounce()
        return result

    async def _send(self, arguments: dict[str, Any]) -> None:
        if has_caller_left():  # asend() would need the thread of a request that may have ended
            await call_in_thread(partial(self.signal.send, **arguments))
        else:
            await self.signal.asend(**arguments)


def _raise_first(errors: list[Exception]) -> None:
    if len(errors) > 1:
        logger.error("Receivers have failed for %d further objects.", len(errors) - 1, exc_info=errors[-1])
    if errors:
        raise errors[0]
