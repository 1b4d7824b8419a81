"""Celery's broker in a folder, on a node or on a cluster: a transport for kombu. See docs/howto/celery.md.

The keys all start with ``celery:``, and names in them are URL-quoted:

- ``ready:LANE:QUEUE`` is a list of waiting messages. A lane is a priority, and ``r`` (returned) or ``w`` (waiting).
- ``ready:inbox:OWNER:QUEUE`` is a list of broadcasts or replies for one connection. It expires.
- ``held:OWNER:NUMBER:PRIORITY:QUEUE`` is a list of one unacknowledged message. ``lmove`` takes and returns it atomically.
- ``lease:OWNER`` exists while the connection lives. Without it, other workers return the held messages.
- ``bound:EXCHANGE:QUEUE:ROUTING_KEY`` is a binding.
- ``reserve`` takes up room that only workers may use. A full store refuses ``lmove``, so it could never be drained.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import random
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from itertools import count
from queue import Empty
from typing import Any, Final, Literal, TypeVar
from urllib.parse import quote
from uuid import uuid4

from django_keyspace._platform import steady_s
from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.aliases import alias_config, keyspace_cache
from django_keyspace.backend.outages.fallbacks import OUTAGES
from django_keyspace.celery_writes import RECOVERABLE, DirectAtomic, guarded
from django_keyspace.exceptions import ConditionFailed, ConfigurationError, KeyspaceError, NoSpace, UnknownOutcome

try:
    from kombu.transport import TRANSPORT_ALIASES, virtual
    from kombu.utils import json
except ImportError as error:
    raise ImportError("The broker needs Celery. Install it: pip install 'django-keyspace[celery]'") from error

__all__ = ["Transport"]

# "inspect conf" and "inspect report" parse the URL without CELERY_BROKER_TRANSPORT.
TRANSPORT_ALIASES.setdefault("cache", f"{__name__}:Transport")

_T = TypeVar("_T")
_Message = dict[str, Any]
_Outcome = Literal["delete", "front", "back"]
"""What becomes of a held message: it is deleted, or returns to one end of its queue."""

_READY: Final = "celery:ready:"
_INBOX: Final = "celery:ready:inbox:"
_HELD: Final = "celery:held:"
_LEASE: Final = "celery:lease:"
_BOUND: Final = "celery:bound:"
_RESERVE: Final = "celery:reserve"
_RESERVE_BYTES: Final = 128 * 1024
_INBOX_MAX: Final = 10_000
_STEP_MAX: Final = 16
_BATCH_S: Final = 0.025
"""How long a worker lets jobs and acknowledgements accumulate, to move them in fewer calls."""
_REPLIES_S: Final = 3600
_PRESENCE_EVENTS: Final = ("worker.online", "worker.heartbeat", "worker.offline")
_RECONNECT_S: Final = 15
"""How long another process may need to notice that a node is back: the pause of its circuit breaker, and a call."""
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
_log = RateLimitedLog(logger, 30)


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


@functools.lru_cache(maxsize=1024)
def _name(*parts: str | None) -> str:
    return ":".join(quote(part or "", safe="") for part in parts)


class _Session:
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
        self.settled: dict[str, _Outcome] = {}
        self.step, self.failed_s = 1, float("-inf")
        self._numbers = count()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def cache(self) -> KeyspaceCache:
        return keyspace_cache(self.alias)

    def delete(self, *keys: str) -> None:
        guarded(self.alias, lambda: self.cache.delete_many(keys))

    def pop(self, key: str, most: int) -> list[_Message]:
        return [json.loads(text) for text in guarded(self.alias, lambda: self.cache.lpop(key, most)) or ()]

    def with_reserve(self, write: Callable[[], _T]) -> _T:
        """Run a write that workers need. If the store is full, give up the reserve for it."""
        try:
            return guarded(self.alias, write)
        except NoSpace:
            self.delete(_RESERVE)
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
                block.require_present(_RESERVE)
                block.rpush(key, text)
        except ConditionFailed:
            with self.cache.atomic() as block:
                block.set(_RESERVE, os.urandom(_RESERVE_BYTES), None)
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

    def take(self, source: str, number: int) -> list[_Message]:
        """Move up to ``number`` messages from a queue's list to this connection, and return them."""
        self.start()
        lane, queue = source.removeprefix(_READY).split(":")
        keys = [f"{_HELD}{self.owner}:{next(self._numbers):012}:{lane[0]}:{queue}" for _ in range(number)]
        try:
            with DirectAtomic(self.cache) as block:
                block.set(_LEASE + self.owner, "", self.lease_s)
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
                block.rpush(f"{_READY}{priority}w:{queue}", json.dumps(json.loads(text) | {"redelivered": True}))

    def _forget(self, keys: list[str]) -> None:
        for key in keys:
            self.settled.pop(key, None)

    def _give_back(self, keys: list[str], owner: str) -> None:
        """Move held messages to the front of their queues, in the order in which they were taken."""

        def move() -> None:
            with DirectAtomic(self.cache) as block:
                if owner != self.owner:
                    block.require_absent(_LEASE + owner)
                block.touch(_LEASE + self.owner, self.lease_s)  # thousands of messages can take longer than a lease
                for key in reversed(keys[-step:]):
                    priority, queue = key.split(":")[-2:]
                    block.lmove(key, f"{_READY}{priority}r:{queue}", "LEFT", "LEFT")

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
        while keys := self.cache.list_keys(_HELD, start, count=100):
            owners = sorted({key.split(":")[2] for key in keys})
            alive = self.cache.get_many([_LEASE + owner for owner in owners])
            for owner in owners:
                if _LEASE + owner not in alive:
                    with contextlib.suppress(ConditionFailed):
                        self._give_back(self.cache.list_keys(f"{_HELD}{owner}:"), owner)
            start = f"{_HELD}{owners[-1]};"  # ";" sorts after ":"
            pages += 1
        return pages

    def renew(self, key: str, value: str | None) -> None:
        # A full store accepts touch, but not set.
        if not guarded(self.alias, lambda: self.cache.touch(key, self.lease_s)) and value is not None:
            self.with_reserve(lambda: self.cache.set(key, value, self.lease_s))

    def start(self) -> None:
        """Start the thread. Celery's event loop stands still during a warm shutdown, and in the solo pool."""
        if self._thread is None:
            self.kept[_LEASE + self.owner] = ""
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
                for key in self.cache.list_keys(f"{_HELD}{self.owner}:"):
                    self.settled.setdefault(key, "front")
                self.flush()
                self.delete(*self.kept)


