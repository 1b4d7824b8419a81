"""Tells the client when this process begins to serve requests or tasks, so that it waits for a node that restarts."""

from __future__ import annotations

import sys
from importlib import import_module
from traceback import walk_stack

from asgiref.sync import SyncToAsync
from django.core.signals import request_started

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.client.outages import Outage


def watch() -> None:
    """Notice the first request. Without the app in ``INSTALLED_APPS``, it may be the one that imports the backend."""
    request_started.connect(_note_request)
    if hasattr(sys.modules.get("celery"), "__path__"):  # the package, not a site's own celery.py
        import_module("celery.signals").task_prerun.connect(_note_request)
    if _is_request_running():
        _note_request()


def _note_request(**details: object) -> None:
    if not sandboxes:  # or one test's request would slow down the outages of all later tests
        Outage.serves_requests = True


def _is_request_running() -> bool:
    if "django.core.handlers.asgi" in sys.modules and SyncToAsync.thread_sensitive_context.get(None) is not None:
        return True
    # Under WSGI, an async view runs in another thread than its handler.
    return any(
        frame.f_code.co_qualname in ("BaseHandler.get_response", "build_tracer.<locals>.trace_task")
        for innermost in sys._current_frames().values()
        for frame, _ in walk_stack(innermost)
    )
