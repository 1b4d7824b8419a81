"""Tells whether a call belongs to a running request, and which writes its reads must see at the ``request`` level.

A request is one mutable object, which the tasks and threads that inherit its context share. So they all notice its end.
"""

from __future__ import annotations

import functools
import sys
from contextvars import ContextVar
from typing import Final
from weakref import WeakKeyDictionary

from asgiref.sync import SyncToAsync
from django.conf import settings
from django.core.signals import request_finished, request_started

from django_keyspace._platform import register_at_fork
from django_keyspace.client.own_writes import Latest, last_write, note_now
from django_keyspace.store.clock import boot_ns

_SESSION_PREFIX: Final = "django.contrib.sessions.cache"
"""The start of the keys of Django's session engines ``cache`` and ``cached_db``."""
_site_prefix = _SESSION_PREFIX
"""The start of the keys of the site's own session engine."""


class RunningRequest:
    """A request that Django has announced with ``request_started``.

    Attributes:
        fresh_from: its reads must see every write that had finished at this moment.
        listed_for: the engine whose changes a write's reply has listed, until that engine's next read.
        missed: by engine and key, empty for a miss, or the start of a tagged value, which may have been one. None after the
            second look.
        waited_s: how long it has waited for slow calls.
    """

    __slots__ = ("_waited_until_s", "fresh_from", "is_running", "listed_for", "missed", "waited_s")

    def __init__(self) -> None:
        self.is_running = True
        self.listed_for: object = None
        self.fresh_from: Latest = [boot_ns()]
        self.missed: dict[tuple[object, bytes], bytes | None] = {}
        self.waited_s = self._waited_until_s = 0.0

    def note_wait(self, began_s: float, now_s: float) -> None:
        """Count the time of a slow call, except where it overlaps an earlier one."""
        self.waited_s += now_s - max(began_s, self._waited_until_s)
        self._waited_until_s = now_s


_own_request: Final[ContextVar[RunningRequest | None]] = ContextVar("django_keyspace_request", default=None)
# Under ASGI, Django 5.2 runs receivers in a copy of the request's context. Both have the request's ThreadSensitiveContext.
_asgi_context: Final[ContextVar[object]] = getattr(SyncToAsync, "thread_sensitive_context", ContextVar("unset"))
_asgi_requests: Final[WeakKeyDictionary[object, RunningRequest]] = WeakKeyDictionary()


@functools.cache
def watch() -> None:
    """Start following requests. One that is already running counts as none."""
    request_started.connect(_start)
    request_finished.connect(_finish)
    register_at_fork(after_in_child=_finish)


def current() -> RunningRequest | None:
    """Return the running request of this thread or task, or None."""
    request = _own_request.get()
    if request is not None and request.is_running:
        return request
    context = _asgi_context.get(None)
    if context is None:
        return None
    request = _asgi_requests.get(context)
    return request if request is not None and request.is_running else None


def require_fresh_reads() -> None:
    """Make the request's next reads see every write that has finished by now."""
    request = current()
    note_now(last_write if request is None else request.fresh_from)  # a thread without a request may work for one


def note_key(key: object) -> None:
    """Make the read of a session safe: Django reads it again before saving, so that a parallel logout is not undone."""
    if isinstance(key, str) and (_SESSION_PREFIX in key or _site_prefix in key):
        request = current()
        if request:
            note_now(request.fresh_from)


def _start(scope: object = None, **details: object) -> None:
    """Receive ``request_started``, and make a new request the current one. Only ASGI sends a ``scope``."""
    global _site_prefix
    # note_key() recognizes the keys of the site's session engine by this prefix.
    session_store = getattr(sys.modules.get(settings.SESSION_ENGINE), "SessionStore", None)
    prefix = getattr(session_store, "cache_key_prefix", None)
    _site_prefix = prefix if isinstance(prefix, str) else _SESSION_PREFIX
    _finish()  # a server may have failed to close the previous response
    request = RunningRequest()
    _own_request.set(request)
    if scope is not None and (context := _asgi_context.get(None)) is not None:
        # A server may leak a context into the connection's next request. The first one's tasks must not join that request.
        _asgi_requests.setdefault(context, request)


def _finish(**details: object) -> None:
    """End the current request. Under ASGI, the context variable and ``_asgi_requests`` may each hold one."""
    while (request := current()) is not None:
        request.is_running = False
