"""Recognizes a folder in which a restore is running, or was interrupted."""

import os
from typing import Final

from django_keyspace.store.files.folder import DATA_FILE, NEW_SUFFIX
from django_keyspace.store.files.node_folder import is_node_folder

STAGING_FOLDER: Final = DATA_FILE + NEW_SUFFIX
"""The subfolder in which a restore unpacks the backup. A plain file of this name is from a compaction instead."""


def has_unfinished_restore(path: str) -> bool:
    """Return whether a restore has begun in a folder, and has not yet made it a store or a node's folder."""
    if not os.path.isdir(os.path.join(path, STAGING_FOLDER)):
        return False
    return not os.path.exists(os.path.join(path, DATA_FILE)) and not is_node_folder(path)
