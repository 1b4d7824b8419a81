"""Lets results and tracebacks give way before the store is full, so that they never lock out the site's own writes.

The *fill* is the share of the store's limit that non-evictable data takes. Waiting and failed tasks are never deleted.
"""

import contextlib
import logging
from collections import deque
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations.node_status import StoreSummary
from django_keyspace.store.stats.headroom import headroom
from django_keyspace.task_backend.errors import without_tracebacks
from django_keyspace.task_backend.index import TaskIndex, read_existing
from django_keyspace.task_backend.models import FAILED, READY, StoredTask, microseconds, now_us
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.transitions import Outcome, Shedding

_log = RateLimitedLog(logging.getLogger("django_keyspace.tasks"), 600)

_AMPLE_FILL: Final = 0.5
_OLD_RESULTS_FILL: Final = 0.85
_TRACEBACKS_FILL: Final = 0.90
_ALL_RESULTS_FILL: Final = 0.95
_FULL_FILL: Final = 0.99
_RECENT_US: Final = microseconds(60)
"""A page may still be polling for a result of this age."""
_LIMIT_AGE_MAX_S: Final = 30.0
"""A node lowers its limit when its disk fills up."""
_TASKS_PER_STEP: Final = 32
_STEPS_PER_TURN: Final = 20
"""A worker that is stopped waits for the end of a turn."""
_PAUSE_MIN_S: Final = 0.1
_PAUSE_MAX_S: Final = 2.0
_PAUSE_GROWTH: Final = 1.2
_PAUSE_PER_SHARE_S: Final = 4.0
"""The pause assumes that a store needs at least so long to fill from empty."""


class Fill:
    """Measures the fill of a store."""

    def __init__(self, room: Room) -> None:
        self._room = room
        self._alias_state = room.storage.alias_state
        self._endpoints = deque(self._alias_state.endpoints)
        self._limit_bytes = 0
        self._limit_expires_s = float("-inf")
        self._share = 0.0
        self._measured_s = float("-inf")

    def measure(self) -> float:
        """Return the fill. The reserve counts even while it is lent, or a small store that is full would seem to have room."""
        engine = self._alias_state.safe_engine
        status = headroom(engine.store) if isinstance(engine, EmbeddedEngine) else self._headroom_of_nodes()
        kept_bytes = status.get("kept_bytes", 0) + self._room.lent_bytes()
        limit_bytes = status.get("limit_bytes")
        self._share = kept_bytes / limit_bytes if limit_bytes else 0.0
        self._measured_s = steady_s()
        return self._share

    def _headroom_of_nodes(self) -> StoreSummary:
        """Return the figures of the first node that has them. Only an admin request gives these, on a new connection."""
        from django_keyspace.client.remote import ask_node

        alias_state = self._alias_state
        if steady_s() < self._limit_expires_s:
            # Fast path: while all data fits well, it does not matter how much of it is evictable.
            used_bytes = alias_state.safe_engine.execute("status")["used_bytes"]
            if used_bytes <= _AMPLE_FILL * self._limit_bytes:
                return {"kept_bytes": used_bytes, "limit_bytes": self._limit_bytes}
        config = alias_state.config
        failure = None
        for endpoint in list(self._endpoints):
            try:
                reply = ask_node(endpoint, config.security, "node_status", timeout_ms=config.timeout_ms)
            except KeyspaceError as error:
                failure = error
                self._endpoints.rotate(-1)  # so that the next measurement does not wait for this node
                continue
            summary: StoreSummary | None = reply["store"]
            if summary:  # None while a snapshot replaces the store
                self._limit_bytes = summary.get("limit_bytes", 0)
                self._limit_expires_s = steady_s() + _LIMIT_AGE_MAX_S
                return summary
        if failure is not None:
            raise failure
        return {}

    def fitted(self, outcome: Outcome, task: StoredTask) -> Outcome:
        """Return as much of a failed attempt's outcome as there is room for. In an outage, the last measurement counts."""
        # Fast path: a storm of failures in a store with much room measures only a few times a second.
        if self._share > _AMPLE_FILL or steady_s() - self._measured_s > _PAUSE_MIN_S:
            with contextlib.suppress(KeyspaceError):
                self.measure()
        if self._share <= _TRACEBACKS_FILL:
            return outcome
        changes = outcome.changes | {"errors": without_tracebacks(outcome.changes.get("errors", task.errors))}
        if changes["status"] == READY:
            attempt_count = len(changes.get("worker_ids", task.worker_ids))
            changes.update(started_at=None, last_attempted_at=None, worker_ids=[""] * attempt_count)
            # Even an error's class would split the page of each waiting task, for which no reserve is enough.
            if self._share > _FULL_FILL:
                changes["errors"] = []
        return outcome._replace(changes=changes)


class History:
    """The finished tasks of a store, as one worker trims them."""

    def __init__(self, options: Options, room: Room) -> None:
        self._options = options
        self._room = room
        self._storage = room.storage
        self._index = TaskIndex(room.storage)
        self._fill = Fill(room)
        self._last_shed_by_lane: dict[bytes, bytes] = {}
        self._takes_recent_results = False
        self._last_share = 0.0
        self._pause_s = _PAUSE_MIN_S

    def trim(self) -> float:
        """Drop what has to give way. Returns the seconds until the next look."""
        for _ in range(_STEPS_PER_TURN):
            share = self._fill.measure()
            if not self._drop_some(share):
                return self._pause_at(share)
        return 0

    def _drop_some(self, share: float) -> bool:
        """Take a step that a fill calls for. Returns False if there is none."""
        if share > _ALL_RESULTS_FILL:
            self._takes_recent_results = True
        elif share <= _TRACEBACKS_FILL:  # not sooner, or a burst between two looks would fill the rest
            self._takes_recent_results = False
        if share <= _OLD_RESULTS_FILL:
            return False
        if self._room.delete_oldest_results(ended_by_us=now_us() - _RECENT_US):
            return True
        has_shed = share > _TRACEBACKS_FILL and self._shed_tracebacks()
        # In the same step, because going through many failed tasks may take long and free nothing.
        if self._takes_recent_results:
            self._takes_recent_results = self._room.delete_oldest_results()
        return has_shed or self._takes_recent_results

    def _shed_tracebacks(self) -> bool:
        """Drop the tracebacks of the next failed tasks. Returns False if it has been through all of them."""
        storage = self._storage
        for lane in self._index.lanes([FAILED, self._options.backend], 1):
            entries = self._index.entries_after(lane, self._last_shed_by_lane.get(lane.prefix, b""), _TASKS_PER_STEP)
            if not entries:
                continue
            keys = list(map(lane.key_of, entries))
            self._room.write(self._options, [Shedding(key, record) for key, record in read_existing(storage, keys)])
            self._last_shed_by_lane[lane.prefix] = entries[-1]
            message = (
                f"The store of CACHES[{storage.alias!r}] is nearly full, so tasks keep no tracebacks. Raise max_bytes."
            )
            _log.log(logging.WARNING, (storage.alias,), message)
            return True
        return False

    def _pause_at(self, share: float) -> float:
        """Return a pause that is short while a nearly full store grows."""
        if share > self._last_share:
            self._pause_s = (_ALL_RESULTS_FILL - share) * _PAUSE_PER_SHARE_S
        else:
            self._pause_s *= _PAUSE_GROWTH
        self._pause_s = min(max(self._pause_s, _PAUSE_MIN_S), _PAUSE_MAX_S)
        self._last_share = share
        return self._pause_s
