"""The session engine. ``tests/django_suite`` runs Django's own tests on it."""

import asyncio
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.core.cache import caches

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import NoConnection, TransportError, UnknownOutcome
from django_keyspace.sessions import SessionStore, is_session_engine
from django_keyspace.testing import running_node
from tests.support.aliases import alias_params

BACKEND = "django_keyspace.backend.KeyspaceCache"
Do = Callable[[Any, str], Any]


class WrappingCache(KeyspaceCache):
    def set(self, key: Any, value: Any, timeout: Any = None, version: Any = None) -> None:
        super().set(key, value | {"wrapped": True}, timeout, version)


class TracedCache(KeyspaceCache):
    before_set = mock.Mock()

    @functools.wraps(KeyspaceCache.set)
    def set(self, *arguments: Any, **options: Any) -> bool:
        self.before_set()
        return super().set(*arguments, **options)


class AsyncWrappingCache(KeyspaceCache):
    async def aset(self, key: Any, value: Any, timeout: Any = None, version: Any = None) -> None:
        await super().aset(key, value | {"wrapped": True}, timeout, version)


@pytest.fixture(params=["sync", "async"])
def do(request: pytest.FixtureRequest) -> Do:
    if request.param == "sync":
        return lambda session, name: getattr(session, name)()
    return lambda session, name: asyncio.run(getattr(session, f"a{name}")())


def log_in(settings: Any, location: object, backend: str = BACKEND) -> SessionStore:
    """Return a session that Django's engine has created."""
    settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": str(location), **alias_params()}}
    session = cache_sessions.SessionStore()
    session["user"] = "ada"
    session.create()
    return SessionStore(session.session_key)


@pytest.mark.parametrize("backend", [BACKEND, "django_keyspace.backend.DjangoRedisCache"])
def test_a_save_is_one_write_that_djangos_engine_reads(settings: Any, location: str, do: Do, backend: str) -> None:
    session, cache = log_in(settings, location, backend), caches["default"]
    session.set_expiry(3_000)
    with (
        mock.patch.object(cache, "_send_operation", wraps=cache._send_operation) as send,
        mock.patch.object(cache, "_asend_operation", wraps=cache._asend_operation) as asend,
    ):
        do(session, "save")
    assert [call.args[-1] for call in send.call_args_list + asend.call_args_list] == ["present"]
    assert cache_sessions.SessionStore(session.session_key).load() == {"user": "ada", "_session_expiry": 3_000}
    assert 0 < cache.ttl(session.cache_key) <= 3_000
    session.set_expiry(-1)
    do(session, "save")
    assert not session.exists(session.session_key)


def test_a_save_does_not_undo_a_logout(settings: Any, location: str, do: Do) -> None:
    loaded = log_in(settings, location)
    loaded["cart"] = "tea"
    SessionStore(loaded.session_key).flush()
    for session in (loaded, SessionStore(loaded.session_key)):
        with pytest.raises(UpdateError):
            do(session, "save")
    assert caches["default"].keys("*") == []


def test_a_save_through_a_decorated_set_does_not_undo_a_logout(settings: Any, store_folder: Path, do: Do) -> None:
    session = log_in(settings, store_folder, f"{__name__}.TracedCache")
    session["cart"] = "tea"
    do(session, "save")
    assert session.load()["cart"] == "tea"
    with mock.patch.object(TracedCache, "before_set", session.delete), pytest.raises(UpdateError):
        do(session, "save")
    assert caches["default"].keys("*") == []


def test_an_unreadable_session_in_another_backend_is_no_session(settings: Any, do: Do) -> None:
    session = log_in(settings, "sessions", "django.core.cache.backends.locmem.LocMemCache")
    with mock.patch.object(caches["default"], "get", side_effect=ImportError):
        assert do(session, "load") == {}


