"""Logs when the disk stops answering, and when it answers again. Elections do not depend on it."""

import logging
from time import monotonic
from typing import Final

from django_keyspace.node.journal.writer import Writer

logger = logging.getLogger("django_keyspace.node")

STALL_CHECKS: Final = 10
"""A write is logged once this many consecutive checks have seen it, since the process may pause between checks."""


class DiskWatch:
    """Logs when the journal's writer stalls.

    Arguments:
        name: the node's name.
        writer: the journal's writer.
    """

    def __init__(self, name: str, writer: Writer) -> None:
        self._name = name
        self._writer = writer
        self._write_began_s: float | None = None
        self._stalled_checks = 0

    def check_writer(self) -> None:
        """Check the writer, and log once when it has stalled, and once when it has recovered. Call it periodically.

        A write is recognized by the time at which it began, which is None while the writer is idle.
        """
        began_s = self._writer.busy_since_s
        if began_s is not None and began_s == self._write_began_s:
            # The write that the last check saw is still running.
            self._stalled_checks += 1
            if self._stalled_checks == STALL_CHECKS:
                logger.warning(
                    "The disk of node %s has not finished a write for %.1f seconds. Until it does, the node cannot "
                    "store entries. Check the disk.",
                    self._name,
                    monotonic() - began_s,
                )
            return
        if self._write_began_s is not None and self._stalled_checks >= STALL_CHECKS:
            logger.warning(
                "The disk of node %s has recovered after %.1f seconds.", self._name, monotonic() - self._write_began_s
            )
        self._write_began_s = began_s
        self._stalled_checks = 0
