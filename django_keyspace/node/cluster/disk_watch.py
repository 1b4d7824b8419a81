"""Logs when the disk stops answering, and when it answers again. Elections do not depend on it."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from django_keyspace.node.io.interfaces import Writer

logger = logging.getLogger("django_keyspace.node")

LOOKS: Final = 10
"""A write is logged once this many consecutive checks have seen it, since the process may have been paused between two."""


class DiskWatch:
    """Logs when the journal's writer stalls.

    Arguments:
        name: of the node.
        writer: of its journal.
    """

    def __init__(self, name: str, writer: Writer) -> None:
        self._name = name
        self._writer = writer
        self._since_s: float | None = None
        self._looks = 0

    def look(self) -> None:
        """Check the writer, and log if it has stalled or recovered."""
        since_s = self._writer.busy_since_s
        if since_s is not None and since_s == self._since_s:
            self._looks += 1
            if self._looks == LOOKS:
                logger.warning(
                    "The disk of node %s has not finished a write for %.1f seconds. Until it does, the node cannot "
                    "accept entries or lead. Check the disk.",
                    self._name,
                    monotonic() - since_s,
                )
            return
        if self._since_s is not None and self._looks >= LOOKS:
            logger.warning(
                "The disk of node %s has recovered after %.1f seconds.", self._name, monotonic() - self._since_s
            )
        self._since_s, self._looks = since_s, 0
