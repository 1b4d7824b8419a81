"""What visitors notice while a cluster has no majority."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from django_keyspace.testing import running_cluster
from tests.support.doc_pages import ROOT
from tests.support.waiting import WAIT_S, await_condition

pytestmark = [pytest.mark.slow, pytest.mark.node]


@contextlib.contextmanager
def serving(location: str, folder: Path, flags: str, **options: Any) -> Iterator[Callable[[str], Any]]:
    """Serve ``catalog.py`` with gunicorn, and yield a function that loads a page."""
    environment = os.environ | {
        "CATALOG_LOCATION": location,
        "CATALOG_OPTIONS": json.dumps(options),
        "CATALOG_DATABASE": str(folder / "catalog.sqlite3"),
    }
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "log").open("w") as log:
        _, port = listener.getsockname()
        arguments = (
            f"-m gunicorn {flags} --no-control-socket --bind fd://{listener.fileno()} tests.deploy.catalog:wsgi()"
        )
        process = subprocess.Popen(
            [sys.executable, *arguments.split()], cwd=ROOT, env=environment, pass_fds=[listener.fileno()], stderr=log
        )
    browser = build_opener(HTTPCookieProcessor(), ProxyHandler({}))

    def load(page: str) -> Any:
        with browser.open(f"http://127.0.0.1:{port}/{page}", timeout=WAIT_S) as response:
            return json.load(response)

    with process:
        try:
            yield load
        finally:
            process.terminate()


@pytest.mark.skipif(find_spec("gunicorn") is None, reason="gunicorn is not installed")
def test_pages_are_served_through_the_loss_of_a_majority(tmp_path: Path) -> None:
    """One worker, because another one could read an old value before the first has deleted it."""
    with running_cluster() as cluster, serving(cluster.location, tmp_path, "--preload") as load:

        def prices() -> set[int]:
            return {price for page in ("sync", "async", "whole") * 3 for price in load(page)["prices"]}

        def is_back() -> bool:
            assert prices() == {2}
            return load("worker")["is_cached"]

        await_condition(lambda: load("change/1")["is_cached"])
        assert prices() == {1}
        pid = load("worker")["pid"]
        for node in cluster.followers():
            node.kill()
        assert prices() == {1}
        assert not load("change/2")["is_cached"]
        assert prices() == {2}
        cluster.start()
        await_condition(is_back)
        assert prices() == {2}
        assert load("worker")["pid"] == pid
    log = (tmp_path / "log").read_text()
    assert log.count("is bypassed") == log.count("is back") == 1
