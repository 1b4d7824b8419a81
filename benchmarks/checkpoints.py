"""Measure what checkpoints add to cache writes: a pure cache beside one that holds a non-evictable record.

Turns are long and the table has means, so that the background syncs count. Linux only.
"""

import argparse
import json
import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import data
from benchmarks.django_setup import configure
from benchmarks.servers import Workspace, disk_writes

BACKEND = "django_keyspace.backend.KeyspaceCache"
KEYS = 20_000
TEXT = "x" * 100
CALLS: dict[str, Callable[[Any], object]] = {
    "overwrite 100 bytes": lambda cache: cache.set(f"k{random.randrange(KEYS)}", TEXT, None),
    "set a new session": lambda cache: cache.set(os.urandom(16).hex(), data.SESSION),
    "incr": lambda cache: cache.incr("count"),
}


def measure(call: Callable[[Any], object], rounds: int, count: int) -> dict[str, list[float]]:
    """Return the microseconds and the kilobytes of one call, by alias."""
    totals = {"pure": [0.0, 0.0], "checkpoints": [0.0, 0.0]}
    for turn in range(rounds + 1):
        for alias, total in totals.items():
            cache, began_s, began_bytes = caches[alias], time.process_time(), disk_writes().size_bytes
            for _ in range(count):
                call(cache)
            cache._alias_state.engine.store.sync()  # otherwise the next turn would pay for it
            if turn:  # the first one warms up
                total[0] += (time.process_time() - began_s) * 1e6 / (rounds * count)
                total[1] += (disk_writes().size_bytes - began_bytes) / 1e3 / (rounds * count)
    return totals


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="turns of each cache (%(default)s)")
    parser.add_argument("--writes", type=int, default=5_000, help="writes in a turn (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with Workspace() as workspace:
        aliases: dict[str, dict[str, Any]] = {
            name: {"BACKEND": BACKEND, "LOCATION": workspace.folder(name)} for name in ("pure", "checkpoints")
        }
        durable = aliases["checkpoints"] | {"OPTIONS": {"evictable": False}}
        configure(aliases | {"durable": durable}, workspace.path / "unused.sqlite3")
        caches["durable"].set("kept", 1, None)
        for alias in aliases:
            caches[alias].set_many({"count": 0} | {f"k{number}": TEXT for number in range(KEYS)}, None)
        found = {title: measure(call, options.rounds, options.writes) for title, call in CALLS.items()}
        for alias in aliases:
            caches[alias].shutdown()
    print("| | Processor time, times a pure cache's | kB to disk | kB to disk, pure cache |")
    print("|---|---:|---:|---:|")
    for title, row in found.items():
        (pure_us, pure_kb), (us, kb) = row.values()
        print(f"| {title} | {us / pure_us:.1f} | {kb:.0f} | {pure_kb:.1f} |")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
