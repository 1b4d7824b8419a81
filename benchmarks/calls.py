"""Measure the processor time of the cache calls that sites make, client and servers together.

All processes share one processor, because waking another one costs more than a call. The backends take turns in each round, and
the table has the medians in microseconds. Linux only.
"""

from __future__ import annotations

import argparse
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

HOT = 10
COLD = 1_000
"""Pages that are read in a cycle: almost four times what the read cache holds by default."""
HOUR_S = 3_600
Call = Callable[[Any, int], object]


def make_calls(page: HttpResponse, cold: int) -> dict[str, tuple[Call, int]]:
    """Return each call, which takes the cache and a serial number, with its repetitions in a turn. A miss raises an error."""
    rows = list(data.ROWS)
    return {
        "get a page of 60 kB": (lambda cache, n: cache.get(f"page{n % HOT}").content, 100),
        "get a page beyond the read cache": (lambda cache, n: cache.get(f"cold{n % cold}").content, 100),
        "get a fragment of 4 kB": (lambda cache, n: cache.get(f"fragment{n % HOT}")[0], 300),
        "get a session": (lambda cache, n: cache.get(f"session{n % HOT}")["cart"], 300),
        "get_many of 20 dicts": (lambda cache, n: cache.get_many(rows)[rows[-1]], 100),
        "incr": (lambda cache, n: cache.incr(f"count{n % HOT}"), 200),
        "set a new page": (lambda cache, n: cache.set(f"new{n}", page), 40),
        "set a new session": (lambda cache, n: cache.set(os.urandom(16).hex(), data.SESSION), 200),
    }


def measure(running: dict[str, peers.Peer], rounds: int, share: float) -> dict[str, dict[str, float]]:
    """Return the microseconds of each call by backend. ``share`` scales the amount of work."""
    page, cold = HttpResponse(data.html(60_000)), max(int(COLD * share), 1)
    kinds = {"page": page, "fragment": data.html(4_000), "session": data.SESSION, "count": 0}
    hot = data.ROWS | {f"{kind}{n}": value for kind, value in kinds.items() for n in range(HOT)}
    if "full" in running:
        for number in range(peers.FULL_BYTES // 10_000):
            caches["full"].set(f"old{number}", os.urandom(10_000), HOUR_S)
    for name in running:
        for number in range(cold):
            caches[name].set(f"cold{number}", page, HOUR_S)
            caches[name].get(f"cold{number}")
    times: dict[str, dict[str, list[float]]] = {}
    for turn in range(rounds + 1):  # the first one warms up
        for name in running:
            caches[name].set_many(hot, HOUR_S)
        for number in range(cold if "full" in running else 0):
            caches["full"].get(f"cold{number}")  # protects them from eviction
        for title, (call, repetitions) in make_calls(page, cold).items():
            count = max(int(repetitions * share), 1)
            for name, peer in running.items():
                cache, pids = caches[name], (os.getpid(), *peer.pids)
                began_ns = sum(map(used_ns, pids))
                for number in range(turn * count, (turn + 1) * count):
                    call(cache, number)
                spent_us = (sum(map(used_ns, pids)) - began_ns) / count / 1000
                times.setdefault(title, {}).setdefault(name, []).append(spent_us)
    return {title: {name: statistics.median(each[1:]) for name, each in row.items()} for title, row in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(peers.TITLES), help="these backends (%(default)s)")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each backend (%(default)s)")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the work, to see that it runs")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    names = peers.chosen(parser, options.only)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with Workspace() as workspace, peers.running(names, workspace) as running:
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        found = measure(running, options.rounds, 0.01 if options.quick else 1)
    print(f"| µs | {' | '.join(peers.TITLES[name] for name in names)} |\n|---|{'---:|' * len(names)}")
    for title, row in found.items():
        print(f"| {title} | {' | '.join(f'{figure:,.0f}' for figure in row.values())} |")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