class Channel(virtual.Channel):
    """Maps kombu's exchanges and queues to keys. kombu calls the methods with an underscore."""

    supports_fanout = True
    from_transport_options = (*virtual.Channel.from_transport_options, "queue_order_strategy")
    queue_order_strategy = "round_robin"

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self.session = connection.session
        self.no_ack_queues: set[str] = set()
        self.has_backlog = False

    def inbox(self, queue: str) -> str:
        return _INBOX + _name(self.session.owner, queue)

    def lists(self, queue: str, ready: list[str] | None = None) -> list[str]:
        """Return the keys of a queue's lists that have messages, in the order in which they are served."""
        ready = self.session.cache.list_keys(_READY) if ready is None else ready
        return [key for key in ready if key.split(":", 3)[3] == _name(queue)]

    def _subscriptions(self, queue: str) -> dict[str, str | None]:
        """Return the keys that make broadcasts reach a queue. As with Redis, they exist only while it is consumed."""
        keys: dict[str, str | None] = {}
        for exchange, routing_key, _ in self.state.queue_bindings(queue):
            if self.typeof(exchange).type == "fanout":
                key = _BOUND + _name(exchange, self.session.owner, queue, routing_key)
                keys |= {key: json.dumps([routing_key, None, self.inbox(queue)]), self.inbox(queue): None}
        return keys

    def _is_for_replies(self, exchange: str) -> bool:
        return exchange.endswith(".pidbox") and self.typeof(exchange).type != "fanout"

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        if self.typeof(exchange).type != "fanout":
            is_reply = self._is_for_replies(exchange)
            key = _BOUND + _name(exchange, queue, routing_key)
            binding = json.dumps([routing_key, pattern, self.inbox(queue) if is_reply else queue])
            self.session.with_reserve(lambda: self.session.cache.set(key, binding, _REPLIES_S if is_reply else None))

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", *args: Any, **kwargs: Any) -> None:
        self.state.binding_delete(queue, exchange, routing_key)
        self.session.delete(_BOUND + _name(exchange, queue, routing_key))

    def get_table(self, exchange: str) -> list[Any]:
        bindings = self.session.cache.list_key_values(_BOUND + _name(exchange, ""))
        return [tuple(json.loads(binding)) for binding in bindings.values()]

    def _put(self, queue: str, message: _Message, **kwargs: Any) -> None:
        if queue.startswith(_INBOX):
            self.session.with_reserve(lambda: self.session.broadcast([queue], json.dumps(message)))
        else:
            key = f"{_READY}{self._get_message_priority(message)}w:{_name(queue)}"
            guarded(self.session.alias, lambda: self.session.push(key, json.dumps(message)))

    def _put_fanout(self, exchange: str, message: _Message, routing_key: str, **kwargs: Any) -> None:
        table = self.get_table(exchange)
        inboxes = [inbox for key, _, inbox in table if fnmatchcase(routing_key or "", (key or "#").replace("#", "*"))]
        self.session.with_reserve(lambda: self.session.broadcast(inboxes, json.dumps(message)))

    def _get(self, queue: str, timeout: float | None = None) -> _Message:
        for key in self.lists(queue):
            if messages := self.session.with_reserve(lambda: self.session.take(key, 1)):  # noqa: B023
                return messages[0]
        raise Empty

    def _size(self, queue: str) -> int:
        return sum(map(self.session.cache.llen, self.lists(queue)))

    def _purge(self, queue: str) -> int:
        keys = [*self.lists(queue), self.inbox(queue)]
        return guarded(self.session.alias, lambda: self.session.purge(keys))

    def _delete(self, queue: str, exchange: str, routing_key: str, *args: Any, **kwargs: Any) -> None:
        self.session.delete(_BOUND + _name(exchange, queue, routing_key))
        self._purge(queue)

    def _restore(self, message: Any) -> None:
        self.connection.settle(message.delivery_tag, "front")

    def basic_publish(self, message: _Message, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Send a message. An outage drops heartbeats and replies: a worker would retry them forever, and ignore SIGTERM."""
        is_presence = routing_key in _PRESENCE_EVENTS and self.typeof(exchange).type == "fanout"
        is_expendable = is_presence or self._is_for_replies(exchange or "")
        with self.session.surviving() if is_expendable else contextlib.nullcontext():
            super().basic_publish(message, exchange, routing_key, **kwargs)

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        message = super().basic_get(queue, no_ack, **kwargs)
        if message is not None and no_ack:
            self.connection.settle(message.delivery_tag, "delete")
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.basic_reject(delivery_tag, requeue=False)  # both delete the message

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        super().basic_ack(delivery_tag)
        if not self.closed:
            self.connection.settle(delivery_tag, "back" if requeue else "delete")

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **kwargs: Any) -> None:
        subscriptions = self._subscriptions(queue)
        for key, value in subscriptions.items():
            self.session.renew(key, value)
        self.session.kept.update(subscriptions)
        if subscriptions or not no_ack:
            self.session.start()
        (self.no_ack_queues.add if no_ack else self.no_ack_queues.discard)(queue)
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer_tag not in self._consumers:  # a gevent worker cancels again after closing the channel
            return
        subscriptions = self._subscriptions(self._tag_to_queue[consumer_tag])
        super().basic_cancel(consumer_tag)
        for key in subscriptions:
            self.session.kept.pop(key, None)
        if self.session.pid == os.getpid():
            with self.session.surviving():
                self.session.delete(*subscriptions)

    def fetch(self, ready: list[str], most: int) -> tuple[str, list[_Message]]:
        """Take messages of the most urgent queue, and return them with its name. The queues' order breaks ties."""
        queues = sorted(self._active_queues) if self.queue_order_strategy == "sorted" else self._active_queues
        sources = [(key, queue) for queue in queues for key in self.lists(queue, ready)]
        self.has_backlog = bool(sources)
        if not sources or not self.qos.can_consume():
            return "", []
        key, queue = min(sources, key=lambda source: source[0].removeprefix(_READY)[0])
        if self.queue_order_strategy != "priority":
            self._active_queues.append(self._active_queues.pop(self._active_queues.index(queue)))
        if queue in self.no_ack_queues:
            return queue, self.session.pop(key, 1)
        # worker_disable_prefetch replaces can_consume, which then has to be asked for each message.
        number = 1 if "can_consume" in vars(self.qos) else min(most, self.qos.can_consume_max_estimate() or most)
        messages = self.session.with_reserve(lambda: self.session.take(key, number))
        self.has_backlog = len(messages) == number or len(sources) > 1
        return queue, messages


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
        self.session = _Session(_checked_alias(self.client.hostname), _seconds(options, "lease", 30))
        self.session.cache.list_keys(_READY, count=1)  # Celery waits for a store that is down
        self._arrived: deque[tuple[str, _Message]] = deque()
        self._loop: contextlib.ExitStack | None = None
        self._polled_s, self._fetched = 0.0, 0
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        if self._loop is not None:
            self._loop.close()
        super().close_connection(connection)
        self.session.close()

    def settle(self, key: str, outcome: _Outcome) -> None:
        """Delete or return a held message. In Celery's event loop, that happens before the next poll."""
        if key.startswith(_HELD) and self.session.pid == os.getpid():
            self.session.settled[key] = outcome
            if self._loop is None:
                with self.session.surviving():
                    self.session.flush()

    def _poll(self, most: int) -> None:
        """Fetch broadcasts and replies, or else jobs: a ``revoke`` must not arrive after its job has started."""
        self._polled_s, self._fetched = steady_s(), 0
        ready = self.session.cache.list_keys(_READY)
        for queue in list(self._callbacks):  # a signal handler may cancel a consumer
            if (inbox := _INBOX + _name(self.session.owner, queue)) in ready:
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

    def _deliver_arrived(self, worker: Any) -> None:
        """Pass messages to the pool. The solo pool runs a job at once, and acknowledges it in the loop's next iteration."""
        started = worker.all_total_count[0]
        while self._arrived:
            worker.maybe_shutdown()
            self._deliver_next()
            if worker.all_total_count[0] != started and not worker.reserved_requests:
                self.session.step = 1  # leaves the waiting jobs to other workers
                return

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Acknowledge and poll when a worker's loop wakes. A timer wakes the loop while nothing else does."""
        from celery.worker import state  # only workers should pay for this import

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
                    self._deliver_arrived(state)
            elif not alarms:
                alarms.append(loop.call_later(pause_s, alarms.clear))
                writer.send(b".")  # the loop has already chosen how long to sleep

        loop.add_reader(reader, reader.recv, 4096)
        loop.on_tick.add(on_tick)
        stack.callback(loop.remove, reader)
        stack.callback(loop.on_tick.discard, on_tick)
        stack.callback(loop.call_repeatedly(self.polling_interval, lambda: None).cancel)
