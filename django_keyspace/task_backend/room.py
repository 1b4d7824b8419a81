"""Keeps room for workers in a full store. See ``backend/reserve.py``.

The reserve has several records. The site's tasks need the *main* one. The successors of running tasks may take its room,
and need only the *margin*. A claim rewrites its whole task, so a large task also needs a record of at least its size.
"""

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.direct_writes import allowing_direct_writes
from django_keyspace.backend.reserve import MARGIN_BYTES, RESERVE_BYTES, Reserve
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.access.storage import Storage
from django_keyspace.task_backend.index import TaskIndex
from django_keyspace.task_backend.models import SUCCESSFUL
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.running import outage_handler
from django_keyspace.task_backend.transitions import Transition, delete_results, write

_MAIN: Final = "tasks:reserve"
_MARGIN: Final = "tasks:reserve:margin"
_SIZES_BYTES: Final = {_MAIN: RESERVE_BYTES - MARGIN_BYTES, _MARGIN: MARGIN_BYTES}
_LARGE_SIZES_BYTES: Final = {f"tasks:reserve:{2**exponent}": 2**exponent for exponent in range(15, 32)}
_SMALL_TASK_BYTES: Final = MARGIN_BYTES // 2
_RESULTS_PER_DELETION: Final = 32

_log = RateLimitedLog(logging.getLogger("django_keyspace.tasks"))


class Room:
    """The reserve of one alias, and the successful results that may give way to tasks."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self._reserve = Reserve(storage.alias)
        self._owes_reserve = False

    def add_task(self, save: Callable[[], None], size_bytes: int) -> None:
        """Call a function that stores a new task, if the workers will have room to claim it. Raises NoSpace otherwise."""
        try:
            self._require(_MAIN, _SIZES_BYTES)
            self._require_for_size(size_bytes)
            save()
            return
        except NoSpace:
            if outage_handler.get() is None:
                raise
        self._reserve.release([_MAIN])
        while True:
            try:
                self._require(_MARGIN, {_MARGIN: MARGIN_BYTES})
                self._require_for_size(size_bytes)
                save()
                return
            except NoSpace:
                if not self.delete_oldest_results():
                    raise

    def _require(self, key: str, sizes_bytes: dict[str, int]) -> None:
        # A condition of the task's own write would make the site's block fail whenever a worker takes the reserve.
        if not self._reserve.exists(key):
            self._reserve.fill(sizes_bytes)

    def _require_for_size(self, size_bytes: int) -> None:
        if size_bytes > _SMALL_TASK_BYTES:
            key = next(key for key, size in _LARGE_SIZES_BYTES.items() if size >= size_bytes)
            self._require(key, {key: _LARGE_SIZES_BYTES[key]})

    def lent_bytes(self) -> int:
        """Return the size of the reserve while workers are using its room, or else 0."""
        return 0 if self._reserve.exists(_MAIN) else RESERVE_BYTES

    def write(self, options: Options, transitions: Sequence[Transition]) -> None:
        """Write transitions, and make room for them in a full store. Raises NoSpace if there is none to make."""
        while transitions:
            try:
                return write(self.storage, options, transitions)
            except NoSpace:
                if not self.make():
                    raise

    def make(self) -> bool:
        """Make room for a worker's write: delete the reserve, or else some results. Returns False if nothing is left."""
        self._owes_reserve = True
        if self._reserve.release([*_SIZES_BYTES, *_LARGE_SIZES_BYTES]):
            self._warn("Workers now use its reserve, and enqueue() fails until there is room again.")
            return True
        return self.delete_oldest_results()

    def restore_reserve(self) -> None:
        """Put back the reserve that :meth:`make` has taken. Otherwise old results would keep new tasks out."""
        while self._owes_reserve:
            with contextlib.suppress(NoSpace):
                self._require(_MAIN, _SIZES_BYTES)
                self._owes_reserve = False
            # After a success, this leaves room for new tasks.
            if not self.delete_oldest_results():
                self._owes_reserve = False

    def delete_oldest_results(self, ended_by_us: float = float("inf")) -> bool:
        """Delete some successful results of any backend that are old enough. Returns False if there are none."""
        lanes = TaskIndex(self.storage).lanes([SUCCESSFUL], _RESULTS_PER_DELETION)
        results = sorted((lane.due_us_of(entry), lane.key_of(entry)) for lane in lanes for entry in lane.entries)
        keys = [key for ended_us, key in results[:_RESULTS_PER_DELETION] if ended_us <= ended_by_us]
        if not keys:
            return False
        with allowing_direct_writes():  # a task may be inside a block of its own
            delete_results(self.storage, keys)
        self._warn("Workers delete the oldest successful results before their time.")
        return True

    def _warn(self, consequence: str) -> None:
        alias = self.storage.alias
        message = f"The store of CACHES[{alias!r}] is full, or nearly so. {consequence} Raise max_bytes, or lower result_timeout."
        _log.log(logging.WARNING, (alias, consequence), message)
