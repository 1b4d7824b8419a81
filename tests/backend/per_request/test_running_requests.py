"""Which request a call belongs to."""

import asyncio
import contextvars
import multiprocessing
import os
from collections.abc import Iterator
from typing import Any

import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path

from django_keyspace.backend.per_request import running_requests


@pytest.fixture(autouse=True)
def _watched() -> Iterator[None]:
    running_requests.watch()
    yield
    running_requests._finish()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_is_outside_of_its_parents_request() -> None:
    running_requests._start()
    child = multiprocessing.get_context("fork").Process(target=lambda: os._exit(bool(running_requests.current())))
    child.start()
    child.join()
    assert child.exitcode == 0 and running_requests.current() is not None


@pytest.mark.django_db
@pytest.mark.parametrize("server", ["wsgi", "asgi", "asgi with a sync view"])
def test_djangos_handlers_begin_and_end_a_request(settings: Any, server: str) -> None:
    requests, contexts = [], []

    def view(request: object) -> HttpResponse:
        requests.append(running_requests.current())
        contexts.append(contextvars.copy_context())
        return HttpResponse()

    async def async_view(request: object) -> HttpResponse:
        return view(request)

    async def serve() -> None:
        messages: asyncio.Queue[Any] = asyncio.Queue()
        messages.put_nowait({"type": "http.request"})
        await ASGIHandler()({"type": "http", "method": "GET", "path": "/"}, messages.get, asyncio.Queue().put)

    settings.MIDDLEWARE = []
    settings.ROOT_URLCONF = type("Urls", (), {"urlpatterns": [path("", async_view if server == "asgi" else view)]})
    for _ in range(2):
        if server == "wsgi":
            WSGIHandler()(RequestFactory().get("/").environ, lambda *args: None).close()
        else:
            asyncio.run(serve())
    assert None not in requests and len(set(requests)) == 2
    assert [context.run(running_requests.current) for context in contexts] == [None, None], "a task that outlives it"


def test_a_task_does_not_join_a_later_request_of_its_connection() -> None:
    running_requests._start()
    task = contextvars.copy_context()
    assert task.run(running_requests.current) is not None
    running_requests._start()  # uvicorn can pass a request's context on to the connection's next request
    assert task.run(running_requests.current) is None
