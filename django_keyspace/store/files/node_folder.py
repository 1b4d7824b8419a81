"""Recognizes a node's data folder, in which no other store may be created, and the store that a running node has reserved.

A node keeps its records in a subfolder. A store beside that would look like the node's, but have none of its records.
A write that goes straight to the node's store would not revoke the read leases of its clients.
"""

import contextlib
import json
import os
from typing import Final

from django_keyspace._platform import LOCK_SHARED, flock, read_file
from django_keyspace.exceptions import ForeignStore

NODE_IDENTITY_FILE: Final = "node.json"
NODE_LOCK_FILE: Final = "node.lock"
NODE_STORE_FOLDER: Final = "store"
RESERVED_STORE: Final = "reserved_store"
"""In the lock file, the path of the store that only the node may open, relative to the data folder."""

served_here: Final[set[str]] = set()
"""The real paths of the data folders whose stores this process has reserved."""


def is_node_folder(path: str) -> bool:
    """Return whether a folder is a node's ``--data``. The node may be running or stopped."""
    return os.path.exists(os.path.join(path, NODE_IDENTITY_FILE))


def reserving_node_folder(store_path: str) -> str | None:
    """Return the data folder of the node in another process that has reserved this store, or None."""
    store_path = os.path.realpath(store_path)
    parent, name = os.path.split(store_path)
    if name == NODE_STORE_FOLDER and _is_reserved(parent, NODE_STORE_FOLDER):
        return parent
    return store_path if _is_reserved(store_path, os.curdir) else None


def _is_reserved(data_folder: str, relative_path: str) -> bool:
    if data_folder in served_here:
        return False
    with contextlib.suppress(OSError, ValueError), open(os.path.join(data_folder, NODE_LOCK_FILE), "rb") as file:
        if json.loads(file.read()).get(RESERVED_STORE) != relative_path:
            return False
        try:
            flock(file.fileno(), LOCK_SHARED)  # a node that was killed leaves its reservation behind
        except OSError:
            return True
    return False


def node_url(path: str) -> str:
    """Return the address that the folder's node has announced, for a message. A stopped node gets a placeholder."""
    address = None
    with contextlib.suppress(OSError, ValueError):
        announcement = json.loads(read_file(os.path.join(path, NODE_LOCK_FILE)))
        address = announcement.get("address")
    return f"keyspace://{address or 'HOST:PORT'}"


def reserved_store_refused(store_path: str, data_folder: str) -> ForeignStore:
    """Return the error for a client that was given the store of a running node."""
    return ForeignStore(
        f"{store_path} is the store of a running node, and only that node can open it. Use the node's address instead, "
        f"{node_url(data_folder)}, or stop the node."
    )


def second_store_refused(path: str) -> ForeignStore:
    """Return the error for a client that was given a node's data folder."""
    return ForeignStore(
        f"{path} is the data folder of a node, and only that node can open its records. Use the node's address instead, "
        f"{node_url(path)}, or choose another folder."
    )