@pytest.mark.node
def test_an_outage_raises_and_keeps_the_cookie(settings: Any, do: Do) -> None:
    with running_node() as node:
        session = log_in(settings, node.location)
    settings.CACHES = {"default": settings.CACHES["default"] | alias_params(timeout_ms=100)}
    session = SessionStore(session.session_key)
    for name in ("load", "save", "flush"):
        with pytest.raises(TransportError):
            do(session, name)
        assert not session.is_empty()


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
@pytest.mark.parametrize("cookie", ["x" * 5_000, "surrogate\udcff"], ids=["long", "surrogate"])
def test_an_invalid_cookie_is_no_session(settings: Any, store_folder: Path, do: Do, cookie: str) -> None:
    log_in(settings, store_folder)
    session = SessionStore(cookie)
    assert do(session, "load") == {} and session.session_key is None


@pytest.mark.parametrize("backend", [f"{__name__}.WrappingCache", "django.core.cache.backends.locmem.LocMemCache"])
def test_other_backends_save_with_their_own_set(settings: Any, store_folder: Path, do: Do, backend: str) -> None:
    session = log_in(settings, store_folder, backend)
    session["cart"] = "tea"
    do(session, "save")
    assert session.load()["cart"] == "tea" and ("wrapped" in session.load()) == backend.endswith("WrappingCache")


def test_an_async_save_calls_an_override_of_aset(settings: Any, store_folder: Path) -> None:
    session = log_in(settings, store_folder, f"{__name__}.AsyncWrappingCache")
    asyncio.run(session.asave())
    assert session.load() == {"user": "ada", "wrapped": True}


def test_a_tool_that_decorates_the_cache_object_sees_an_atomic_save(settings: Any, store_folder: Path, do: Do) -> None:
    session, cache = log_in(settings, store_folder), caches["default"]
    real_set = cache.set

    @functools.wraps(real_set)
    def log_out_and_set(*arguments: Any, **options: Any) -> bool:
        cache.delete(session.cache_key)
        return real_set(*arguments, **options)

    with mock.patch.object(cache, "set", log_out_and_set), pytest.raises(UpdateError):
        do(session, "save")
    assert cache.keys("*") == []


def test_a_decorator_that_knows_only_djangos_arguments_gets_no_others(
    settings: Any, store_folder: Path, do: Do
) -> None:
    session, cache = log_in(settings, store_folder), caches["default"]
    real_set = cache.set

    @functools.wraps(real_set)
    def narrow_set(key: Any, value: Any, timeout: Any = None, version: Any = None) -> bool:
        return real_set(key, value, timeout, version)

    session["cart"] = "tea"
    with mock.patch.object(cache, "set", narrow_set):
        do(session, "save")
    assert session.load()["cart"] == "tea"


def test_a_new_session_gets_another_key_if_its_first_is_taken(settings: Any, store_folder: Path, do: Do) -> None:
    taken, session = log_in(settings, store_folder), SessionStore()
    with mock.patch("django_keyspace.sessions.get_random_string", side_effect=[taken.session_key, "x" * 32]):
        do(session, "create")
    assert (session.session_key, taken["user"]) == ("x" * 32, "ada")


class AskedCache(KeyspaceCache):
    asked = mock.Mock(return_value=False)

    def has_key(self, key: Any, version: Any = None) -> bool:
        return self.asked(key)


def test_a_new_session_asks_a_subclass_whether_its_key_exists(settings: Any, store_folder: Path, do: Do) -> None:
    asked = []

    class Asking(SessionStore):
        def exists(self, session_key: str) -> bool:
            asked.append(session_key)
            return False

        async def aexists(self, session_key: str) -> bool:
            return self.exists(session_key)

    log_in(settings, store_folder)
    do(session := Asking(), "create")
    assert asked == [session.session_key]
    log_in(settings, store_folder, f"{__name__}.AskedCache")
    do(session := SessionStore(), "create")
    AskedCache.asked.assert_called_with(session.cache_key)


