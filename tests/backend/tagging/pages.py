"""The views and URLs of a site with cached pages and fragments. ``data`` is what they show."""

from typing import Any

from django.core.cache import cache
from django.http import HttpResponse
from django.template import Context, Template
from django.urls import path
from django.views.decorators.cache import cache_page

from django_keyspace import tags

PAGE = (
    "{% load cache keyspace %}{{ data.title }}{% cache 600 outer %}{% cache 600 price %}{% depends_on 'price' %}"
    " {{ data.price }}{% endcache %}{% endcache %}{% cache 600 footer %} {{ data.footer }}{% endcache %}"
)


data: dict[str, Any] = {}


def view(request: Any) -> HttpResponse:
    tags.depends_on("title")
    text = Template(PAGE).render(Context({"data": data}))
    data.pop("meanwhile", str)()
    return HttpResponse(text)


async def async_view(request: Any) -> HttpResponse:
    return HttpResponse(await cache.aget_or_set("price", lambda: data["price"], tags="price"))


def login(request: Any) -> HttpResponse:
    request.session["user"] = 7
    request.session.save()
    return view(request)


urlpatterns = [
    path("", view),
    path("cached/", cache_page(600)(view)),
    path("async/", cache_page(600)(async_view)),
    path("login/", login),
]
