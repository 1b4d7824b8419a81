"""Outages of a cache in a folder, which need no node and take no time."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client import embedded
from django_keyspace.exceptions import KeyspaceError, LockTimeout


def folder_cache(folder: Path, **options: Any) -> KeyspaceCache:
    return KeyspaceCache(str(folder), {"OPTIONS": {"on_error": "miss", **options}})


@contextlib.contextmanager
def before_writes(cache: KeyspaceCache, act: Callable[[], None]) -> Iterator[None]:
    """Call a function whenever a sync or async write of a cache is about to reach the folder."""
    state = cache._alias_state
    engine = state.pending._bypass.engine if state.pending._bypass else state.engine
    paths = [(engine, "write"), (engine, "_write"), (embedded, "clear_in_folder")]
    if engine is state.engine:  # the cache's fast path calls the store itself
        paths.append((cache, "_write"))
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in paths:
            write = getattr(owner, name)
            patch.setattr(owner, name, lambda *call, write=write: act() or write(*call))
        yield


def time_out() -> None:
    raise LockTimeout("The writer is frozen.")


def failing_writes(cache: KeyspaceCache) -> contextlib.AbstractContextManager[None]:
    return before_writes(cache, time_out)


def in_block(block: Any, name: str, *arguments: Any) -> None:
    with contextlib.suppress(KeyspaceError), block:
        getattr(block, name)(*arguments)
