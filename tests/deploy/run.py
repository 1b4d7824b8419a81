"""Serves ``shop.py`` to logged-in visitors, and restarts its node.

gunicorn recycles its workers all the time, and is reloaded during every other restart.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from django_keyspace.testing import RunningNode
from tests.support.doc_pages import ROOT
from tests.support.waiting import WAIT_S, await_condition

SERVERS = {
    "gunicorn": "--workers 2 --max-requests 25 --timeout 120 --graceful-timeout 120 "
    "--no-control-socket --bind fd://{} tests.deploy.shop:wsgi()",
    "uvicorn": "--lifespan off --fd {} --factory tests.deploy.shop:asgi",
}
VISITORS = 8


class Report(NamedTuple):
    pages: int
    workers: int
    longest_wait_s: float
    problems: list[str]

    def __str__(self) -> str:
        summary = f"{self.pages:,} pages from {self.workers} workers, {len(self.problems):,} problems"
        return "\n".join([*self.problems[:10], f"{summary}, longest wait {self.longest_wait_s:.2f} s"])


class Visitor:
    def __init__(self, url: str, number: int) -> None:
        self._url, self._user, self._page = url, f"user{number}", "async" if number % 2 else "sync"
        self._browser = build_opener(HTTPCookieProcessor(), ProxyHandler({}))
        self.views: list[int] = []
        self.workers: set[int] = set()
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
                self.workers.add(page.pop("worker"))
                if page != {"user": self._user, "pages": len(self.views), "menu": "tea"}:
                    self.problems.append(f"Page {len(self.views)} of {self._user} was {page}")
            self.waits_s.append(time.monotonic() - began_s)


@contextlib.contextmanager
def _serving(
    server: str, location: str, options: dict[str, Any], marks: str
) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        environment = os.environ | {"SHOP_LOCATION": location, "SHOP_OPTIONS": json.dumps(options), "SHOP_MARKS": marks}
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
            yield url, process
        finally:
            process.terminate()


def _await_pages(visitors: list[Visitor]) -> None:
    wanted = {visitor: len(visitor.waits_s) + 5 for visitor in visitors}
    await_condition(lambda: all(len(visitor.waits_s) >= count for visitor, count in wanted.items()))


def _reload(process: subprocess.Popen[bytes], marks: str) -> None:
    """Replace gunicorn's workers, and wait until a new one has begun a request."""
    before = set(os.listdir(marks))
    process.send_signal(signal.SIGHUP)
    await_condition(lambda: set(os.listdir(marks)) - before)


def restart_under_traffic(
    node: RunningNode, server: str, restarts: int, timeout_ms: int, kills: bool = False, ca: str = ""
) -> Report:
    def steps(reload: Callable[[], None]) -> Iterator[None]:
        for number in range(restarts):
            node.kill() if kills else node.stop()
            if server == "gunicorn" and number % 2 == 0:
                reload()
            node.start()
            yield

    return under_traffic(server, node.location, {"timeout_ms": timeout_ms} | ({"tls": {"ca": ca}} if ca else {}), steps)


def under_traffic(
    server: str, location: str, options: dict[str, Any], steps: Callable[[Callable[[], None]], Iterator[None]]
) -> Report:
    """Run ``steps``, which may reload the site with its argument. At each ``yield``, all visitors load some pages."""
    done = threading.Event()
    with (
        TemporaryDirectory() as marks,
        _serving(server, location, options, marks) as (url, process),
        ThreadPoolExecutor(VISITORS) as threads,
    ):
        visitors = [Visitor(url, number) for number in range(VISITORS)]
        browsing = [threads.submit(visitor.browse, done) for visitor in visitors]
        try:
            _await_pages(visitors)
            for _ in steps(lambda: _reload(process, marks)):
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
    workers = {worker for visitor in visitors for worker in visitor.workers}
    return Report(len(views), len(workers), max(max(visitor.waits_s) for visitor in visitors), problems)
