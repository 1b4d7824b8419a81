"""A site in one file that survives without its cache. Its pages show a price from SQLite, cached in several ways."""

import json
import os

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.cache import cache_page

from django_keyspace import tags

urlpatterns = []


def _configure() -> None:
    alias = {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": os.environ["CATALOG_LOCATION"],
        "TIMEOUT": None,
    }
    options = {"on_error": "miss", **json.loads(os.environ["CATALOG_OPTIONS"])}
    database = {"NAME": os.environ["CATALOG_DATABASE"], "OPTIONS": {"timeout": 60}}
    settings.configure(
        SECRET_KEY="k" * 50,
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["django.contrib.sessions"],
        MIDDLEWARE=["django_keyspace.tags.TagMiddleware", "django.contrib.sessions.middleware.SessionMiddleware"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", **database}},
        CACHES={
            "default": {**alias, "OPTIONS": options},
            "pages": {**alias, "KEY_PREFIX": "pages", "OPTIONS": {**options, "compressor": None}},
        },
        SESSION_ENGINE="django.contrib.sessions.backends.cached_db",
        DEBUG_PROPAGATE_EXCEPTIONS=True,
    )
    django.setup()


def wsgi() -> object:
    _configure()

    class Product(models.Model):
        price = models.IntegerField()

        class Meta:
            app_label = "catalog"

    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Product)
    Product.objects.create(price=0)
    connection.close()
    tags.track(Product)

    def price() -> int:
        return Product.objects.get().price

    def change(request: HttpRequest, new: int) -> JsonResponse:
        Product.objects.update(price=new)
        request.session["price"] = new
        return JsonResponse({"is_cached": cache.set("plain", new)})

    def page(request: HttpRequest) -> JsonResponse:
        computed = [cache.get_or_set("computed", price), cache.get_or_set("locked", price, lock=True)]
        return JsonResponse({"prices": [*computed, cache.get("plain") or price(), request.session["price"]]})

    async def async_page(request: HttpRequest) -> JsonResponse:
        aprice = sync_to_async(price)
        computed = [await cache.aget_or_set("computed", aprice), await cache.aget_or_set("locked", aprice, lock=True)]
        plain = await cache.aget("plain") or await aprice()
        return JsonResponse({"prices": [*computed, plain, await request.session.aget("price")]})

    @cache_page(3600, cache="pages")
    def whole(request: HttpRequest) -> JsonResponse:
        return JsonResponse({"prices": [cache.get_or_set("computed", price)]})

    def worker(request: HttpRequest) -> JsonResponse:
        return JsonResponse({"pid": os.getpid(), "is_cached": cache.set("worker", 1)})

    urlpatterns.extend([path("change/<int:new>", change), path("worker", worker)])
    urlpatterns.extend([path("sync", page), path("async", async_page), path("whole", whole)])
    return get_wsgi_application()
