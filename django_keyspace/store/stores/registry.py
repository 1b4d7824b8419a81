"""Keeps one store per folder and process, and handles forks and the end of the process.

LMDB forbids opening a file twice in one process, and Django creates a backend object per thread. So all code gets its
stores from this registry. Folders are identified by device and inode, not by the spelling of their path.
"""

import atexit
import os
import threading
import warnings
from collections.abc import Callable
from typing import Final, overload

from django_keyspace._platform import open_files_limit, register_at_fork
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.store.options import StoreOptions
from django_keyspace.store.stores.base import BaseStore
from django_keyspace.store.stores.standalone import Store

_OPEN_MAX: Final = 64
_FILES_PER_STORE: Final = 16
"""Descriptors budgeted for each open store.

A store takes seven and a thread, so a low ``ulimit -n`` allows fewer stores.
"""

_stores: dict[str, BaseStore] = {}
_lock = threading.RLock()
_was_idle_at_fork: dict[str, bool] = {}


@overload
def open_store(path: str | os.PathLike[str], options: StoreOptions | None = None) -> Store: ...
@overload
def open_store(
    path: str | os.PathLike[str], options: StoreOptions | None, make: Callable[[str, StoreOptions], BaseStore]
) -> BaseStore: ...
def open_store(
    path: str | os.PathLike[str],
    options: StoreOptions | None = None,
    make: Callable[[str, StoreOptions], BaseStore] = Store,
) -> BaseStore:
    """Return the process's store for a folder. Its files are not opened until its first operation.

    Arguments:
        path: the folder; it need not exist.
        options: how to open it. None means the options that this process already uses, or else the defaults.
        make: makes the object if there is none yet.
    Returns:
        Always the same object for the same folder.
    Raises:
        ConfigurationError: the folder is already used with other options in this process, or as a node's store.
    """
    real_path = os.path.realpath(os.fspath(path))
    with _lock:
        store = _stores.get(real_path)
        if store is None:
            # A signal handler or a destructor may have reentered this function meanwhile.
            store = _stores.setdefault(real_path, make(real_path, options or StoreOptions()))
            store.handle.before_opening = _before_opening
        elif options is not None and store.options != options:
            _reconcile(store, options)
    if make is Store and not isinstance(store, Store):
        raise ConfigurationError(f"The store {real_path} belongs to a running node. Use the node's address instead.")
    return store


def _reconcile(store: BaseStore, options: StoreOptions) -> None:
    """Make a store serve a user who asks for other options. Raises ConfigurationError unless they differ only in ``commit``."""
    if not isinstance(store, Store) or store.options.with_commit() != options.with_commit():
        raise ConfigurationError(
            f"Two aliases or clients use the folder {store.path} with different options: "
            f"{store.options.describe_differences(options)}. Give them the same options, or different folders."
        )
    if options.durability == "commit":
        store.change_to_commit()


def forget_store(store: BaseStore) -> None:
    """Shut a store down and remove it from the registry, so that its folder can be opened with other options."""
    with _lock:
        store.shutdown()
        if _stores.get(store.path) is store:
            del _stores[store.path]


def _before_opening() -> None:
    # Opening a store reuses closed descriptor numbers. Another store that still had those numbers would write to its
    # files.
    for store in list(_stores.values()):
        store.handle.close_if_descriptors_lost()
    _close_unused()


def _close_unused() -> None:
    """Close the least recently used stores to make room for one more. Their next operation reopens them."""
    files_max = open_files_limit()
    stores_max = _OPEN_MAX if files_max is None else min(_OPEN_MAX, files_max // _FILES_PER_STORE)
    open_stores = [store for store in list(_stores.values()) if store.is_open and not store.options.replicated]
    if len(open_stores) >= max(stores_max, 1):
        open_stores.sort(key=lambda store: store.last_used_ms)
        for store in open_stores[: (len(open_stores) + 1) // 2]:
            store.shutdown()


def shutdown_all() -> None:
    """Sync and close every store of this process. Runs automatically at interpreter exit."""
    for store in list(_stores.values()):
        store.shutdown()


def _before_fork() -> None:
    """Pause each store, and note whether its transactions have ended. Only then may the child close its copy of the store.

    The registry stays locked until the hook that runs after the fork.
    """
    _lock.acquire()
    _was_idle_at_fork.clear()
    for path, store in list(_stores.items()):
        # Noted beforehand, so that the parent resumes this store even if the next line raises.
        _was_idle_at_fork[path] = False
        running = store.before_fork()
        _was_idle_at_fork[path] = not running
        if running:
            warnings.warn(
                f"Forking while transactions run on {path} ({', '.join(running.values())}): the child cannot use the store.",
                RuntimeWarning,
                stacklevel=2,
            )


def _after_fork_in_parent() -> None:
    for path in _was_idle_at_fork:
        _stores[path].after_fork_in_parent()
    _was_idle_at_fork.clear()  # a later fork may come without its before-hook
    _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.RLock()
    for path, store in _stores.items():
        if _was_idle_at_fork.get(path):
            store.handle.after_fork(announced=True)
    _was_idle_at_fork.clear()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
atexit.register(shutdown_all)
