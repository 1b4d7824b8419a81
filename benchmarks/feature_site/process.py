"""The process of one site, which prepares and times the cases that ``features.py`` asks for."""

import asyncio
import contextlib
import gc
import itertools
import resource
import sys
import time
import traceback
import warnings
from functools import cached_property
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.core.cache import caches
from django.core.management import call_command
from django.test import RequestFactory

from benchmarks.feature_site import cache_cases, model_cases, process_cases, redis_cases
from benchmarks.feature_site.case import Case
from benchmarks.servers import used_ns

# The order matters. A node's cache writes cost more once it holds a durable record, and a process's misses cost more
# once it has used a tag.
_ORDERED_CASES = [
    *cache_cases.CASES,
    *redis_cases.CASES,
    *cache_cases.SESSION_CASES,
    *model_cases.CASES,
    *process_cases.CASES,
    *cache_cases.TAG_CASES,
]
CASES = {case.title: case for case in _ORDERED_CASES}
TURN_US = 20_000
RUNS_PER_TURN_MAX = 500


def _children(pid: int | str) -> list[int]:
    children: list[int] = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has exited
            children += map(int, listing.read_text().split())
    return children


def _helpers_used_ns() -> dict[int, int]:
    """Return the processor time so far of the servers, their children and this process's children, by process id.

    The children are PostgreSQL's connections and the Lua workers.
    """
    pids = list(settings.SERVER_PIDS)
    for parent in ("self", *settings.SERVER_PIDS):
        pids += _children(parent)
    times_ns = {}
    for pid in pids:
        with contextlib.suppress(OSError):  # it has exited
            times_ns[pid] = used_ns(pid)
    return times_ns


def _own_used_ns() -> float:
    """Return the processor time so far of this process, and of the children that it has waited for."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time_ns() + (children.ru_utime + children.ru_stime) * 1e9


class Site:
    """What the cases work with, and the timing of one case at a time.

    Attributes:
        serial: returns 0, 1, 2 and so on, from the start of each case.
        prepared: whatever a case's ``setup`` or ``before`` has returned.
        cleanup: is closed before the next case.
    """

    def __init__(self) -> None:
        self.is_keyspace: bool = settings.IS_KEYSPACE
        self.cache: Any = caches["default"]
        self.requests = RequestFactory()
        self.loop = asyncio.new_event_loop()
        self.serial = itertools.count().__next__
        self.prepared: Any = None
        self.cleanup = contextlib.ExitStack()
        self._runs_per_turn = 1

    def scaled(self, size: int) -> int:
        """Return a size of stored data, multiplied by ``--scale``."""
        return max(round(size * settings.SCALE), 1)

    @cached_property
    def compatible(self) -> Any:
        """The cache that has django-redis' own methods."""
        return caches["compatible"] if self.is_keyspace else self.cache

    @cached_property
    def redis(self) -> Any:
        """What ``get_redis_connection()`` returns for that cache."""
        return self.compatible.client.get_client()

    @cached_property
    def models(self) -> Any:
        """The module of the models, whose tables now exist."""
        from benchmarks.feature_site import models
        from django_keyspace import kv

        warnings.simplefilter("ignore", kv.ScanWarning)
        call_command("migrate", run_syncdb=True, verbosity=0)
        return models

    def prepare(self, title: str) -> str | None:
        """Set a case up, and warm it up. Returns the text of its first result, or None if that is not compared."""
        case = CASES[title]
        self.cleanup.close()
        self.serial = itertools.count().__next__
        self.prepared = case.setup(self) if case.setup else None
        # The benchmark's own data must not lengthen the collections that a case causes.
        gc.collect()
        gc.freeze()
        result, run_us = self._time(case, 1)
        self._runs_per_turn = 1
        if case.before is None and run_us < 5 * TURN_US:
            _, run_us = self._time(case, 2)  # the first run may have connected, or imported modules
            self._runs_per_turn = max(1, min(int(TURN_US / run_us), RUNS_PER_TURN_MAX))
        return repr(result) if case.is_compared else None

    def turn(self, title: str) -> float:
        """Run the prepared case for a moment. Returns the microseconds of one call."""
        case = CASES[title]
        _, run_us = self._time(case, self._runs_per_turn)
        return run_us / case.calls

    def _time(self, case: Case, runs: int) -> tuple[object, float]:
        """Return the last result, and the processor time of one run in microseconds."""
        if case.before:
            self.prepared = case.before(self)
        # Reading the helpers' clocks takes time, so it happens outside of this process's own measurement.
        helpers_before_ns = _helpers_used_ns()
        began_ns = _own_used_ns()
        for _ in range(runs):
            result = case.run(self)
        spent_ns = _own_used_ns() - began_ns
        for pid, after_ns in _helpers_used_ns().items():
            spent_ns += after_ns - helpers_before_ns.get(pid, 0)
        return result, spent_ns / runs / 1000


def serve(pipe: Connection) -> None:
    """Answer each request, which names a method of :class:`Site` and a case, until the pipe closes."""
    django.setup()
    site = Site()
    with site.cleanup, contextlib.suppress(EOFError, BrokenPipeError, KeyboardInterrupt):
        while True:
            method, title = pipe.recv()
            try:
                reply = "result", getattr(site, method)(title)
            except ModuleNotFoundError as error:
                reply = "skipped", f"the package {error.name} is not installed"
            except Exception as error:
                traceback.print_exc()
                reply = "error", repr(error)
            pipe.send(reply)


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])))
