"""A worker's event loop, without a worker. ``test_workers.py`` starts real ones."""

from __future__ import annotations

import socket

import pytest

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
