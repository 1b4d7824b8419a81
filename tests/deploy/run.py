"""Serves ``shop.py`` to logged-in visitors, and restarts its node."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from django_keyspace.testing import RunningNode
from tests.doc_pages import ROOT
from tests.waiting import WAIT_S, await_condition

SERVERS = {
    "gunicorn": "--preload --workers 2 --threads 4 --no-control-socket --bind fd://{} tests.deploy.shop:wsgi()",
    "uvicorn": "--lifespan off --fd {} --factory tests.deploy.shop:asgi",
}
VISITORS = 8


class Report(NamedTuple):
    pages: int
    longest_wait_s: float
    problems: list[str]


class Visitor:
    def __init__(self, url: str, number: int) -> None:
        self._url, self._user, self._page = url, f"user{number}", "async" if number % 2 else "sync"
        self._browser = build_opener(HTTPCookieProcessor(), ProxyHandler({}))
        self.views: list[int] = []
        self.waits_s: list[float] = []
        self.problems: list[str] = []
        self.get(f"login/{self._user}")

    def get(self, path: str) -> Any:
        with self._browser.open(f"{self._url}/{path}", timeout=WAIT_S) as response:
            return json.load(response)

    def browse(self, done: threading.Event) -> None:
        while not done.wait(0.02):
            began_s = time.monotonic()
            try:
                page = self.get(self._page)
            except OSError as error:
                self.problems.append(f"A page failed: {error}")
            else:
                self.views.append(page.pop("views"))
                if page != {"user": self._user, "pages": len(self.views), "menu": "tea"}:
                    self.problems.append(f"Page {len(self.views)} of {self._user} was {page}")
            self.waits_s.append(time.monotonic() - began_s)


@contextlib.contextmanager
def _serving(server: str, node: RunningNode, timeout_ms: int) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        environment = os.environ | {"SHOP_NODE": node.address, "SHOP_TIMEOUT_MS": str(timeout_ms)}
        environment.pop("DJANGO_SETTINGS_MODULE", None)
        command = [
            sys.executable,
            "-m",
            server,
            "--log-level",
            "warning",
            *SERVERS[server].format(listener.fileno()).split(),
        ]
        process = subprocess.Popen(command, cwd=ROOT, env=environment, pass_fds=[listener.fileno()])
    with process:
        try:
            yield url
        finally:
            process.terminate()


def _await_pages(visitors: list[Visitor]) -> None:
    wanted = {visitor: len(visitor.waits_s) + 5 for visitor in visitors}
    await_condition(lambda: all(len(visitor.waits_s) >= count for visitor, count in wanted.items()))


def restart_under_traffic(
    node: RunningNode, server: str, restarts: int, timeout_ms: int, kills: bool = False
) -> Report:
    done = threading.Event()
    with _serving(server, node, timeout_ms) as url, ThreadPoolExecutor(VISITORS) as threads:
        visitors = [Visitor(url, number) for number in range(VISITORS)]
        browsing = [threads.submit(visitor.browse, done) for visitor in visitors]
        try:
            for _ in range(restarts):
                _await_pages(visitors)
                node.kill() if kills else node.stop()
                node.start()
            _await_pages(visitors)
        finally:
            done.set()
        for future in browsing:
            future.result()
        visits = visitors[0].get("visits")["visits"]
    views = sorted(view for visitor in visitors for view in visitor.views)
    problems = [problem for visitor in visitors for problem in visitor.problems]
    if views != list(range(1, visits + 1)):
        problems.append(f"{len(views)} pages counted {views[-1:]} views and created {visits} objects")
    return Report(len(views), max(max(visitor.waits_s) for visitor in visitors), problems)
