"""The broker and the result backend on caches whose methods a site has replaced."""

import functools
import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from tests.celery_broker.connections import Connect, bodies, kombu, listen, send
from tests.celery_broker.project import jobs_alias, make_app
from tests.celery_broker.test_results import run_first_attempt, start_chord, take_jobs

MakeApp = Callable[[type], Any]


def encrypt(text: str) -> bytes:
    return b64encode(text.encode())


def decrypt(token: bytes) -> str:
    if not isinstance(token, bytes):
        raise ValueError("The value was stored in clear.")
    return b64decode(token).decode()


class Encrypting(KeyspaceCache):
    def set(self, key: Any, value: Any, *args: Any, **kwargs: Any) -> bool:
        return super().set(key, encrypt(value), *args, **kwargs)

    def get(self, key: Any, default: Any = None, version: Any = None) -> Any:
        token = super().get(key, version=version)
        return default if token is None else decrypt(token)


class EncryptingInBulk(Encrypting):
    def get_many(self, keys: Any, version: Any = None) -> dict[Any, Any]:
        return {key: decrypt(token) for key, token in super().get_many(keys, version).items()}

    def list_key_values(self, prefix: str) -> dict[str, Any]:
        return {key: decrypt(token) for key, token in super().list_key_values(prefix).items()}


class EncryptingObject(KeyspaceCache):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        real_get, real_set = self.get, self.set
        self.set = lambda key, value, timeout: real_set(key, encrypt(value), timeout)
        self.get = lambda key: (token := real_get(key)) and decrypt(token)


def traced(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs)

    return call


class Traced(KeyspaceCache):
    get = traced(KeyspaceCache.get)
    get_many = traced(KeyspaceCache.get_many)
    set = traced(KeyspaceCache.set)


