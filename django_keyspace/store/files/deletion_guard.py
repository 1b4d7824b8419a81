"""Keeps a process from carrying on with an empty store after a folder with non-evictable records was deleted.

It goes by the store's id in the state file, which stays the same when the data file is legitimately replaced, as by a smaller
one. A process that starts after the deletion cannot know of it.
"""

import os

from django_keyspace.exceptions import DamagedStore
from django_keyspace.store.files.folder import DATA_FILE, STATE_FILE, Folder, FolderState


class DeletionGuard:
    """Remembers which store with non-evictable records this process uses. A forked child inherits that."""

    def __init__(self) -> None:
        self._store_id: str | None = None

    def note(self, state: FolderState) -> None:
        """Remember the store with this state, if it is the first that has had non-evictable records."""
        if state.keeps_records and self._store_id is None:
            self._store_id = state.store_id

    def check(self, folder: Folder) -> None:
        """Raise :class:`DamagedStore` if the folder no longer holds that store. Call this before opening it again."""
        if self._store_id is None:
            return
        if os.path.exists(folder.file(STATE_FILE)):
            is_deleted = folder.refresh().store_id != self._store_id
        else:
            is_deleted = not os.path.exists(folder.file(DATA_FILE))
        if is_deleted:
            raise DamagedStore(
                f"The store {folder.path} held records that must not be dropped, and was deleted or exchanged while in use. "
                "Put it back or restore a backup, and restart this process. If it was deleted on purpose, just restart."
            )
        self._store_id = None  # opening may recreate a missing state file with another id
