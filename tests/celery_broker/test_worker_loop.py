"""A worker's event loop, without a worker. ``test_workers.py`` starts real ones."""

import socket
from types import SimpleNamespace

import pytest
from django.core.cache import caches

from tests.celery_broker.connections import Connect

pytest.importorskip("celery")


def test_a_shutdown_during_an_empty_poll_first_reads_the_notices_of_the_pool(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    from celery.exceptions import WorkerShutdown
    from celery.worker import state
    from kombu.asynchronous import Hub

    def poll_until_the_signal(step: int) -> int:
        pool.send(b"started")
        monkeypatch.setattr(state, "should_stop", 0)  # the exit code
        return 0

    notices = []
    connection = connect()
    connection.connect()
    monkeypatch.setattr(connection.transport, "poll", poll_until_the_signal)
    monkeypatch.setattr(state, "reserved_requests", {"job"})
    loop = Hub()
    worker, pool = socket.socketpair()
    with worker, pool:
        loop.add_reader(worker, lambda: notices.append(worker.recv(100)))
        connection.register_with_event_loop(loop)
        (on_tick,) = loop.on_tick
        try:
            with pytest.raises(WorkerShutdown):
                on_tick()
        finally:
            connection.release()
            loop.close()
    assert notices == [b"started"]


@pytest.mark.parametrize(
    ("acks_late", "has_just_failed", "is_sent"),
    [([True, False], False, True), ([True, True], False, False), ([True, False], True, False)],
)
def test_an_early_acknowledgement_does_not_wait_for_the_next_poll(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, acks_late: list[bool], has_just_failed: bool, is_sent: bool
) -> None:
    from kombu.asynchronous import Hub

    tasks = {f"task{number}": SimpleNamespace(acks_late=is_late) for number, is_late in enumerate(acks_late)}
    monkeypatch.setattr("django_keyspace.celery_broker.worker_loop.current_app", SimpleNamespace(tasks=tasks))
    monkeypatch.setattr("django_keyspace.celery_broker.worker_loop.steady_s", lambda: 100.0)
    connection = connect()
    queue = connection.SimpleQueue("jobs")
    queue.put("job")
    message = queue.get_nowait()
    loop = Hub()
    connection.register_with_event_loop(loop)
    (on_tick,) = loop.on_tick
    try:
        on_tick()  # polls, and the next poll is never due
        if has_just_failed:
            connection.transport.session.failed_s = 100.0
        message.ack()
        on_tick()
        assert caches["Jobs"].list_keys("celery:held:") == ([] if is_sent else [message.delivery_tag])
    finally:
        connection.release()
        loop.close()
