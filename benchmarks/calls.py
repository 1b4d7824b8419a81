"""Measure the processor time of the cache calls that sites make, client and servers together.

All processes share one processor, because waking another one costs more than a call. The backends take turns in each round, and
the table has the medians in microseconds. Linux only.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches
from django.http import HttpResponse

from benchmarks import data, peers
from benchmarks.django_setup import configure
from benchmarks.servers import Workspace, used_ns

BACKENDS = ",".join(peers.TITLES)
HOT = 10
COLD = 1_000
"""Pages that are read in a cycle: almost four times what the read cache holds by default."""
HOUR_S = 3_600
Calls = dict[str, tuple[Callable[[Any, int], Any], int]]
"""By title: a function of the cache and a serial number, and its repetitions in a turn."""
Figures = dict[str, dict[str, float]]


def hot_calls(page: HttpResponse) -> Calls:
    """Return the calls on popular and new keys. A miss raises an error."""
    rows = list(data.ROWS)
    return {
        "get a page of 60 kB": (lambda cache, n: cache.get(f"page{n % HOT}").content, 100),
        "get a fragment of 4 kB": (lambda cache, n: cache.get(f"fragment{n % HOT}")[0], 300),
        "get a session": (lambda cache, n: cache.get(f"session{n % HOT}")["cart"], 300),
        "get_many of 20 dicts": (lambda cache, n: cache.get_many(rows)[rows[-1]], 100),
        "incr": (lambda cache, n: cache.incr(f"count{n % HOT}"), 200),
        "set a new page": (lambda cache, n: cache.set(f"new{n}", page), 40),
        "set a new session": (lambda cache, n: cache.set(os.urandom(16).hex(), data.SESSION), 200),
    }


def async_calls(page: HttpResponse) -> Calls:
    """Return the async forms of the calls."""
    rows = list(data.ROWS)

    async def get(cache: Any, key: str) -> None:
        if await cache.aget(key) is None:
            raise KeyError(key)

    async def get_many(cache: Any, number: int) -> object:
        return (await cache.aget_many(rows))[rows[-1]]

    return {
        "aget a page of 60 kB": (lambda cache, n: get(cache, f"page{n % HOT}"), 100),
        "aget a session": (lambda cache, n: get(cache, f"session{n % HOT}"), 300),
        "aget_many of 20 dicts": (get_many, 100),
        "aincr": (lambda cache, n: cache.aincr(f"count{n % HOT}"), 200),
        "aset a new page": (lambda cache, n: cache.aset(f"new{n}", page), 40),
        "aset a new session": (lambda cache, n: cache.aset(os.urandom(16).hex(), data.SESSION), 200),
    }


async def _await_each(call: Callable[[Any, int], Any], cache: Any, numbers: range) -> None:
    for number in numbers:
        await call(cache, number)


def time_calls(
    calls: Calls, running: dict[str, peers.Peer], rounds: int, share: float, runner: asyncio.Runner | None = None
) -> Figures:
    """Return the median microseconds of each call by backend.

    ``share`` scales the repetitions. With a ``runner``, one task awaits the calls one after another.
    """
    times: dict[str, dict[str, list[float]]] = {title: {name: [] for name in running} for title in calls}
    for turn in range(rounds + 1):  # the first one warms up
        for title, (call, repetitions) in calls.items():
            count = max(int(repetitions * share), 1)
            for name, peer in running.items():
                cache, pids = caches[name], (os.getpid(), *peer.pids)
                numbers, began_ns = range(turn * count, (turn + 1) * count), sum(map(used_ns, pids))
                if runner:
                    runner.run(_await_each(call, cache, numbers))
                else:
                    for number in numbers:
                        call(cache, number)
                times[title][name].append((sum(map(used_ns, pids)) - began_ns) / count / 1000)
    return {title: {name: statistics.median(each[1:]) for name, each in row.items()} for title, row in times.items()}


def measure(running: dict[str, peers.Peer], rounds: int, share: float, is_async: bool) -> Figures:
    """Fill the caches and time all calls, or their async forms."""
    page, cold = HttpResponse(data.html(60_000)), max(int(COLD * share), 1)
    kinds = {"page": page, "fragment": data.html(4_000), "session": data.SESSION, "count": 0}
    if "full" in running:
        for number in range(peers.FULL_BYTES // 10_000):
            caches["full"].set(f"old{number}", os.urandom(10_000), HOUR_S)
    for name in running:
        caches[name].set_many(data.ROWS | {f"{k}{n}": value for k, value in kinds.items() for n in range(HOT)}, HOUR_S)
    if is_async:
        with asyncio.Runner() as runner:
            return time_calls(async_calls(page), running, rounds, share, runner)
    found = time_calls(hot_calls(page), running, rounds, share)
    # Last, because these pages fill the read cache that all aliases share.
    for name in running:
        for number in range(cold):
            caches[name].set(f"cold{number}", page, HOUR_S)
            caches[name].get(f"cold{number}")  # protects it from eviction
    for name in reversed(running):  # the kernel may have dropped pages while the other caches were filled
        for number in range(cold):
            caches[name].get(f"cold{number}")
    calls = {"get a page beyond the read cache": (lambda cache, n: cache.get(f"cold{n % cold}").content, 100)}
    return found | time_calls(calls, running, rounds, share)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each backend (%(default)s)")
    parser.add_argument("--async", action="store_true", dest="is_async", help="the async calls, such as aget")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the work, to see that it runs")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    names = peers.chosen(parser, options.only)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with Workspace() as workspace, peers.running(names, workspace) as running:
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        found = measure(running, options.rounds, 0.01 if options.quick else 1, options.is_async)
        for name in {"folder", "full"} & set(running):
            caches[name].shutdown()
    print(f"| µs | {' | '.join(peers.TITLES[name] for name in names)} |\n|---|{'---:|' * len(names)}")
    for title, row in found.items():
        print(f"| {title} | {' | '.join(f'{figure:,.0f}' for figure in row.values())} |")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
