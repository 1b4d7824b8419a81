"""Logs when the disk stops answering, and when it answers again. Elections do not depend on it."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from django_keyspace.node.io.interfaces import Writer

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
        self._since_s: float | None = None
        self._checks = 0

    def check_writer(self) -> None:
        """Check the writer, and log if it has stalled or recovered."""
        since_s = self._writer.busy_since_s
        if since_s is not None and since_s == self._since_s:
            self._checks += 1
            if self._checks == STALL_CHECKS:
                logger.warning(
                    "The disk of node %s has not finished a write for %.1f seconds. Until it does, the node cannot "
                    "store entries. Check the disk.",
                    self._name,
                    monotonic() - since_s,
                )
            return
        if self._since_s is not None and self._checks >= STALL_CHECKS:
            logger.warning(
                "The disk of node %s has recovered after %.1f seconds.", self._name, monotonic() - self._since_s
            )
        self._since_s = since_s
        self._checks = 0
