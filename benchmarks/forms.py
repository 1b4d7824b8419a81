"""How much processor time a call takes with the compiled package, beside the source.

``python benchmarks/forms.py WHEEL`` takes a wheel that was built with ``HATCH_BUILD_HOOKS_ENABLE=1``. The two forms take turns
on one processor, each turn in new processes, and the time that client and nodes spent there is counted. It works on Linux only.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
KEYS = 1_000
BULK = 100
VALUE = "x" * 100
CALLS = {"get": 6_000, "set": 3_000, "incr": 3_000, "get_many (100)": 150, "set_many (100)": 150}
CALLS |= {"100 tasks, 10 aget each": 20, "100 tasks, 10 aset each": 20}
FORMS = ("pure Python", "compiled")
PLACES = ("folder", "node", "cluster")
CLUSTER_CALLS_DIVISOR = 4


def works(cache: Any) -> dict[str, Callable[[int], Any]]:
    """What is measured, by name; each takes the number of the call."""
    many = {f"many{number}": VALUE for number in range(BULK)}
    cache.set_many(many)
    return {
        "get": lambda number: cache.get(f"key{number % KEYS}"),
        "set": lambda number: cache.set(f"key{number % KEYS}", VALUE),
        "incr": lambda number: cache.incr("count"),
        "get_many (100)": lambda number: cache.get_many(many),
        "set_many (100)": lambda number: cache.set_many(many),
    }


def concurrent_works(cache: Any, runner: asyncio.Runner) -> dict[str, Callable[[int], Any]]:
    """The same for many tasks of one event loop."""

    async def task(call: Callable[[str], Awaitable[Any]], first: int) -> None:
        for number in range(first, KEYS, BULK):
            await call(f"key{number}")

    async def tasks(call: Callable[[str], Awaitable[Any]]) -> None:
        await asyncio.gather(*(task(call, first) for first in range(BULK)))

    return {
        "100 tasks, 10 aget each": lambda number: runner.run(tasks(cache.aget)),
        "100 tasks, 10 aset each": lambda number: runner.run(tasks(lambda key: cache.aset(key, VALUE))),
    }


def used_ns(pid: int) -> int:
    """The processor time of all threads of a process so far."""
    return time.clock_gettime_ns(~pid << 3 | 2)  # what clock_getcpuclockid answers on Linux


@contextmanager
def location(place: str) -> Iterator[tuple[str, list[int]]]:
    """Where the cache lies, and the processes that work for it."""
    from django_keyspace.testing import running_cluster, running_node

    with ExitStack() as stack:
        if place == "folder":
            yield stack.enter_context(tempfile.TemporaryDirectory()), [os.getpid()]
        elif place == "node":
            node = stack.enter_context(running_node())
            yield node.location, [os.getpid(), node.pid]
        else:
            cluster = stack.enter_context(running_cluster(3))
            yield cluster.location, [os.getpid(), *(node.pid for node in cluster.nodes.values())]


def turn(place: str) -> tuple[str, dict[str, float]]:
    """The form that this process imports, and µs of processor time per call."""
    from benchmarks.django_setup import configure
    from django_keyspace._utils.build_form import BUILD_FORM

    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    figures: dict[str, float] = {}
    with location(place) as (found, pids), tempfile.TemporaryDirectory() as folder, asyncio.Runner() as runner:
        settings = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": found}
        configure({"default": settings}, Path(folder, "database"))
        from django.core.cache import caches

        cache = caches["default"]
        cache.set_many({f"key{number}": VALUE for number in range(KEYS)} | {"count": 0})
        for name, work in (works(cache) | concurrent_works(cache, runner)).items():
            calls = CALLS[name] // (CLUSTER_CALLS_DIVISOR if place == "cluster" else 1)
            for number in range(calls // 5):
                work(number)
            before = sum(map(used_ns, pids))
            for number in range(calls):
                work(number)
            figures[name] = (sum(map(used_ns, pids)) - before) / calls / 1_000
    return BUILD_FORM, figures


def start_turn(path: list[str], place: str) -> tuple[str, dict[str, float]]:
    """Have a process of its own measure the package that it finds on a path."""
    code = f"import json; from benchmarks.forms import turn; print(json.dumps(turn({place!r})))"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(path)}
    done = subprocess.run(
        [sys.executable, "-P", "-c", code], env=environment, check=True, capture_output=True, text=True
    )
    form, figures = json.loads(done.stdout)
    return form, figures


@contextmanager
def installed(wheel: Path) -> Iterator[str]:
    """A folder with the package of a wheel."""
    with tempfile.TemporaryDirectory() as folder:
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", folder, str(wheel)]
        subprocess.run(install, check=True)
        yield folder


def measure(wheel: Path, rounds: int, places: list[str]) -> dict[tuple[str, str, str], list[float]]:
    """All figures, by place, measure and form."""
    figures: dict[tuple[str, str, str], list[float]] = {}
    with installed(wheel) as folder:
        paths = [[str(ROOT)], [folder, str(ROOT)]]
        for number in range(rounds):
            for place in places:
                for path in paths if number % 2 else reversed(paths):
                    form, costs_us = start_turn(path, place)
                    for name, cost_us in costs_us.items():
                        figures.setdefault((place, name, form), []).append(cost_us)
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
    return figures


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description="Compare the compiled package with its source.")
    parser.add_argument("wheel", type=Path, help="a wheel that was built with HATCH_BUILD_HOOKS_ENABLE=1")
    parser.add_argument("--rounds", type=int, default=7, help="turns of each form (7)")
    parser.add_argument("--places", nargs="+", choices=PLACES, default=PLACES, help="where the cache lies (all)")
    options = parser.parse_args()
    figures = measure(options.wheel, options.rounds, options.places)
    print("| µs of processor time | pure Python | compiled | ratio |\n|---|---:|---:|---:|")
    for place, name in dict.fromkeys(key[:2] for key in figures):
        pure, compiled = (statistics.median(figures[place, name, form]) for form in FORMS)
        print(f"| {place}: {name} | {pure:.1f} | {compiled:.1f} | {compiled / pure:.2f} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
