"""Measure how long calls take while another thread of the process computes.

Threads take the GIL from each other only while the machine has a free processor, so run nothing else.
"""

import argparse
import json
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import peers
from benchmarks.django_setup import configure
from benchmarks.servers import Workspace

BACKENDS = "folder,local,node,redis"
RECORDS = {f"price:{number}": "x" * 500 for number in range(1000)}
KEYS = list(RECORDS)
CALLS: dict[str, Callable[[Any], object]] = {
    "`get`": lambda cache: cache.get(KEYS[0]),
    "`set`": lambda cache: cache.set(KEYS[0], RECORDS[KEYS[0]], None),
    "`get_many` of 20 keys": lambda cache: cache.get_many(KEYS[:20]),
    "`get_many` of 200 keys": lambda cache: cache.get_many(KEYS[:200]),
    "`set_many` of 1,000 keys": lambda cache: cache.set_many(RECORDS, None),
    "`keys` that finds 1,000": lambda cache: cache.keys("price:*"),
}
PAUSE_S = 0.002


@contextmanager
def computing_thread() -> Iterator[None]:
    """Keep another thread busy in Python code during a block."""
    has_ended = threading.Event()

    def compute() -> None:
        while not has_ended.is_set():
            sum(number * number for number in range(1000))

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def measure(call: Callable[[Any], object], names: list[str], rounds: int) -> dict[str, float]:
    """Return a call's time on each backend, in milliseconds. It is the mean, since a few long waits make up most of it."""
    times_ms: dict[str, list[float]] = {name: [] for name in names}
    for _ in range(rounds):
        for name in names:
            cache = caches[name]
            time.sleep(PAUSE_S)  # each call then begins right after this thread has got the GIL
            began_s = time.perf_counter()
            call(cache)
            times_ms[name].append((time.perf_counter() - began_s) * 1000)
    return {name: statistics.mean(times_ms[name]) for name in names}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--rounds", type=int, default=40, help="calls of each kind on each backend (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    names = peers.chosen(parser, options.only)
    with Workspace() as workspace, peers.running(names, workspace) as running:
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        for name in names:
            caches[name].set_many(RECORDS, None)
            caches[name].get_many(KEYS)
        with computing_thread():
            results = {title: measure(call, names, options.rounds) for title, call in CALLS.items()}
        if "folder" in running:
            caches["folder"].shutdown()
    print(f"| Mean, ms | {' | '.join(peers.TITLES[name] for name in names)} |\n|---|{'---:|' * len(names)}")
    for title, row in results.items():
        print(f"| {title} | {' | '.join(f'{time_ms:,.1f}' for time_ms in row.values())} |")
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
