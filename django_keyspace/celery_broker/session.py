"""Moves messages between the queues and one connection, and keeps the lease under which it holds them."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import random
import threading
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, Final, Literal, TypeVar
from uuid import uuid4

from kombu.utils import json

from django_keyspace._platform import steady_s
from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.celery_broker.keys import HELD, LEASE, READY, RESERVE
from django_keyspace.celery_writes import DirectAtomic, guarded
from django_keyspace.exceptions import ConditionFailed, KeyspaceError, NoSpace, UnknownOutcome

_T = TypeVar("_T")
Message = dict[str, Any]
Outcome = Literal["delete", "front", "back"]
"""What becomes of a held message: it is deleted, or returns to one end of its queue."""

_RESERVE_BYTES: Final = 128 * 1024
_INBOX_MAX: Final = 10_000
_STEP_MAX: Final = 16
_RECONNECT_S: Final = 15
"""How long another process may need to notice that a node is back: the pause of its circuit breaker, and a call."""

_log = RateLimitedLog(logging.getLogger("django_keyspace.backend"), 30)


class Session:
    """What one connection holds in the store, and the thread that keeps it from expiring.

    Attributes:
        kept: the keys that the thread renews, with their values. None marks an inbox, which may be absent.
        settled: the held messages that are yet to be deleted or returned.
        failed_s: when a call last failed.
        step: how many messages one call moves. It restarts at 1 after a failure, in case they were too large.
    """

    def __init__(self, alias: str, lease_s: float) -> None:
        self.alias, self.lease_s, self.owner, self.pid = alias, lease_s, uuid4().hex, os.getpid()
        self.kept: dict[str, str | None] = {}
        self.settled: dict[str, Outcome] = {}
        self.step, self.failed_s = 1, float("-inf")
        self._numbers = count()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def cache(self) -> KeyspaceCache:
        return keyspace_cache(self.alias)

    def delete(self, *keys: str) -> None:
        guarded(self.alias, lambda: self.cache.delete_many(keys))

    def pop(self, key: str, most: int) -> list[Message]:
        return [json.loads(text) for text in guarded(self.alias, lambda: self.cache.lpop(key, most)) or ()]

    def with_reserve(self, write: Callable[[], _T]) -> _T:
        """Run a write that workers need. If the store is full, give up the reserve for it."""
        try:
            return guarded(self.alias, write)
        except NoSpace:
            self.delete(RESERVE)
            return guarded(self.alias, write)

    @contextlib.contextmanager
    def surviving(self) -> Iterator[None]:
        """Log a failure of work that will be retried. Celery would reconnect, and start running jobs again."""
        try:
            yield
        except KeyspaceError as error:
            self.step, self.failed_s = 1, steady_s()
            _log.log(logging.WARNING, (self.alias, type(error)), f"Celery's broker failed, and will retry: {error}")

    def push(self, key: str, text: str) -> None:
        """Add a message to a queue, unless it fits only into the reserve."""
        try:
            with DirectAtomic(self.cache) as block:
                block.require_present(RESERVE)
                block.rpush(key, text)
        except ConditionFailed:
            with self.cache.atomic() as block:
                block.set(RESERVE, os.urandom(_RESERVE_BYTES), None)
                block.rpush(key, text)

    def broadcast(self, inboxes: list[str], text: str) -> None:
        with DirectAtomic(self.cache) as block:
            for inbox in inboxes:
                block.rpush(inbox, text)
                block.ltrim(inbox, -_INBOX_MAX, -1)
                block.touch(inbox, self.lease_s)

    def purge(self, keys: list[str]) -> int:
        with self.cache.atomic() as block:
            sizes = [block.llen(key) for key in keys]
            block.delete_many(keys)
        return sum(size.result for size in sizes)

    def take(self, source: str, number: int) -> list[Message]:
        """Move up to ``number`` messages from a queue's list to this connection, and return them."""
        self.start()
        lane, queue = source.removeprefix(READY).split(":")
        keys = [f"{HELD}{self.owner}:{next(self._numbers):012}:{lane[0]}:{queue}" for _ in range(number)]
        try:
            with DirectAtomic(self.cache) as block:
                block.set(LEASE + self.owner, "", self.lease_s)
                replies = {key: block.lmove(source, key) for key in keys}
        except UnknownOutcome:
            self.settled.update(dict.fromkeys(keys, "front"))
            raise
        self.step = min(2 * self.step, _STEP_MAX)
        messages = {key: json.loads(reply.result) for key, reply in replies.items() if reply.result is not None}
        for key, message in messages.items():
            message["properties"]["delivery_tag"] = key
            message["properties"]["delivery_info"]["redelivered"] = message.pop("redelivered", lane[1] == "r")
        return list(messages.values())

    def flush(self) -> None:
        """Delete or return the settled messages."""
        settled = self.settled.copy()
        if done := [key for key, outcome in settled.items() if outcome == "delete"]:
            self.delete(*done)
            self._forget(done)
        self._give_back([key for key, outcome in settled.items() if outcome == "front"], self.owner)
        for key in [key for key, outcome in settled.items() if outcome == "back"]:
            try:
                self.with_reserve(functools.partial(self._requeue, key))
            except NoSpace:  # a move needs less room than a rewrite
                self._give_back([key], self.owner)
            self._forget([key])

    def _requeue(self, key: str) -> None:
        """Move a rejected message to the back of its queue, where it cannot hold up the others."""
        priority, queue = key.split(":")[-2:]
        if text := self.cache.lindex(key, 0):
            with contextlib.suppress(ConditionFailed), self.cache.atomic() as block:
                block.require_present(key)
                block.delete(key)
                block.rpush(f"{READY}{priority}w:{queue}", json.dumps(json.loads(text) | {"redelivered": True}))

    def _forget(self, keys: list[str]) -> None:
        for key in keys:
            self.settled.pop(key, None)

    def _give_back(self, keys: list[str], owner: str) -> None:
        """Move held messages to the front of their queues, in the order in which they were taken."""

        def move() -> None:
            with DirectAtomic(self.cache) as block:
                if owner != self.owner:
                    block.require_absent(LEASE + owner)
                block.touch(LEASE + self.owner, self.lease_s)  # thousands of messages can take longer than a lease
                for key in reversed(keys[-step:]):
                    priority, queue = key.split(":")[-2:]
                    block.lmove(key, f"{READY}{priority}r:{queue}", "LEFT", "LEFT")

        keys = sorted(keys)
        while keys:
            step = self.step
            self.with_reserve(move)
            self._forget(keys[-step:])  # a retry would otherwise reach the same messages with the same step
            del keys[-step:]
            self.step = min(2 * step, _STEP_MAX)

    def _reclaim(self) -> int:
        """Give back the messages of all connections whose lease has expired. Returns the number of pages that it read."""
        start, pages = "", 0
        while keys := self.cache.list_keys(HELD, start, count=100):
            owners = sorted({key.split(":")[2] for key in keys})
            alive = self.cache.get_many([LEASE + owner for owner in owners])
            for owner in owners:
                if LEASE + owner not in alive:
                    with contextlib.suppress(ConditionFailed):
                        self._give_back(self.cache.list_keys(f"{HELD}{owner}:"), owner)
            start = f"{HELD}{owners[-1]};"  # ";" sorts after ":"
            pages += 1
        return pages

    def renew(self, key: str, value: str | None) -> None:
        # A full store accepts touch, but not set.
        if not guarded(self.alias, lambda: self.cache.touch(key, self.lease_s)) and value is not None:
            self.with_reserve(lambda: self.cache.set(key, value, self.lease_s))

    def start(self) -> None:
        """Start the thread. Celery's event loop stands still during a warm shutdown, and in the solo pool."""
        if self._thread is None:
            self.kept[LEASE + self.owner] = ""
            self._thread = DaemonThread(target=self._run, name="keyspace-celery-lease")
            self._thread.start()

    def _run(self) -> None:
        renewed_s = reclaim_from_s = float("-inf")
        round_s = self.lease_s / 10
        while not self._closing.wait(round_s):
            with self.surviving():
                for key, value in self.kept.copy().items():
                    self.renew(key, value)
                # After an outage or a pause of the host, living workers need time to renew their expired leases.
                if steady_s() - renewed_s > self.lease_s / 2:
                    reclaim_from_s = steady_s() + self.lease_s / 2
                renewed_s = steady_s()
                self.flush()
                if renewed_s >= max(reclaim_from_s, self.failed_s + _RECONNECT_S):
                    # More pages mean more workers that search too, so each can do it less often.
                    pause_s = random.uniform(0, self._reclaim() * round_s)
                    reclaim_from_s = renewed_s + min(pause_s, self.lease_s)

    def close(self) -> None:
        """Return all that is still held. If that fails, other workers do it after the lease."""
        if self._thread is not None and self.pid == os.getpid():  # kombu closes the connections that a fork inherits
            self._closing.set()
            self._thread.join()
            with self.surviving():
                for key in self.cache.list_keys(f"{HELD}{self.owner}:"):
                    self.settled.setdefault(key, "front")
                self.flush()
                self.delete(*self.kept)
