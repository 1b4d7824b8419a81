"""Gives each worker of ``manage.py test --parallel`` its own stores, with a copy of the objects of data migrations."""

import contextlib
import functools
import os
from collections.abc import Callable
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.testing.records import Records
from django_keyspace.testing.rollback import dump_objects, load_objects
from django_keyspace.testing.sandbox import Sandbox


def worker_initializer(initializer: Callable[..., None]) -> Callable[..., None]:
    """Extend a parallel suite's ``init_worker``. The result can be pickled for workers that are spawned."""
    sandbox = sandboxes[-1]
    overrides_settings = type(sandbox) is not Sandbox  # inside isolated_caches()
    return functools.partial(_start_worker, initializer, sandbox.root, overrides_settings, dump_objects())


def _start_worker(
    initializer: Callable[..., None],
    root: Path,
    overrides_settings: bool,
    objects: dict[str, Records],
    /,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Give a worker process its own stores, run Django's initializer with the other arguments, and load the objects.

    Arguments:
        root: the folder of the main process's sandbox.
        overrides_settings: the main process runs inside ``isolated_caches()``, so the worker must too.
        objects: the records of models in the main process, by alias.
    """
    # The main process removes the root, since it may terminate its workers.
    folder = root / f"worker-{os.getpid()}"
    stack = contextlib.ExitStack()
    Finalize(None, stack.close, exitpriority=100)  # workers run no atexit handlers
    sandboxes.clear()  # a forked worker must not roll back the main process's stores
    stack.enter_context(Sandbox(folder))
    initializer(*args, **kwargs)
    # A spawned worker has its settings only now that the initializer has set up Django.
    sandboxes[-1].read_settings()
    if overrides_settings:
        from django_keyspace.testing.isolation import isolated_caches

        stack.enter_context(isolated_caches(folder / "aliases"))
    load_objects(objects)
