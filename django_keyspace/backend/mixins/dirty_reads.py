"""Dirty reads: any node may answer them from its own copy.

In a folder and on a single node they equal safe reads. On a cluster they spread the load over all nodes and work without a
leader, but may be stale. ``cache.last_read`` has the age of the last answer.
"""

from __future__ import annotations

from typing import Any

from django_keyspace.backend.mixins.scans import ListingMethods
from django_keyspace.backend.twins import twins
from django_keyspace.client.consistency import LastRead
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations.steps import R, Steps
from django_keyspace.status_codes import status_of_answer


class DirtyMethods(ListingMethods):
    """Mixed into :class:`~django_keyspace.backend.cache.KeyspaceCache`. Source: Keyspace's Python API, "Dirty reads"."""

    def _dirtily(self, steps: Steps[R], max_staleness_ms: int | None) -> Steps[R]:
        """Run steps with dirty reads, which any node may answer."""
        runtime = self._runtime
        try:
            call = next(steps)
            while True:
                try:
                    answer, index, age_ms, node = yield "at", "dirty", 0, max_staleness_ms, call
                except KeyspaceError as error:
                    call = steps.throw(error)
                    continue
                if age_ms is None:  # an outage was turned into a miss, and noted as such; or this is a part of a batch
                    runtime.last_read.set(None)
                else:
                    runtime.last_read.set((node, index, age_ms))
                    runtime.last_status.set(status_of_answer(answer))
                call = steps.send(answer)
        except StopIteration as stop:
            result: R = stop.value
            return result

    @property
    def last_read(self) -> LastRead | None:
        """Return which node answered the last dirty read of this alias in this thread or task, and how old the data was.

        With the option ``consistency``: the last read of that level. None before the first."""
        note = self._runtime.last_read.get()
        return None if note is None else LastRead(*note)

    def _dirty_get(
        self, key: Any, default: Any = None, version: Any = None, *, max_staleness_ms: int | None = None
    ) -> Steps[Any]:
        """Like ``get``, but may be stale.

        Arguments:
            max_staleness_ms: the maximum age of the answer; None for no limit.
        Raises:
            TooStale: no node is fresh enough.
        """
        return (yield from self._dirtily(self._get(key, default, version), max_staleness_ms))

    dirty_get, adirty_get = twins(_dirty_get)

    def _dirty_list_keys(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
        *,
        max_staleness_ms: int | None = None,
    ) -> Steps[list[str]]:
        """Like ``list_keys``, but may be stale."""
        steps = self._list_keys(prefix, start_key, count, skip, forward, version)
        return (yield from self._dirtily(steps, max_staleness_ms))

    dirty_list_keys, adirty_list_keys = twins(_dirty_list_keys)

    def _dirty_list_key_values(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
        *,
        max_staleness_ms: int | None = None,
    ) -> Steps[dict[str, Any]]:
        """Like ``list_key_values``, but may be stale."""
        steps = self._list_key_values(prefix, start_key, count, skip, forward, version)
        return (yield from self._dirtily(steps, max_staleness_ms))

    dirty_list_key_values, adirty_list_key_values = twins(_dirty_list_key_values)

    def _dirty_count(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
        *,
        max_staleness_ms: int | None = None,
    ) -> Steps[int]:
        """Like ``count``, but may be stale."""
        steps = self._count(prefix, start_key, count, skip, forward, version)
        return (yield from self._dirtily(steps, max_staleness_ms))

    dirty_count, adirty_count = twins(_dirty_count)
