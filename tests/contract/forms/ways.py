"""The forms in which a call can be made, and the kinds of cache on which it takes different paths."""

import asyncio
import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

from django.core.cache.backends.base import DEFAULT_TIMEOUT

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.batch import METHODS
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations.status_codes import Status
from tests.contract.engines import Place
from tests.contract.forms.states import PREFIX, VERSION
from tests.contract.forms.table import DEFAULT, Call, Later
from tests.support.aliases import DATABASE

BLOCKS = ("batch", "atomic", "async batch", "async atomic")
FORMS = ("blocking", "async", *BLOCKS)


class Outcome(NamedTuple):
    """``result`` is the class of the error if the call has raised one."""

    result: Any
    status: Status | None


class OverridingCache(KeyspaceCache):
    """Changes nothing, but its overrides turn the fast paths off."""

    def make_key(self, key: Any, version: Any = None) -> str:
        return super().make_key(key, version)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> Any:
        return super().get_backend_timeout(timeout)


def make_cache(
    place: Place, backend: type[KeyspaceCache] = KeyspaceCache, params: dict[str, Any] | None = None, **options: Any
) -> KeyspaceCache:
    """Return a cache with the table's prefix, version and timeout."""
    settings = {"KEY_PREFIX": PREFIX, "VERSION": VERSION, "TIMEOUT": DEFAULT, **(params or {})}
    return backend(place.location(), {**settings, "OPTIONS": {**place.options_of(DATABASE), **options}})


class Way(NamedTuple):
    """One form of a call on one kind of cache."""

    kind: str
    form: str
    cache: KeyspaceCache

    def offers(self, call: Call) -> bool:
        return self.form not in BLOCKS or call.method in METHODS

    def run(self, call: Call, runner: asyncio.Runner, target: object = None) -> Outcome:
        """Make a call on the cache, or on one of its locks."""
        call = self._completed(call) if target is None else call
        if self.form.startswith("async"):
            return runner.run(self._async_outcome(call, target or self.cache))
        self._forget_status()
        try:
            if self.form == "blocking":
                result = _applied(getattr(target or self.cache, call.method), call)
                return Outcome(list(result) if inspect.isgenerator(result) else result, self.cache.last_status)
            with self._block() as block:
                reply = _applied(getattr(block, call.method), call)
        except KeyspaceError as error:
            return Outcome(type(error), self.cache.last_status)
        return _outcome_of(reply)

    async def _async_outcome(self, call: Call, target: object) -> Outcome:
        self._forget_status()
        try:
            if self.form == "async":
                pending = _applied(getattr(target, f"a{call.method}"), call)
                result = [item async for item in pending] if inspect.isasyncgen(pending) else await pending
                return Outcome(result, self.cache.last_status)
            async with self._block() as block:
                reply = _applied(getattr(block, call.method), call)
        except KeyspaceError as error:
            return Outcome(type(error), self.cache.last_status)
        return _outcome_of(reply)

    def _block(self) -> Any:
        """Return the way's block. A batch leaves its error to the reply, which also has the call's status."""
        return self.cache.batch(raise_on_error=False) if self.form.endswith("batch") else self.cache.atomic()

    def _forget_status(self) -> None:
        """Keep the status of an earlier call from passing for that of the next."""
        self.cache._alias_state.last_status.set(None)

    def _completed(self, call: Call) -> Call:
        """Pass the table's version if the alias has another."""
        if self.cache.version == VERSION or call.method in ("clear", "clear_expiries"):
            return call
        names = ("version_dest", "version_keys") if call.method == "sdiffstore" else ("version",)
        return call._replace(kwargs={**call.kwargs, **dict.fromkeys(names, VERSION)})


def _applied(method: Callable[..., Any], call: Call) -> Any:
    args = [argument() if isinstance(argument, Later) else argument for argument in call.args]
    return method(*args, **call.kwargs)


def _outcome_of(reply: Any) -> Outcome:
    try:
        return Outcome(reply.result, reply.status)
    except KeyspaceError as error:
        return Outcome(type(error), reply.status)


def ways_of(kind: str, cache: KeyspaceCache, forms: tuple[str, ...]) -> list[Way]:
    return [Way(kind, form, cache) for form in forms]


def general_ways(place: Place) -> list[Way]:
    """Return every form on a plain cache, and the forms that take a path of their own on the other kinds."""
    other_version = {"VERSION": 30}  # longer than the table's, so that listings notice it too
    return [
        *ways_of("plain", make_cache(place), ("blocking", "async", "batch", "atomic")),
        *ways_of("version", make_cache(place, params=other_version), ("blocking", "async", *BLOCKS[2:])),
        *ways_of("subclass", make_cache(place, OverridingCache, other_version), ("blocking",)),
        *ways_of("MAX_ENTRIES", make_cache(place, MAX_ENTRIES=1000), ("blocking", "atomic")),
    ]
