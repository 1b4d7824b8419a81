"""A site in one file. Each page checks the login, saves the session, and counts under a lock and in a model."""

import json
import os
from pathlib import Path

import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.core.signals import request_started
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, JsonResponse
from django.urls import path

from django_keyspace import kv

urlpatterns = []


def _alias(database: int, **options: object) -> dict[str, object]:
    return {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": f"{os.environ['SHOP_LOCATION'].removesuffix('/0')}/{database}",
        "TIMEOUT": None,
        "OPTIONS": {"evictable": False, **json.loads(os.environ["SHOP_OPTIONS"]), **options},
    }


def _mark_worker(**details: object) -> None:
    Path(os.environ["SHOP_MARKS"], str(os.getpid())).touch()


def _set_up() -> None:
    settings.configure(
        SECRET_KEY="k" * 50,
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        CACHES={"default": _alias(0), "sessions": _alias(1)},
        SESSION_ENGINE="django_keyspace.sessions",
        SESSION_CACHE_ALIAS="sessions",
        DEBUG_PROPAGATE_EXCEPTIONS=True,
    )
    django.setup()
    request_started.connect(_mark_worker)

    class Visit(kv.Model):
        class Meta:
            app_label = "shop"

    def log_in(request: HttpRequest, user: str) -> JsonResponse:
        request.session["user"] = user
        cache.set("menu", "tea")
        return JsonResponse({})

    def page(request: HttpRequest) -> JsonResponse:
        user = request.session.get("user")
        request.session["pages"] = pages = request.session.get("pages", 0) + 1
        menu = cache.get_many(["menu", "views"]).get("menu")
        with cache.lock(str(user), timeout=300):
            views = cache.incr("views", default=0)
        Visit.objects.create()
        return JsonResponse({"user": user, "pages": pages, "menu": menu, "views": views, "worker": os.getpid()})

    async def async_page(request: HttpRequest) -> JsonResponse:
        user = await request.session.aget("user")
        await request.session.aset("pages", pages := await request.session.aget("pages", 0) + 1)
        menu = (await cache.aget_many(["menu", "views"])).get("menu")
        async with cache.lock(str(user), timeout=300):
            views = await cache.aincr("views", default=0)
        await Visit.objects.acreate()
        return JsonResponse({"user": user, "pages": pages, "menu": menu, "views": views, "worker": os.getpid()})

    def visits(request: HttpRequest) -> JsonResponse:
        return JsonResponse({"visits": Visit.objects.count()})

    urlpatterns.extend(
        [path("login/<user>", log_in), path("sync", page), path("async", async_page), path("visits", visits)]
    )


def wsgi() -> object:
    _set_up()
    return get_wsgi_application()


def asgi() -> object:
    _set_up()
    return get_asgi_application()
