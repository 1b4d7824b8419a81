"""Recognizes a node's data folder, in which no other store may be created.

A node keeps its records in a subfolder. A store beside that would look like the node's, but have none of its records.
"""

from __future__ import annotations

import contextlib
import json
import os
from typing import Final

from django_keyspace._platform import read_file
from django_keyspace.exceptions import ForeignStore

NODE_IDENTITY_FILE: Final = "node.json"
NODE_LOCK_FILE: Final = "node.lock"


def is_node_folder(path: str) -> bool:
    """Return whether a folder is a node's ``--data``. The node may be running or stopped."""
    return os.path.exists(os.path.join(path, NODE_IDENTITY_FILE))


def node_url(path: str) -> str:
    """Return the address that the folder's node has announced, for a message. A stopped node gets a placeholder."""
    address = None
    with contextlib.suppress(OSError, ValueError):
        announcement = json.loads(read_file(os.path.join(path, NODE_LOCK_FILE)))
        address = announcement.get("address")
    return f"keyspace://{address or 'HOST:PORT'}"


def default_node_advice(path: str) -> str:
    """Return what to do about a node's store after a failed sync, for a program that cannot trust its checkpoint."""
    return (
        f"A sync of {path} has failed, and only a node with the default --durability can repair that without losing "
        "acknowledged writes. Start such a node on its data folder first. If the disk still fails, copy that folder to "
        "another disk, and start the node there."
    )


def second_store_refused(path: str) -> ForeignStore:
    """Return the error for a client that was given a node's data folder."""
    return ForeignStore(
        f"{path} is the data folder of a node, and only that node can open its records. Use the node's address instead, "
        f"{node_url(path)}, or choose another folder."
    )
