"""The views and URLs of a site with cached pages and fragments. ``data`` is what they show."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
import pytest
from django.core.cache import cache, caches
from django.core.cache.utils import make_template_fragment_key
from django.db import connection, models, transaction
from django.db.models.signals import post_delete
from django.http import HttpResponse
from django.template import Context, Template
from django.test import AsyncClient, Client
from django.test.utils import isolate_apps
from django.urls import path
from django.views.decorators.cache import cache_page
from django_keyspace import kv, tags
from django_keyspace.backend.tagging import computations
from django_keyspace.checks.tags import check_tag_middleware
from django_keyspace.exceptions import InvalidArgument, NoConnection, NotSupported
from django_keyspace.kyoto import KT_NONE, KyotoTycoon, TokyoTyrant
from django_keyspace.store import tag_records
from django_keyspace.store.record import pack_header
from django_keyspace.testing import running_node
from tests.waiting import await_condition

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
