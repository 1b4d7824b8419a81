"""Render a module's page with pydoc in a subprocess, and cache it.

``page:NAME`` holds the HTML, ``cold:NAME`` the render time in milliseconds, and ``failed:NAME`` a recent error.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.cache import cache
from django.template.loader import render_to_string

from reader.catalogue import MODULES_TAG, find_module, submodules

WORKER = Path(__file__).with_name("pydoc_worker.py")
FAILURE_TIMEOUT_S = 60
# Each render starts a process, so limit how many run at once.
_render_slots = threading.BoundedSemaphore(settings.READER["renders_at_once"])


class ModuleNotFound(LookupError):
    """The site does not show a module of this name."""


class RenderFailed(Exception):
    """The module exists, and pydoc could not be run on it. The message says why."""


class RenderBusy(Exception):
    """Too many pages are being rendered. Try again shortly."""


@dataclass(frozen=True, slots=True)
class Page:
    """The documentation of one module as HTML, and where this copy came from."""

    html: str
    is_hit: bool
    cost_ms: float
    cold_ms: float | None


def get_page(name: str) -> Page:
    """Return the page of a module, rendering it only if the cache does not have it.

    Raises ModuleNotFound, RenderFailed or RenderBusy.
    """
    page = get_cached_page(name)
    if page is not None:
        return page
    spec = find_module(name)
    if spec is None:
        raise ModuleNotFound(name)
    failure = cache.get(f"failed:{name}")
    if failure is not None:
        raise RenderFailed(failure)
    if not _render_slots.acquire(timeout=settings.READER["render_timeout_s"]):
        raise RenderBusy(name)
    try:
        # While this request waited for its turn, another one may have made the same page.
        return get_cached_page(name) or _render(name, spec)
    finally:
        _render_slots.release()


def get_cached_page(name: str) -> Page | None:
    """Return the cached page of a module, or None."""
    started = time.perf_counter()
    found = cache.get_many([f"page:{name}", f"cold:{name}"])
    html = found.get(f"page:{name}")
    if html is None:
        return None
    cost_ms = (time.perf_counter() - started) * 1000
    return Page(html=html, is_hit=True, cost_ms=cost_ms, cold_ms=found.get(f"cold:{name}"))


def _render(name: str, spec: ModuleSpec) -> Page:
    started = time.perf_counter()
    try:
        parts = _run_pydoc(name)
    except RenderFailed as error:
        cache.set(f"failed:{name}", str(error), FAILURE_TIMEOUT_S)
        raise
    parts["submodules"] = submodules(name, spec)
    # Adding "" turns the SafeString into a str, which is stored without pickling.
    html = render_to_string("reader/_module_body.html", {"doc": parts, "name": name}) + ""
    cost_ms = (time.perf_counter() - started) * 1000
    timeout_s = settings.READER["page_timeout_s"]
    cache.set_many({f"page:{name}": html, f"cold:{name}": cost_ms}, timeout_s, tags=MODULES_TAG)
    return Page(html=html, is_hit=False, cost_ms=cost_ms, cold_ms=cost_ms)


def _run_pydoc(name: str) -> dict[str, Any]:
    """Return what the worker says about a module that ``find_module`` has accepted."""
    timeout_s = settings.READER["render_timeout_s"]
    with tempfile.TemporaryDirectory(prefix="pydoc-") as empty_folder:
        try:
            done = subprocess.run(
                [sys.executable, "-P", str(WORKER), name],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=_worker_environment(empty_folder),
                cwd=empty_folder,
                timeout=timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise RenderFailed(f"importing and describing it took longer than {timeout_s} seconds") from error
    try:
        parts: dict[str, Any] = json.loads(done.stdout)
    except ValueError as error:
        raise RenderFailed(f"its import ended the interpreter (exit code {done.returncode})") from error
    if "error" in parts:
        raise RenderFailed(parts["error"])
    return parts


def _worker_environment(home: str) -> dict[str, str]:
    """Return a minimal environment, so that no secret can appear on a page."""
    own_folder = str(settings.BASE_DIR)
    import_path = [entry for entry in sys.path if entry and entry != own_folder]
    kept = {key: os.environ[key] for key in ("PATH", "SYSTEMROOT", "LANG", "LC_ALL") if key in os.environ}
    # BROWSER: should a module open a web page all the same, this "browser" does nothing.
    return {**kept, "HOME": home, "BROWSER": "true", "PYTHONUTF8": "1", "PYTHONPATH": os.pathsep.join(import_path)}
