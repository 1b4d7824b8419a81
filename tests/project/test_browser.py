"""With the guide's recipes, a visitor who follows a link sees the changed price."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.node.process import free_ports
from tests.project.guides import MODELS, URLS, examples
from tests.project.site import Site
from tests.support.doc_pages import blocks, read
from tests.support.waiting import await_condition

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, ["chromium", "chromedriver"])), reason="Chromium's driver is missing"),
]

GUIDE = "docs/howto/invalidation.md"
FLAGS = (
    "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update "
    "--disable-sync"
)
SHOP = """
import sqlite3
from contextlib import closing
from django.http import HttpResponse
from django.views.decorators.cache import never_cache
from shop.models import Product

@never_cache
def change(request, how, price):
    if how == "save":
        Product(pk=1, name="Pear", price=price).save()
    else:
        with closing(sqlite3.connect("db.sqlite3")) as database, database:
            database.execute("UPDATE shop_product SET price = ?", [price])
    return HttpResponse('<a href="/products/1/">Pear</a>')

urlpatterns.append(path("<how>/<int:price>/", change))
"""
CREATE = "from django.db import connection\nwith connection.schema_editor() as editor: editor.create_model(Product)"


@contextlib.contextmanager
def serving(port: int, *command: str, **options: Any) -> Iterator[None]:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command, **options) as server:
        try:
            await_condition(listens)
            yield
        finally:
            server.terminate()


@pytest.fixture(scope="module")
def follow_link(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], str]]:
    """A function that opens a page in Chromium, clicks its link, and returns the text that appears."""
    (port,) = free_ports(1)

    def call(path: str, method: str = "POST", **body: Any) -> Any:
        with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=100)) as driver:
            driver.request(method, f"/session{path}", json.dumps(body))
            response = driver.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)["value"]

    def text() -> str:
        return call(f"/{session}/execute/sync", script="return document.body?.innerText ?? ''", args=[])

    def follow(url: str) -> str:
        call(f"/{session}/url", url=url)
        (link,) = call(f"/{session}/element", using="tag name", value="a").values()
        call(f"/{session}/element/{link}/click")
        await_condition(lambda: text() not in ("", "Pear"))
        return text()

    flags = [*FLAGS.split(), f"--user-data-dir={tmp_path_factory.mktemp('profile')}"]
    flags += ["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []
    options = {"goog:chromeOptions": {"binary": shutil.which("chromium"), "args": flags}}
    with serving(port, "chromedriver", f"--port={port}"):
        session = call("", capabilities={"alwaysMatch": options})["sessionId"]
        yield follow
        call(f"/{session}", "DELETE")


@pytest.mark.parametrize("recipe", ["decorators", "middleware"])
def test_a_link_leads_to_the_new_price(recipe: str, follow_link: Callable[[str], str], tmp_path: Path) -> None:
    settings, app, view, *_ = examples(GUIDE)
    site = Site(tmp_path, has_model=False, settings=settings)
    if recipe == "middleware":
        middleware, more_settings = (block.text for block in blocks(read(GUIDE)) if "test_browser" in block.left_out)
        site.write("shop/middleware.py", middleware)
        site.configure(more_settings)
        view = view.replace("@", "# @")
    for name, text in {"shop/apps": app, "shop/models": MODELS, "shop/views": view, "mysite/urls": URLS + SHOP}.items():
        site.write(f"{name}.py", text)
    site.shell(CREATE)
    (port,) = free_ports(1)
    command = [sys.executable, "manage.py", "runserver", "--noreload", f"127.0.0.1:{port}"]
    with serving(port, *command, cwd=site.root, env=site.environment):
        seen = [follow_link(f"http://127.0.0.1:{port}/{change}/") for change in ("save/3", "untracked/9", "save/4")]
    assert seen == ["Pear: $3", "Pear: $3", "Pear: $4"]  # the second shows that the server does cache the page
