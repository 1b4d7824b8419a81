"""The transport of kombu: checks the settings, polls the store, and delivers messages."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from kombu.transport import virtual

from django_keyspace._platform import steady_s
from django_keyspace.backend.aliases import alias_config
from django_keyspace.backend.outages.fallbacks import OUTAGES
from django_keyspace.celery_broker.channel import Channel
from django_keyspace.celery_broker.keys import HELD, INBOX, READY, quoted
from django_keyspace.celery_broker.session import Message, Outcome, Session
from django_keyspace.celery_writes import RECOVERABLE
from django_keyspace.exceptions import ConfigurationError

_BATCH_S: Final = 0.025
"""How long a worker lets jobs and acknowledgements accumulate, to move them in fewer calls."""
_IGNORED_OPTIONS: Final[dict[str, tuple[tuple[object, ...], str]]] = {
    "queue_order_strategy": (("round_robin", "priority", "sorted"), 'Use "round_robin", "priority" or "sorted".'),
    "global_keyprefix": (("",), "To keep the jobs of several sites apart, give each site's alias its own KEY_PREFIX."),
    "priority_steps": ((range(10), [*range(10)], (*range(10),)), "Each priority from 0 to 9 is a step of its own."),
    "visibility_timeout": ((), 'A job returns to its queue only when the "lease" of its worker expires.'),
    "ack_emulation": ((True,), "The unacknowledged jobs of a dead worker always return to their queues."),
    "socket_timeout": ((), 'For a node, set "timeout_ms" in the OPTIONS of the alias.'),
    "socket_connect_timeout": ((), 'For a node, set "timeout_ms" in the OPTIONS of the alias.'),
}
"""Options of Redis' transport that affect a site: the values that work the same here, and advice for other values."""

logger = logging.getLogger("django_keyspace.backend")


def _checked_alias(url: str | None) -> str:
    """Return the alias that a broker's URL names. Raises ConfigurationError if it could lose jobs."""
    scheme, _, alias = (url or "").partition("://")
    if scheme != "cache":
        raise ConfigurationError(
            'CELERY_BROKER_URL must name an alias of CACHES, such as "cache://jobs". '
            'To use another broker, such as "memory://" in tests, set CELERY_BROKER_TRANSPORT to None.'
        )
    config = alias_config(alias := alias.rstrip("/"))
    for is_wrong, problem, remedy in (
        (
            config.evictable,
            "is evictable, so a full store would drop jobs",
            'the BACKEND DurableCache, or "evictable": False',
        ),
        (config.on_error == "miss", 'has "on_error": "miss", so an outage would drop jobs', '"on_error": "raise"'),
        (config.consistency in ("session", "dirty"), "allows stale reads, which miss jobs", '"consistency": "safe"'),
    ):
        if is_wrong:
            raise ConfigurationError(f"Celery's broker, the alias {alias!r}, {problem}. Use an alias with {remedy}.")
    return alias


def _seconds(options: Mapping[str, Any], name: str, default: float) -> float:
    value = options.get(name, default)
    if type(value) not in (int, float) or not 0 < value <= 86_400:
        raise ConfigurationError(f"The transport option {name!r} is {value!r}. Set it to seconds, up to a day.")
    return float(value)


@functools.cache  # once for each process, which opens many connections
def _warn_of_ignored(name: str, advice: str) -> None:
    logger.warning("Celery's broker ignores the value of the transport option %r. %s", name, advice)


