"""A consumer may be cancelled at any moment, for example by a signal handler."""

from typing import Any

import pytest

from tests.celery_broker.connections import Connect, bodies, listen, send

kombu = pytest.importorskip("kombu")


def test_a_message_that_was_fetched_for_a_cancelled_consumer_returns_to_the_front(connect: Connect) -> None:
    worker = connect()
    send(worker, "first", "second", queue="mail")
    send(worker, "other", queue="other")
    delivered: list[Any] = []
    # One poll fetches a message for each channel. Delivering the first one cancels the consumer of the second.
    other = kombu.Consumer(worker.channel(), kombu.Queue("other"), on_message=lambda message: mail.cancel())
    mail = kombu.Consumer(worker.channel(), kombu.Queue("mail"), on_message=delivered.append)
    other.consume()
    mail.consume()

    worker.drain_events(timeout=0)
    assert mail.queues[0].queue_declare(passive=True).message_count == 1, "the first message was fetched"
    worker.drain_events(timeout=0)

    assert delivered == []
    assert bodies(listen(connect(), "mail")()) == ["first", "second"]
