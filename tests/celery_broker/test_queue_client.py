"""``channel.client``, through which health checks and metrics read the queues. Redis is the reference."""

import json
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.backend.batch import Batch
from django_keyspace.exceptions import InvalidArgument, NotSupported
from django_keyspace.testing import running_node
from tests.backend.django_redis.conftest import redis_url  # noqa: F401
from tests.celery_broker.connections import Connect, bodies, kombu, listen, send
from tests.celery_broker.project import jobs_alias

PRETIX_OPTIONS = {"sep": ":", "priority_steps": [0, 4, 8]}


@pytest.fixture
def connect_to_redis(redis_url: str) -> Iterator[Connect]:  # noqa: F811
    connections = []

    def connect(**options: Any) -> Any:
        connections.append(kombu.Connection(redis_url, transport_options=options))
        return connections[-1]

    yield connect
    for connection in connections:
        connection.default_channel.client.flushall()
        connection.release()


def send_job(connection: Any, job_id: str, **options: Any) -> None:
    send(connection, job_id, headers={"id": job_id}, **options)


def job_id(message: bytes | None) -> str | None:
    if message is None:
        return None
    assert type(message) is bytes
    return json.loads(message)["headers"]["id"]


def job_ids(client: Any, name: str, start: int = 0, end: int = -1) -> list[str | None]:
    return [job_id(message) for message in client.lrange(name, start, end)]


def fill_three_lanes(connection: Any) -> None:
    """Leave six jobs in the queue: two that were returned, two of priority 0, and two of priority 2."""
    for name in "abcd":
        send_job(connection, name)
    for name in "ef":
        send_job(connection, name, priority=2)
    channel = connection.default_channel
    taken = [channel.basic_get("q") for _ in range(2)]
    channel.qos.restore_unacked()
    assert bodies(taken) == ["a", "b"]


@pytest.mark.slow
def test_every_index_and_range_gives_what_redis_gives(connect: Connect, connect_to_redis: Connect) -> None:
    ours = connect()
    fill_three_lanes(ours)
    theirs = connect_to_redis()
    for name in "abcdef":
        send_job(theirs, name)
    client = ours.default_channel.client
    redis = theirs.default_channel.client
    indexes = [-100, *range(-7, 8), 100]

    assert job_ids(redis, "q") == list("fedcba")
    for name in ("q", b"q", "unknown"):
        assert client.llen(name) == redis.llen(name)
        for index in indexes:
            assert job_id(client.lindex(name, index)) == job_id(redis.lindex(name, index)), index
    for start, end in product(indexes, indexes):
        assert job_ids(client, "q", start, end) == job_ids(redis, "q", start, end), (start, end)


@pytest.mark.parametrize("options", [{}, PRETIX_OPTIONS, {"priority_steps": list(range(10))}])
def test_priorities_are_in_the_lists_that_redis_has(
    connect: Connect, connect_to_redis: Connect, options: dict[str, Any]
) -> None:
    ours = connect(**options)
    theirs = connect_to_redis(**options)
    for connection, queue, priority in product((ours, theirs), ("q", "q: ü"), range(10)):
        send_job(connection, f"{queue} {priority}", queue=queue, priority=priority)
    client = ours.default_channel.client
    redis = theirs.default_channel.client

    names = redis.keys("q*")
    assert sum(client.llen(name) for name in names) == 20
    for name in names:
        assert job_ids(client, name) == job_ids(redis, name)


def test_a_message_looks_as_in_redis(connect: Connect, connect_to_redis: Connect) -> None:
    messages = []
    for connection in (connect(), connect_to_redis()):
        send_job(connection, "grüße")
        message = json.loads(connection.default_channel.client.lindex(name="q", index=-1))
        del message["properties"]["delivery_tag"]  # random
        messages.append(message)
    assert messages[0] == messages[1]


def test_taken_jobs_and_broadcasts_do_not_count_and_reading_takes_nothing(connect: Connect) -> None:
    connection = connect()
    for name in "abc":
        send_job(connection, name)
    listen(connect(), prefetch_count=1)()
    exchange = kombu.Exchange("all", "fanout")
    listen(connect(), kombu.Queue("q", exchange))
    send(connection, "broadcast", exchange=exchange, declare=[exchange])

    client = connection.default_channel.client
    assert client.llen("q") == 2
    assert job_ids(client, "q") == ["c", "b"]
    assert bodies(listen(connection)()) == ["b", "c"]


def test_a_range_misses_no_job_while_workers_and_senders_are_busy(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lengths_then_traffic(client: Any, name: str) -> dict[str, int]:
        lengths = read_lengths(client, name)
        connection.default_channel.basic_get("q")
        send_job(connection, "new")
        return lengths

    connection = connect()
    fill_three_lanes(connection)
    client_class = type(connection.default_channel.client)
    read_lengths = client_class._lengths
    monkeypatch.setattr(client_class, "_lengths", lengths_then_traffic)
    assert job_ids(connection.default_channel.client, "q") == ["f", "e", "new", "d", "c", "b"]


@pytest.mark.node
@pytest.mark.slow
def test_llen_and_lindex_do_not_download_the_queue(
    connect: Connect, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish(batch: Batch, answer: Any) -> None:
        answers.append(answer)
        real_finish(batch, answer)

    answers: list[Any] = []
    real_finish = Batch._finish
    with running_node() as node:
        settings.CACHES = {**settings.CACHES, "Jobs": jobs_alias(node.location)}
        with connect() as connection:
            for number in range(60):
                send_job(connection, str(number), priority=number // 20)
            message_bytes = len(caches["Jobs"].lindex("celery:ready:0w:q", 0))
            monkeypatch.setattr(Batch, "_finish", finish)
            client = connection.default_channel.client
            assert client.llen("q") == 60
            assert job_id(client.lindex("q", 29)) == "30"
    assert message_bytes < len(repr(answers)) < 2 * message_bytes


@pytest.mark.parametrize("command", ["ping", "lpush", "delete", "pipeline", "execute_command"])
def test_other_commands_are_refused_by_name(connect: Connect, command: str) -> None:
    client = connect().default_channel.client
    assert not hasattr(client, command)
    with pytest.raises(NotSupported, match=f"no '{command}'.*llen, lindex and lrange"):
        getattr(client, command)("q")


def test_an_index_may_be_text(connect: Connect) -> None:
    connection = connect()
    fill_three_lanes(connection)
    client = connection.default_channel.client
    assert client.lrange("q", "1", b"-2") == client.lrange("q", 1, 4)
    assert job_id(client.lindex("q", "-1")) == "a"


@pytest.mark.parametrize("index", ["first", b"1.5", 1.5, None])
def test_an_index_that_is_no_integer_is_refused(connect: Connect, index: Any) -> None:
    with pytest.raises(InvalidArgument, match="index"):
        connect().default_channel.client.lindex("q", index)


def test_a_subclass_of_the_channel_may_have_its_own_client(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    from django_keyspace.celery_broker import Channel, Transport

    class OwnChannel(Channel):
        @property
        def client(self) -> str:
            return "own"

    monkeypatch.setattr(Transport, "Channel", OwnChannel)
    assert connect().default_channel.client == "own"