class Transport(virtual.Transport):
    """Lets Celery use an alias of ``CACHES`` as its broker, with the URL ``cache://ALIAS``.

    ``CELERY_BROKER_TRANSPORT_OPTIONS`` may set ``lease`` (30) and ``polling_interval`` (0.05), in seconds, and
    ``queue_order_strategy``, as for Redis.

    Raises:
        ConfigurationError: on connecting, if the alias is unknown or could lose jobs, or an option is invalid.
    """

    Channel = Channel
    can_parse_url = True  # kombu would put the alias in lower case
    driver_type = "redis"  # Celery enables mingle and gossip by this name
    driver_name = "django-keyspace"
    connection_errors = (*virtual.Transport.connection_errors, *OUTAGES)
    recoverable_connection_errors = RECOVERABLE
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def establish_connection(self) -> Any:
        options = self.client.transport_options
        for name, (supported, advice) in _IGNORED_OPTIONS.items():
            if options.get(name) not in (None, *supported):
                _warn_of_ignored(name, advice)
        self.polling_interval = _seconds(options, "polling_interval", 0.05)
        self.session = Session(_checked_alias(self.client.hostname), _seconds(options, "lease", 30))
        self.session.cache.list_keys(READY, count=1)  # Celery waits for a store that is down
        self._arrived: deque[tuple[str, Message]] = deque()
        self._loop: contextlib.ExitStack | None = None
        self._polled_s, self._fetched = 0.0, 0
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        if self._loop is not None:
            self._loop.close()
        super().close_connection(connection)
        self.session.close()

    def settle(self, key: str, outcome: Outcome) -> None:
        """Delete or return a held message. In Celery's event loop, that happens before the next poll."""
        if key.startswith(HELD) and self.session.pid == os.getpid():
            self.session.settled[key] = outcome
            if self._loop is None:
                with self.session.surviving():
                    self.session.flush()

    def _poll(self, most: int) -> None:
        """Fetch broadcasts and replies, or else jobs: a ``revoke`` must not arrive after its job has started."""
        self._polled_s, self._fetched = steady_s(), 0
        ready = self.session.cache.list_keys(READY)
        for queue in list(self._callbacks):  # a signal handler may cancel a consumer
            if (inbox := INBOX + quoted(self.session.owner, queue)) in ready:
                self._arrived.extendleft((queue, message) for message in reversed(self.session.pop(inbox, 100)))
        for channel in () if self._arrived else self.channels:
            queue, messages = channel.fetch(ready, most)
            self._fetched += len(messages)
            self._arrived.extend((queue, message) for message in messages)

    def _deliver_next(self) -> None:
        queue, message = self._arrived.popleft()
        if queue in self._callbacks:
            self._callbacks[queue](message)
        else:
            self.settle(message["properties"]["delivery_tag"], "front")

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message, for callers without an event loop. Raises TimeoutError if none arrives in time."""
        ends_s = steady_s() + (float("inf") if timeout is None else timeout)
        while not self._arrived:
            with self.session.surviving():
                self._poll(1)
            if not self._arrived:
                if steady_s() >= ends_s:
                    raise TimeoutError
                time.sleep(max(0, min(self.polling_interval, ends_s - steady_s())))
        self._deliver_next()

    def _pause_s(self, worker: Any) -> float:
        """Return how long the next poll can wait. It cannot if the pool has run out of jobs, and the store may have more."""
        if (left_s := self.session.failed_s + 0.5 - steady_s()) > 0:
            return left_s  # a call to a hung node blocks the loop, which serves the pool
        if self._fetched == 1 and not worker.reserved_requests:
            return 0  # a single job has finished, and may have sent the next one of a chain
        needs_jobs = len(worker.reserved_requests) <= len(worker.active_requests)
        if needs_jobs and any(channel.has_backlog and channel.qos.can_consume() for channel in self.channels):
            return 0
        return self._polled_s + min(_BATCH_S, self.polling_interval / 2) - steady_s()

    def _deliver_arrived(self, worker: Any, stop_if_asked: Callable[[], None]) -> None:
        """Pass messages to the pool. The solo pool runs a job at once, and acknowledges it in the loop's next iteration."""
        started = worker.all_total_count[0]
        while self._arrived:
            stop_if_asked()
            self._deliver_next()
            if worker.all_total_count[0] != started and not worker.reserved_requests:
                self.session.step = 1  # leaves the waiting jobs to other workers
                return

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Acknowledge and poll when a worker's loop wakes. A timer wakes the loop while nothing else does."""
        # Only workers should pay for these imports.
        from celery.worker import state

        from django_keyspace.celery_broker.warm_shutdown import stop_if_asked

        self._loop = stack = contextlib.ExitStack()
        reader, writer = map(stack.enter_context, socket.socketpair())
        alarms: list[Any] = []

        def on_tick() -> None:
            if (pause_s := self._pause_s(state)) <= 0:
                with self.session.surviving():
                    self.session.flush()
                    self._poll(self.session.step)
                if self._arrived:
                    writer.send(b".")  # there may be more, so the loop must not sleep
                    self._deliver_arrived(state, lambda: stop_if_asked(loop))
            elif not alarms:
                alarms.append(loop.call_later(pause_s, alarms.clear))
                writer.send(b".")  # the loop has already chosen how long to sleep
            stop_if_asked(loop)  # a signal may have arrived during a poll, or while a timer sent a heartbeat

        loop.add_reader(reader, reader.recv, 4096)
        loop.on_tick.add(on_tick)
        stack.callback(loop.remove, reader)
        stack.callback(loop.on_tick.discard, on_tick)
        stack.callback(loop.call_repeatedly(self.polling_interval, lambda: None).cancel)
