"""Runs one test against both faces of a cache: the sync methods, and their async twins on an event loop."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.batch import Batch

NO_TWIN = frozenset({"batch", "atomic", "lock", "memoize", "last_status", "last_read", "shutdown"})
"""Public names that have no a-twin: the first four make objects with both faces, the others wait for nothing."""
ITERATORS = ("iter_keys", "iter_from", "sscan_iter")


class Face:
    """The sync face: ``face.get("key")``. Notes which methods were used.

    Arguments:
        cache: the cache.
        used: where to note names.
        settle: waits until dirty reads see what was written; called before them and before blocks.
    """

    def __init__(self, cache: KeyspaceCache, used: set[str], settle: Callable[[], None]) -> None:
        self.cache = cache
        self._used = used
        self._settle = settle

    def _note(self, name: str) -> None:
        self._used.add(name)
        if name.startswith("dirty_"):
            self._settle()

    def __getattr__(self, name: str) -> Any:
        self._note(name)
        if name in ITERATORS:
            return lambda *args, **kwargs: list(getattr(self.cache, name)(*args, **kwargs))
        return getattr(self.cache, name)

    @property
    def status_of_last_call(self) -> Any:
        """``last_status`` as the code that made the last call sees it."""
        self._used.add("last_status")
        return self.cache.last_status

    @property
    def last_read_of_last_call(self) -> Any:
        """``last_read`` as the code that made the last call sees it."""
        self._used.add("last_read")
        return self.cache.last_read

    @contextlib.contextmanager
    def block(self, kind: str, **options: Any) -> Iterator[Any]:
        """``with face.block("batch") as b``: a batch or an atomic block, entered and left by this face."""
        self._used.add(kind)
        self._settle()
        block = getattr(self.cache, kind)(**options)
        with block:
            yield block


class AsyncFace(Face):
    """The async face: ``face.get("key")`` runs ``cache.aget("key")`` to its end."""

    def __init__(
        self, cache: KeyspaceCache, used: set[str], settle: Callable[[], None], runner: asyncio.Runner
    ) -> None:
        super().__init__(cache, used, settle)
        self._runner = runner
        self._status: Any = None
        self._last_read: Any = None

    @property
    def status_of_last_call(self) -> Any:
        self._used.add("last_status")
        return self._status

    @property
    def last_read_of_last_call(self) -> Any:
        self._used.add("last_read")
        return self._last_read

    async def _noting(self, call: Any) -> Any:
        """A task has its own context, so its status must be read inside it."""
        try:
            return await call
        finally:
            self._status = self.cache.last_status
            self._last_read = self.cache.last_read

    def __getattr__(self, name: str) -> Any:
        self._note(name)
        if name in NO_TWIN:
            return getattr(self.cache, name)
        if name in ITERATORS:
            return lambda *args, **kwargs: self._listed(getattr(self.cache, f"a{name}")(*args, **kwargs))
        method: Callable[..., Any] = getattr(self.cache, f"a{name}")
        return lambda *args, **kwargs: self._runner.run(self._noting(method(*args, **kwargs)))

    def _listed(self, iterator: Any) -> list[Any]:
        async def collect() -> list[Any]:
            return [item async for item in iterator]

        return self._runner.run(collect())

    @contextlib.contextmanager
    def block(self, kind: str, **options: Any) -> Iterator[Any]:
        self._used.add(kind)
        self._settle()
        block: Batch = getattr(self.cache, kind)(**options)
        self._runner.run(block.__aenter__())
        try:
            yield block
        except BaseException as error:
            self._runner.run(block.__aexit__(type(error), error, error.__traceback__))
            raise
        self._runner.run(block.__aexit__(None, None, None))
