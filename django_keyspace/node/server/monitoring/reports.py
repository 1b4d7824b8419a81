"""Reports on a node's clients, slow calls and keys.

Slow calls are always recorded. Clients and keys are observed only while a report runs, and cost nothing otherwise.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from time import sleep
from typing import Any, Final

from django_keyspace.exceptions import KeyspaceError, Overloaded, StorageError
from django_keyspace.node.server.interfaces import Client, Service
from django_keyspace.operations import Call
from django_keyspace.store import WritableStore
from django_keyspace.store.stats import fill_history
from django_keyspace.store.stats.call_counts import Counts, IsMissing, count_call, is_missing_in, report
from django_keyspace.store.stats.size_by_prefix import survey

_PAUSE_S: Final = 0.001

Answer = Callable[[Any], None]


class Reports:
    """Answers ``node_report``.

    Arguments:
        service: the node's server.
        current: returns the current store.
    """

    def __init__(self, service: Service, current: Callable[[], WritableStore]) -> None:
        self._service = service
        self._current = current
        self._is_watching = False

    def answer(self, call: Call, take: Answer) -> None:
        """Answer a request."""
        _, subject, window_ms = call
        if subject == "slow_calls":
            take(self._service.metrics.slow_calls.report())
            return
        if subject == "history":
            take(fill_history.read(self._current().path))
            return
        if self._is_watching:
            raise Overloaded("Another operator is watching this node. Try again in a moment.")
        watch = self._watch_clients if subject == "clients" else self._watch_keys
        watch(window_ms / 1000, take)

    def _watch(self, seconds: float, notes: dict[Any, Callable[[Any], None]], done: Callable[[], None]) -> None:
        """Observe the requests of connections for some seconds."""
        loop = asyncio.get_running_loop()

        def end() -> None:
            self._is_watching = False
            for connection in notes:
                connection.watch(None)
            done()

        self._is_watching = True
        for connection, note in notes.items():
            connection.watch(note)
        loop.call_later(seconds, end)

    def _watch_clients(self, seconds: float, take: Answer) -> None:
        counts: Counter[Any] = Counter()
        now_s = asyncio.get_running_loop().time()
        clients: list[Client] = list(self._service.connections)

        def count(connection: Client, message: Any) -> None:
            counts[connection] += 1

        def done() -> None:
            take([describe_client(one, now_s, counts[one] / seconds if seconds else None) for one in clients])

        self._watch(seconds, {one: partial(count, one) for one in clients}, done)

    def _watch_keys(self, seconds: float, take: Answer) -> None:
        counts: Counts = {}
        loop = asyncio.get_running_loop()
        store = self._current()

        def finish(future: asyncio.Future[Any]) -> None:
            error = future.exception()
            if error is not None:
                take(
                    error
                    if isinstance(error, KeyspaceError)
                    else StorageError(f"The store could not be read: {error!r}.")
                )
                return
            take(report(future.result(), counts))

        def done() -> None:
            work = loop.run_in_executor(None, lambda: survey(store, partial(sleep, _PAUSE_S)).rows())
            work.add_done_callback(finish)

        note = partial(count_keys, counts, is_missing=partial(is_missing_in, store))
        self._watch(seconds, dict.fromkeys(self._service.connections, note), done)


def describe_client(client: Client, now_s: float, calls_per_s: float | None) -> dict[str, Any]:
    """Return a client as plain data."""
    hello = client.client_hello()
    return {
        "address": client.peer(),
        "process": hello.process,
        "site": hello.site,
        "release": hello.release,
        "connected_s": round(now_s - client.opened_s, 3),
        "calls_per_s": calls_per_s,
    }


def count_keys(counts: Counts, message: Any, is_missing: IsMissing) -> None:
    """Count the keys in a client's request, whose first item is its id."""
    if isinstance(message, list | tuple):
        count_call(counts, message[1:], is_missing)
