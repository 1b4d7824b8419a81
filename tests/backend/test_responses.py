"""``set`` in a post-render callback does not replace the page by its result."""

from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import caches
from django.http import HttpResponse
from django.middleware.cache import CacheMiddleware
from django.template.backends.django import DjangoTemplates
from django.template.response import TemplateResponse
from django.test import RequestFactory

from django_keyspace.exceptions import NoConnection


def page(request: Any = None) -> TemplateResponse:
    engine = DjangoTemplates({"NAME": "plain", "DIRS": [], "APP_DIRS": False, "OPTIONS": {}})
    return TemplateResponse(request, engine.from_string("news"))


@pytest.fixture(params=["KeyspaceCache", "DjangoRedisCache"])
def cache(request: pytest.FixtureRequest, settings: Any, store_folder: Path) -> Any:
    backend = f"django_keyspace.backend.{request.param}"
    settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": str(store_folder), "OPTIONS": {"on_error": "miss"}}}
    return caches["default"]


def test_djangos_middleware_returns_and_caches_the_page(cache: Any) -> None:
    first = CacheMiddleware(page, page_timeout=60)(RequestFactory().get("/")).render()
    second = CacheMiddleware(lambda request: HttpResponse("not cached"), page_timeout=60)(RequestFactory().get("/"))
    assert first.content == second.content == b"news"


@pytest.mark.parametrize("options", [{}, {"tags": "news"}, {"timeout": 0}])
def test_callbacks_keep_the_page(cache: Any, options: dict[str, Any]) -> None:
    response = page()
    response.add_post_render_callback(lambda rendered: cache.set("page", rendered, **options))
    response.add_post_render_callback(lambda rendered: async_to_sync(cache.aset)("page", rendered, **options))
    assert response.render() is response


def test_an_outage_keeps_the_page(cache: Any) -> None:
    def fail(*call: object) -> None:
        raise NoConnection("The node is down.")

    cache._write = cache._send_operation = fail
    assert cache.set("page", page().render()) is None


def test_other_calls_report_their_result(cache: Any) -> None:
    rendered = page().render()
    assert [cache.set("page", rendered, xx=True), cache.add("page", rendered)] == [False, True]
    aset = async_to_sync(cache.aset)
    for store in (cache.set, aset):
        assert [store("page", rendered, nx=True), store("page", rendered, xx=True)] == [False, True]
    assert cache.set("page", HttpResponse()) is True