def fail(session: SessionStore, do: Do, method: str, error: type[BaseException]) -> None:
    """Call a method of a session while each write fails."""
    cache = caches["default"]
    with (
        mock.patch.object(cache, "add", side_effect=error),
        mock.patch.object(cache, "aadd", side_effect=error),
        pytest.raises(error),
    ):
        do(session, method)


@pytest.mark.parametrize("error", [NoConnection, UnknownOutcome, asyncio.CancelledError])
@pytest.mark.parametrize("method", ["create", "save", "cycle_key"])
def test_a_new_session_can_be_saved_after_a_failed_create(
    settings: Any, store_folder: Path, do: Do, method: str, error: type[BaseException]
) -> None:
    log_in(settings, store_folder)
    session = SessionStore()
    session["basket"] = "pear"
    fail(session, do, method, error)
    assert session.session_key is None
    do(session, "save")
    assert SessionStore(session.session_key).load() == {"basket": "pear"}


@pytest.mark.parametrize("method", ["create", "cycle_key"])
def test_a_known_session_keeps_its_key_and_data_after_a_failed_create(
    settings: Any, store_folder: Path, do: Do, method: str
) -> None:
    session = log_in(settings, store_folder)
    key = session.session_key
    fail(session, do, method, NoConnection)
    assert session.accessed is (method == "cycle_key")
    session["basket"] = "pear"
    do(session, "save")
    assert SessionStore(key).load() == {"user": "ada", "basket": "pear"}


@pytest.mark.parametrize("backend", [BACKEND, f"{__name__}.TracedCache"])
def test_an_emptied_session_keeps_its_key_and_gets_its_age(
    settings: Any, store_folder: Path, do: Do, backend: str
) -> None:
    session = log_in(settings, store_folder, backend)
    key = session.session_key
    del session["user"]
    settings.SESSION_COOKIE_AGE = 5_000
    do(session, "save")
    assert 4_000 < caches["default"].ttl(session.cache_key) <= 5_000
    loaded = SessionStore(key)
    assert (do(loaded, "load"), loaded.session_key) == ({}, key)


def test_a_session_that_must_be_new_replaces_no_other(settings: Any, store_folder: Path) -> None:
    session = log_in(settings, store_folder)
    session["user"] = "eve"
    with pytest.raises(CreateError):
        session.save(must_create=True)
    with pytest.raises(CreateError):
        asyncio.run(session.asave(must_create=True))
    assert session.load() == {"user": "ada"}


def test_an_unknown_cookie_is_not_adopted(settings: Any, store_folder: Path, do: Do) -> None:
    log_in(settings, store_folder)
    session = SessionStore("x" * 32)
    assert (do(session, "load"), session.session_key) == ({}, None)
    do(session, "save")
    assert len(session.session_key) == 32 and session.session_key != "x" * 32


def test_a_failed_read_raises_and_keeps_the_cookie(settings: Any, store_folder: Path, do: Do) -> None:
    session = log_in(settings, store_folder)
    with mock.patch.object(caches["default"], "_read", side_effect=NoConnection("gone")), pytest.raises(NoConnection):
        do(session, "load")
    assert session["user"] == "ada"


@pytest.mark.parametrize(
    ("engine", "is_ours"),
    [("django_keyspace.sessions", True), ("django.contrib.sessions.backends.cache", False), ("no.such.engine", False)],
)
def test_the_engine_is_recognized(settings: Any, engine: str, is_ours: bool) -> None:
    settings.SESSION_ENGINE = engine
    assert is_session_engine() is is_ours


def test_an_async_save_calls_a_decorator_of_aset(settings: Any, store_folder: Path) -> None:
    session, cache = log_in(settings, store_folder), caches["default"]
    real_aset = cache.aset

    @functools.wraps(real_aset)
    async def wrapping_aset(key: Any, value: Any, *arguments: Any, **options: Any) -> bool:
        return await real_aset(key, value | {"wrapped": True}, *arguments, **options)

    with mock.patch.object(cache, "aset", wrapping_aset):
        asyncio.run(session.asave())
    assert session.load() == {"user": "ada", "wrapped": True}
