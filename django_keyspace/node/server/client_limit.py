"""Limits the number of clients by the number of files that the process may open.

A node without free file descriptors cannot write: it can neither start a journal segment nor record that its store has
unsynced writes. So it reserves descriptors for itself, and accepts only as many connections as the rest allow.
"""

import logging
from typing import Final

from django_keyspace._platform import open_files_limit, raise_open_files_limit
from django_keyspace._platform.sockets import LOOP_SOCKETS_MAX
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.server.interfaces import SPARE_CONNECTIONS

logger = logging.getLogger("django_keyspace.node")

OWN_FILES: Final = 192
"""File descriptors reserved for the store, journal, snapshots, peers, scripts and 64 HTTP connections."""


def limit_connections(connections_max: int) -> int:
    """Raise the limit of open files to fit the connections, as far as the system allows.

    Arguments:
        connections_max: the desired number of client connections.
    Returns:
        The allowed number: ``connections_max`` or fewer.
    Raises:
        ConfigurationError: the limit leaves no room for any client.
    """
    reserved_files = OWN_FILES + SPARE_CONNECTIONS
    # On some platforms, the event loop can watch only so many sockets.
    if LOOP_SOCKETS_MAX is not None:
        connections_max = min(connections_max, LOOP_SOCKETS_MAX - reserved_files)
    raise_open_files_limit(connections_max + reserved_files)
    files_max = open_files_limit()
    if files_max is None or files_max >= connections_max + reserved_files:
        return connections_max
    allowed_connections = files_max - reserved_files
    remedy = "Raise the limit of open files: ulimit -n, or LimitNOFILE of a systemd unit."
    if allowed_connections < 1:
        raise ConfigurationError(
            f"This process may have {files_max:,} files open, and a node needs {reserved_files:,} besides its clients. {remedy}"
        )
    logger.warning(
        "This process may have %s files open: the node takes %s connections instead of %s. %s",
        f"{files_max:,}", f"{allowed_connections:,}", f"{connections_max:,}", remedy,
    )  # fmt: skip
    return allowed_connections
