"""Notices that a running node's next start could not write its data folder, or would not find its scripts."""

import glob
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.cluster.fencing import PLACE_FILE
from django_keyspace.node.journal.journal import FOLDER as JOURNAL_FOLDER
from django_keyspace.node.state.generations import POINTER_FILE
from django_keyspace.node.state.identity import IDENTITY_FILE
from django_keyspace.node.state.snapshot_files import FOLDER as SNAPSHOT_FOLDER
from django_keyspace.scripting import Source, read_sources
from django_keyspace.store.files.folder import DATA_FILE, LOCK_FILE, STATE_FILE
from django_keyspace.store.files.node_folder import NODE_LOCK_FILE
from django_keyspace.store.files.open_elsewhere import READERS_FILE

_OWN_FILES: Final = (
    *(NODE_LOCK_FILE, IDENTITY_FILE, PLACE_FILE, POINTER_FILE),
    *(JOURNAL_FOLDER, f"{JOURNAL_FOLDER}/*.segment"),
    *(SNAPSHOT_FOLDER, f"{SNAPSHOT_FOLDER}/*.snapshot"),
)
_STORE_FILES: Final = (DATA_FILE, READERS_FILE, LOCK_FILE, STATE_FILE)
_AS_EFFECTIVE_USER: Final = os.access in os.supports_effective_ids


class RestartRisks:
    """Checks the files that a node has open or loaded, and therefore does not miss until it restarts.

    Arguments:
        folder: the data folder.
        store_path: returns the folder of the current store.
        script_paths: the node's Lua files, or folders of them.
        sources: the scripts that it has loaded from there.
    """

    def __init__(
        self, folder: Path, store_path: Callable[[], str], script_paths: Sequence[str], sources: Sequence[Source]
    ) -> None:
        self._folder = folder
        self._store_path = store_path
        self._script_paths = script_paths
        self._sources = sources
        # A pipe can be read only once.
        self._can_reread = all(os.path.isfile(path) or os.path.isdir(path) for path in script_paths)

    def warnings(self) -> list[str]:
        """Return warnings about the data folder and the scripts."""
        return self._folder_warnings() + self._script_warnings()

    def _folder_warnings(self) -> list[str]:
        denied = next(filter(_is_unwritable, self._written_paths()), None)
        if denied is None:
            return []
        return [
            f"The node cannot write to {denied}, so it may not survive a restart. Give the node's user write access to "
            f"everything in {self._folder}, and check that the volume is not mounted read-only."
        ]

    def _written_paths(self) -> list[Path]:
        """Return what a start opens for writing. Other files may belong to others, such as a volume's ``lost+found``."""
        store = Path(self._store_path())
        paths = [self._folder]
        for pattern in _OWN_FILES:
            # Unlike Path.glob, this skips a folder that the node may not enter.
            paths += [self._folder / name for name in glob.glob(pattern, root_dir=self._folder)]
        return [*paths, store, *(store / name for name in _STORE_FILES)]

    def _script_warnings(self) -> list[str]:
        """Return a warning if the script files can no longer be read, or one for each loaded script that was deleted."""
        # Nothing can be said of a pipe, which is read only once, or of a relative path whose working directory is gone.
        if not self._can_reread or not self._can_resolve_scripts():
            return []
        try:
            sources_on_disk = read_sources(self._script_paths)
        except ConfigurationError as error:
            return [f"A restart would fail. {error} Restore it, or remove it from the node's scripts and restart."]
        names = {name for name, _ in sources_on_disk}
        texts = {text for _, text in sources_on_disk}
        # A script that was only edited keeps its name, and one that was only renamed keeps its text.
        deleted = [name for name, text in self._sources if name not in names and text not in texts]
        return [
            f"The script {name} was deleted, so its functions would be missing after a restart. "
            "Restore it. If nothing calls them, restart the node."
            for name in deleted
        ]

    def _can_resolve_scripts(self) -> bool:
        """Return False if a deploy has deleted the directory that a path is relative to. The next start has another one."""
        try:
            os.getcwd()
        except FileNotFoundError:
            return all(map(os.path.isabs, self._script_paths))
        return True


def _is_unwritable(path: Path) -> bool:
    # Opening a file would not do, since closing it releases this process's locks on it.
    needed = os.R_OK | os.W_OK | (os.X_OK if os.path.isdir(path) else 0)
    return not os.access(path, needed, effective_ids=_AS_EFFECTIVE_USER) and os.path.exists(path)
