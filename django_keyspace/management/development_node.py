"""Finds the data of the node that ``keyspace_node`` runs when it is given no arguments."""

from pathlib import Path
from typing import Final

from django.conf import settings
from django.core.management.base import CommandError

from django_keyspace._utils.permissions import require_permission
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.state.identity import IDENTITY_FILE
from django_keyspace.operations import DATABASES_DEFAULT
from django_keyspace.store import forget_store
from django_keyspace.tools.targets import target_from

DEVELOPMENT_FOLDER: Final = "keyspace-node"


def development_folder() -> Path:
    """Return the development node's folder, which may not exist."""
    return Path(getattr(settings, "BASE_DIR", ""), DEVELOPMENT_FOLDER).absolute()


def used_databases(folder: Path) -> set[int]:
    """Return the databases that may hold records in a node's folder: all of them, if the folder cannot be read.

    The node may be running or stopped.
    """
    try:
        require_permission(str(folder))  # exists() hides a missing permission
        if not (folder / IDENTITY_FILE).exists():
            return set()
        target = target_from({"location": folder})
        try:
            return {number for number, records in enumerate(target.record_counts()) if records}
        finally:
            if target.store is not None:
                forget_store(target.store)
    except CommandError, KeyspaceError, OSError:  # keyspace_copy will explain the error
        return set(range(DATABASES_DEFAULT))
