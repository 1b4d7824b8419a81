"""Limits the number of clients by the number of files that the process may open.

A node without free file descriptors cannot write: it can neither start a journal segment nor record that its store has
unsynced writes. So it reserves descriptors for itself, and accepts only as many connections as the rest allow.
"""

from __future__ import annotations

import logging
from typing import Final

from django_keyspace._platform import open_files_limit, raise_open_files_limit
from django_keyspace._platform.sockets import LOOP_SOCKETS_MAX
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.server.interfaces import SPARE_CONNECTIONS

logger = logging.getLogger("django_keyspace.node")

OWN_FILES: Final = 192
"""File descriptors reserved for the store, journal, snapshots, peers, scripts and 64 HTTP connections."""


def limit_connections(wanted: int) -> int:
    """Raise the limit of open files to fit the connections, as far as the system allows.

    Arguments:
        wanted: the desired number of client connections.
    Returns:
        The allowed number: ``wanted`` or fewer.
    Raises:
        ConfigurationError: the limit leaves no room for any client.
    """
    reserved = OWN_FILES + SPARE_CONNECTIONS
    if LOOP_SOCKETS_MAX is not None:
        wanted = min(wanted, LOOP_SOCKETS_MAX - reserved)
    raise_open_files_limit(wanted + reserved)
    soft = open_files_limit()
    if soft is None or soft >= wanted + reserved:
        return wanted
    allowed = soft - reserved
    how = "Raise the limit of open files: ulimit -n, or LimitNOFILE of a systemd unit."
    if allowed < 1:
        raise ConfigurationError(
            f"This process may have {soft:,} files open, and a node needs {reserved:,} besides its clients. {how}"
        )
    logger.warning(
        "This process may have %s files open: the node takes %s connections instead of %s. %s",
        f"{soft:,}", f"{allowed:,}", f"{wanted:,}", how,
    )  # fmt: skip
    return allowed
