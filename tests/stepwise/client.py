"""A client that sends requests to the leader. The arrivals of a request and of its answer are steps."""

from collections.abc import Callable
from typing import Any

from django_keyspace.exceptions import KeyspaceError, NoConnection
from django_keyspace.operations import Call, unwrap_once
from tests.node.replicas import MS, incr, once, payload, put, session_of
from tests.stepwise.clusters import Cluster
from tests.stepwise.network import LATENCY_US

TIMEOUT_MS = 5_000
RETRY_MS = 100
COUNTER = b"visits"


class Client:
    """One session.

    Attributes:
        counted: how often :meth:`count` was called.
        last_error: the latest reason for a retry.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._session = b""
        self._sequence = 0
        self._random = cluster.world.random("client")
        self._stored: dict[bytes, bytes] = {}
        self.counted = 0
        self.last_error: KeyspaceError | None = None

    def send(self, call: Call, done: Callable[[Any], None]) -> None:
        """Send a request once. ``done`` receives its result, its error, or an error for a timeout."""
        host = self._cluster.leader
        steps = self._cluster.steps
        name = unwrap_once(call)[0]
        if host is None:
            done(NoConnection("There is no leader."))
            return
        loop = host.loop
        sent_us = self._world.now_us
        timeout = self._world.at(TIMEOUT_MS * MS, None, done, NoConnection("No answer in time."))

        def arrive() -> None:
            steps.arrival(name, None, host)
            if not host.is_cut_off:
                self._world.at(0, loop, host.execute, call, reply)

        def reply(result: Any) -> None:
            if not loop.dead:
                self._world.at(LATENCY_US, None, receive, result)

        def receive(result: Any) -> None:
            steps.arrival(f"answer to {name}", host, None)
            is_late = self._world.now_us >= sent_us + TIMEOUT_MS * MS
            if not host.is_cut_off and not is_late:
                timeout.cancel()
                done(result)

        self._world.at(LATENCY_US, None, arrive)

    def ask(self, *call: Any) -> Any:
        """Send a request once, and return its result or its error."""
        results: list[Any] = []
        self.send(call, results.append)
        self._cluster.until(lambda: results, f"{call[0]} has no outcome.")
        return results[0]

    def begin_write(self, call: Call, done: Callable[[Any], None]) -> None:
        """Send a write, and retry it under the same number until it succeeds."""
        if not self._session:
            self._session = session_of(self._cluster.leader.runtime.log_time_ms())
        self._sequence += 1
        sequence = self._sequence

        def attempt(is_retry: bool) -> None:
            self.send(once(self._session, sequence, call, again=is_retry, lowest=sequence), answered)

        def answered(result: Any) -> None:
            if isinstance(result, KeyspaceError):
                self.last_error = result
                self._world.at(RETRY_MS * MS, None, attempt, True)
            elif isinstance(result, Exception):
                raise result
            else:
                done(result)

        attempt(False)

    def write(self, call: Call) -> Any:
        """Like :meth:`begin_write`, but wait for the result."""
        results: list[Any] = []
        self.begin_write(call, results.append)
        self._cluster.wait(lambda: None if results else f"{call[0]} never succeeds: {self.last_error!r}")
        return results[0]

    def count(self) -> None:
        """Increment the counter, and check that each earlier increment has happened once."""
        self.counted += 1
        result = self.write(incr(COUNTER))
        assert result == self.counted, f"Increment number {self.counted} has returned {result}."

    def store(self, key: bytes, size_bytes: int) -> None:
        """Write a new value that does not compress."""
        value = self._random.randbytes(size_bytes)
        self.write(put(key, value))
        self._stored[key] = value

    def check_values(self) -> None:
        """Check that each member holds the last value that :meth:`store` has written to each key."""
        for host in self._cluster.members:
            for key, value in self._stored.items():
                record = host.machine.read(0, "get", 0, key)
                assert record is not None, f"{host} has lost {key!r}."
                assert payload(record) == value, f"{host} holds an old value of {key!r}."
