"""A site without the app, whose first view imports the backend. Prints whether the client knows of the request."""

import asyncio
import sys
from importlib import import_module
from wsgiref.util import setup_testing_defaults

from asgiref.testing import ApplicationCommunicator
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path


def page(request):
    import_module("django_keyspace.backend")
    print(import_module("django_keyspace.client.outages").Outage.serves_requests)
    return HttpResponse()


async def async_page(request):
    return page(request)


async def serve_asgi():
    visitor = ApplicationCommunicator(get_asgi_application(), {"type": "http", "method": "GET", "path": "/"})
    await visitor.send_input({"type": "http.request"})
    await visitor.wait(60)


if __name__ == "__main__":
    server, view = sys.argv[1:]
    urlpatterns = [path("", page if view == "sync" else async_page)]
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
    if server == "wsgi":
        setup_testing_defaults(environ := {})
        get_wsgi_application()(environ, lambda *_: None)
    elif server == "asgi":
        asyncio.run(serve_asgi())
    elif server == "celery":
        task = import_module("celery").Celery().task(page)
        if view == "early":
            import_module("django_keyspace.backend")
        task.apply([None])
    else:
        page(None)
