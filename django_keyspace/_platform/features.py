"""Features that Windows lacks, and the errors that refuse them there."""

import sys
from typing import Final

from django_keyspace.exceptions import ConfigurationError, NotSupported

HAS_UNIX_SOCKETS: Final = sys.platform != "win32"
HAS_LOCAL_READS: Final = HAS_UNIX_SOCKETS
"""A site finds a node's store through the node's Unix socket."""
HAS_CLUSTER_MEMBERS: Final = sys.platform != "win32"
"""A member renames and deletes files that are open."""
HAS_PAGE_STAMPS: Final = sys.platform != "win32"
"""A continuous backup finds changes by them. Windows uses LMDB 0.9, which has none."""


class NotSupportedOnWindows(NotSupported, ConfigurationError):
    """The settings ask for a feature that Windows lacks. System checks report it like any other wrong setting."""


def require_cluster_members() -> None:
    """Raise :class:`NotSupported` if a node on this system cannot be a member of a cluster."""
    if not HAS_CLUSTER_MEMBERS:
        raise NotSupportedOnWindows(
            "A node on Windows cannot be a member of a cluster. Run a single node with manage.py keyspace_node, or run the "
            "cluster on Linux, for example in WSL or in containers. A site on Windows can use that cluster."
        )


def require_local_reads() -> None:
    """Raise :class:`NotSupported` if a site on this system cannot read a node's store directly."""
    if not HAS_LOCAL_READS:
        raise NotSupportedOnWindows(
            "Local reads of a node's store are not available on Windows. Remove the replica option to read from the node."
        )


def require_page_stamps() -> None:
    """Raise :class:`NotSupported` if this system's LMDB does not record when a page was written."""
    if not HAS_PAGE_STAMPS:
        raise NotSupportedOnWindows(
            "Continuous backups are not available on Windows. Run keyspace_backup without --follow, or run the store "
            "and its follower on Linux."
        )


def require_unix_sockets() -> None:
    """Raise :class:`NotSupported` if this system has no Unix sockets."""
    if not HAS_UNIX_SOCKETS:
        raise NotSupportedOnWindows(
            "Unix sockets are not available on Windows. Use the node's TCP address, such as keyspace://127.0.0.1:7080/0."
        )