class TracedObject(KeyspaceCache):
    """Wraps its methods as Sentry does."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        for name in ("get", "get_many", "set"):
            setattr(self, name, traced(getattr(self, name)))


class TracedEncrypting(TracedObject, Encrypting):
    pass


class EncryptingDecorator(KeyspaceCache):
    @functools.wraps(KeyspaceCache.set)
    def set(self, key: Any, value: Any, *args: Any, **kwargs: Any) -> bool:
        return super().set(key, encrypt(value), *args, **kwargs)

    @functools.wraps(KeyspaceCache.get)
    def get(self, key: Any) -> Any:
        token = super().get(key)
        return token and decrypt(token)


class NarrowDecorator(EncryptingDecorator):
    @functools.wraps(KeyspaceCache.set)
    def set(self, key: Any, value: Any, timeout: Any) -> bool:
        return super().set(key, value, timeout)


class Tenant(DjangoRedisCache):
    def make_key(self, key: Any, version: Any = None) -> str:
        return super().make_key(f"acme|{key}", version)


class ShortLived(KeyspaceCache):
    def set(self, key: Any, value: Any, timeout: Any = None) -> bool:
        return super().set(key, value, 60)

    def touch(self, key: Any, timeout: Any = None) -> bool:
        return super().touch(key, 60)


class EncryptingAsJson(KeyspaceCache):
    """Stores a list of three strings, which looks like a binding."""

    def set(self, key: Any, value: Any, *args: Any, **kwargs: Any) -> bool:
        return super().set(key, json.dumps(["nonce", encrypt(value).decode(), "tag"]), *args, **kwargs)

    def get(self, key: Any) -> Any:
        _, token, _ = json.loads(super().get(key))
        return decrypt(token.encode())


ENCRYPTING = [Encrypting, EncryptingInBulk, EncryptingObject, TracedEncrypting, EncryptingDecorator, NarrowDecorator]


def alias_of(backend: type, folder: Path) -> dict[str, Any]:
    return jobs_alias(folder) | {"BACKEND": f"{__name__}.{backend.__name__}"}


@pytest.fixture
def app_on(settings: Any, store_folder: Path, tmp_path: Path) -> Iterator[MakeApp]:
    with ExitStack() as stack:

        def app_on(backend: type) -> Any:
            settings.CACHES = {**settings.CACHES, "jobs": alias_of(backend, store_folder)}
            return stack.enter_context(make_app(tmp_path))

        yield app_on


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize("backend", [*ENCRYPTING, Traced])
def test_a_retried_task_keeps_its_result(app_on: MakeApp, backend: type, is_tracked: bool) -> None:
    app = app_on(backend)
    if is_tracked:
        app.backend.mark_as_started("id")
    run_first_attempt(app)
    assert app.AsyncResult("id").state == "RETRY"
    app.backend.mark_as_done("id", 3)
    assert app.AsyncResult("id").result == 3


@pytest.mark.parametrize("backend", [Encrypting, Tenant])
def test_a_late_retry_yields_to_a_result_that_follows_the_last_read(
    app_on: MakeApp, monkeypatch: pytest.MonkeyPatch, backend: type
) -> None:
    app = app_on(backend)
    real_set = app.backend.set

    def fail_and_set(key: str, value: str) -> None:
        caches["jobs"].set(key, value.replace("RETRY", "FAILURE"))
        real_set(key, value)

    monkeypatch.setattr(app.backend, "set", fail_and_set)
    run_first_attempt(app)
    assert app.AsyncResult("id").state == "FAILURE"


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize("backend", [Tenant, Traced, TracedObject])
def test_retry_stays_atomic_in_a_subclass_that_leaves_values_as_they_are(
    app_on: MakeApp, monkeypatch: pytest.MonkeyPatch, backend: type, is_tracked: bool
) -> None:
    app = app_on(backend)
    if is_tracked:
        app.backend.mark_as_started("id")

    def finish_and_write(alias: str, write: Callable[[], Any]) -> Any:
        caches["jobs"].set("celery-task-meta-id", '{"status": "SUCCESS", "result": 3}')
        return write()

    monkeypatch.setattr("django_keyspace.celery_results.guarded", finish_and_write)
    run_first_attempt(app)
    assert app.AsyncResult("id").state == "SUCCESS"


@pytest.mark.parametrize("backend", [Traced, TracedObject])
def test_a_traced_cache_reads_a_group_at_once(app_on: MakeApp, monkeypatch: pytest.MonkeyPatch, backend: type) -> None:
    app = app_on(backend)
    app.backend.mark_as_done("id", 7)
    monkeypatch.setattr("django_keyspace.celery_results.get_each", None)
    assert list(app.backend.mget(["celery-task-meta-id"])) == ["celery-task-meta-id"]


@pytest.mark.parametrize("backend", [*ENCRYPTING, Tenant])
def test_a_chord_reads_the_results_of_its_tasks(app_on: MakeApp, backend: type) -> None:
    app = app_on(backend)
    start_chord(app, 2)
    for job in take_jobs(app):
        app.backend.mark_as_done(job.id, 7, job)
    assert [callback.args for callback in take_jobs(app)] == [[[7, 7]]]


def test_an_override_of_get_many_reads_a_group_at_once(app_on: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    app = app_on(EncryptingInBulk)
    app.backend.mark_as_done("id", 7)
    monkeypatch.setattr(Encrypting, "get", None)
    assert list(app.backend.mget(["celery-task-meta-id", "missing"])) == ["celery-task-meta-id"]


def test_a_chord_renews_results_with_an_override_of_touch(app_on: MakeApp) -> None:
    app = app_on(ShortLived)
    start_chord(app, 2)
    job, _ = take_jobs(app)
    app.backend.mark_as_done(job.id, 7, job)
    assert 0 < caches["jobs"].ttl(f"celery-task-meta-{job.id}") <= 60


@pytest.mark.parametrize("backend", [*ENCRYPTING, EncryptingAsJson])
def test_the_broker_reads_its_bindings_and_leases(
    connect: Connect, settings: Any, store_folder: Path, backend: type
) -> None:
    settings.CACHES = {**settings.CACHES, "Jobs": alias_of(backend, store_folder)}
    exchange = kombu.Exchange("news", "topic")
    receive = listen(connect(), kombu.Queue("q", exchange, "sport.#"))
    send(other := connect(), 1, queue="sport.chess", exchange=exchange, declare=[exchange])
    assert bodies(receive()) == [1]
    other.transport.session._reclaim()
    assert receive() == []


def test_an_encrypted_binding_may_be_removed_after_the_listing(
    connect: Connect, settings: Any, store_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.CACHES = {**settings.CACHES, "Jobs": alias_of(Encrypting, store_folder)}
    channel = connect().default_channel
    for name in ("leaves", "stays"):
        kombu.Queue(name, kombu.Exchange("news", "topic"), "#")(channel).declare()

    def list_and_unbind(cache: KeyspaceCache, prefix: str) -> dict[str, Any]:
        listed = KeyspaceCache.list_key_values(cache, prefix)
        channel.queue_unbind("leaves", "news", "#")
        return listed

    monkeypatch.setattr(Encrypting, "list_key_values", list_and_unbind)
    assert [queue for _, _, queue in channel.get_table("news")] == ["stays"]
