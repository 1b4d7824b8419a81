"""Sends and receives messages on connections of kombu."""

import contextlib
from collections.abc import Callable
from typing import Any

import pytest

kombu = pytest.importorskip("kombu")

Connect = Callable[..., Any]


def send(connection: Any, *bodies: object, queue: str = "q", **options: Any) -> None:
    for body in bodies:
        connection.Producer().publish(body, routing_key=queue, retry=True, retry_policy={"max_retries": 0}, **options)


def listen(connection: Any, *queues: Any, **options: Any) -> Callable[[], list[Any]]:
    """Start a consumer. The result returns the messages that have arrived since its last call."""
    arrived: list[Any] = []
    queues = tuple(kombu.Queue(queue) if isinstance(queue, str) else queue for queue in queues or ["q"])
    connection.Consumer(queues, on_message=arrived.append, **options).consume()

    def receive() -> list[Any]:
        arrived.clear()
        with contextlib.suppress(TimeoutError):
            while True:
                connection.drain_events(timeout=0)
        return list(arrived)

    return receive


def bodies(messages: list[Any]) -> list[Any]:
    return [message.payload for message in messages]
