"""The site that ``whole_site.py`` serves. Each request makes two ``get`` calls, one ``get_many`` and one ``incr``."""

from __future__ import annotations

import json
import os

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from benchmarks.data import ROWS
from benchmarks.django_setup import SECRET_KEY

KEYS = list(ROWS)


def view(request: HttpRequest) -> HttpResponse:
    session, fragment, rows = cache.get("session"), cache.get("fragment"), cache.get_many(KEYS)
    return HttpResponse(f"{fragment[:]} {session['cart']} {rows[KEYS[-1]]} {cache.incr('count')} pid={os.getpid()};")


async def async_view(request: HttpRequest) -> HttpResponse:
    session, fragment, rows = await cache.aget("session"), await cache.aget("fragment"), await cache.aget_many(KEYS)
    return HttpResponse(
        f"{fragment[:]} {session['cart']} {rows[KEYS[-1]]} {await cache.aincr('count')} pid={os.getpid()};"
    )


urlpatterns = [path("gunicorn", view), path("uvicorn", async_view)]
_CACHE = json.loads(os.environ["BENCHMARK_CACHE"])
settings.configure(
    SECRET_KEY=SECRET_KEY,
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    CACHES={"default": _CACHE},
    # Session reads are set up as docs/consistency.md describes.
    MIDDLEWARE=["django_keyspace.middleware.SessionTokenMiddleware"] * ("consistency" in _CACHE.get("OPTIONS", {})),
)
wsgi, asgi = get_wsgi_application(), get_asgi_application()
