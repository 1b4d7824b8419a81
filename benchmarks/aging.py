"""Measure a cache that has been overwritten ten times, beside django-redis: size, latency, disk writes and a cold start.

The temporary folder must be on an otherwise idle disk, since the disk's own counters are read. Linux only.
"""

import argparse
import json
import os
import resource
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

import django
from django.core.cache import caches

from benchmarks.django_setup import configure
from benchmarks.servers import Workspace, disk_writes

Writes = Iterator[tuple[str, bytes]]
Figures = dict[str, float]
FOLDER, REDIS = "Folder", "django-redis"
TURN_WRITES = 500
SETS_PER_SECOND = 50
COLD_SETS = 1_000


def workload(name: str) -> Writes:
    """Yield carts, fragments and large values under new keys.

    "reports" cannot be compressed, and one value in 200 has 100 to 600 kB. "pages" is text, and 15% has around 60 kB.
    """
    draw = Random(1)
    source = draw.randbytes(2**20)
    if name == "pages":
        source = b"".join(file.read_bytes() for file in sorted(Path(django.__path__[0], "db").rglob("*.py")))
    while True:
        share = draw.random()
        kind, size = ("cart", 300) if share < 0.45 else ("page", int(700 * 23 ** draw.random()))
        if name == "pages" and share >= 0.85:
            size = min(int(draw.lognormvariate(11, 0.9)), 2**20)
        elif share >= 0.995:
            size = draw.randrange(100_000, 600_000)
        yield f"{kind}:{draw.randbytes(16).hex()}", source[:size]


def timed_ms(call: Callable[..., object], *arguments: object) -> float:
    began_s = time.perf_counter()
    call(*arguments)
    return (time.perf_counter() - began_s) * 1000


def age(aliases: list[str], writes: Writes, total_bytes: int) -> dict[str, Figures]:
    """Write to the caches in turns, and read one value in four back. Return the times of the second half."""
    times: dict[tuple[str, str], list[float]] = {(alias, call): [] for alias in aliases for call in ("get", "set")}
    while total_bytes > 0:
        turn = list(islice(writes, TURN_WRITES))
        total_bytes -= sum(len(value) for _, value in turn)
        for alias in aliases:
            cache = caches[alias]
            times[alias, "set"] += [timed_ms(cache.set, *write) for write in turn]
            times[alias, "get"] += [timed_ms(cache.get, key) for key, _ in turn[::4]]
    found: dict[str, Figures] = {alias: {} for alias in aliases}
    for (alias, call), all_ms in times.items():
        late = sorted(all_ms[len(all_ms) // 2 :])
        found[alias][f"`{call}`, mean, ms"] = fmean(late)
        found[alias][f"`{call}`, p99.9, ms"] = late[len(late) * 999 // 1000]
        found[alias][f"`{call}`, worst, ms"] = late[-1]
    return found


def disk_load(cache: Any, writes: Writes, seconds: int) -> Figures:
    """Write at a site's pace, and return what reaches the disk."""
    os.sync()
    before, began_s, set_bytes = disk_writes(), time.monotonic(), 0
    for number, (key, value) in enumerate(islice(writes, seconds * SETS_PER_SECOND)):
        time.sleep(max(began_s + number / SETS_PER_SECOND - time.monotonic(), 0))
        cache.set(key, value)
        set_bytes += len(value)
    os.sync()
    after = disk_writes()
    return {
        "Disk writes per second": (after.operations - before.operations) / seconds,
        "Bytes to disk per byte set": (after.size_bytes - before.size_bytes) / set_bytes,
    }


def cold_start(cache: Any, folder: Path, writes: Writes) -> Figures:
    """Drop the store from memory, as a reboot does, and measure the first calls."""

    def cost(call: Callable[..., object], *arguments: object) -> tuple[float, int]:
        reads = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
        return timed_ms(call, *arguments), resource.getrusage(resource.RUSAGE_THREAD).ru_majflt - reads

    cache.set("rate", 7)
    cache.shutdown()
    os.sync()
    for path in folder.iterdir():
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    get_ms, get_reads = cost(cache.get, "rate")
    sets = [cost(cache.set, *write) for write in islice(writes, COLD_SETS)]
    return {
        "Cold: first `get`, ms": get_ms,
        "Cold: first `get`, disk reads": get_reads,
        "Cold: worst `set`, ms": max(ms for ms, _ in sets),
        "Cold: worst `set`, disk reads": max(reads for _, reads in sets),
    }


def start_redis(workspace: Workspace, max_bytes: int) -> dict[str, Any]:
    """Start a Redis that evicts and syncs its log once a second, and return its alias."""
    flags = f"--bind 127.0.0.1 --maxmemory {max_bytes} --maxmemory-policy allkeys-lru --appendonly yes".split()
    server = workspace.start_server("redis", lambda port: ["redis-server", "--port", str(port), "--save", "", *flags])
    return {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://127.0.0.1:{server.port}"}


def measure(workspace: Workspace, options: argparse.Namespace) -> dict[str, Figures]:
    max_bytes, folder, writes = options.megabytes * 2**20, workspace.folder("cache"), workload(options.workload)
    backend = "django_keyspace.backend.KeyspaceCache"
    aliases: dict[str, Any] = {FOLDER: {"BACKEND": backend, "LOCATION": folder, "OPTIONS": {"max_bytes": max_bytes}}}
    if shutil.which("redis-server") and find_spec("django_redis"):
        aliases[REDIS] = start_redis(workspace, max_bytes)
    configure({name: alias | {"TIMEOUT": 86_400} for name, alias in aliases.items()}, workspace.path / "unused.sqlite3")
    found = age(list(aliases), writes, options.turnovers * max_bytes)
    status = caches[FOLDER].status()
    found[FOLDER]["File, times `max_bytes`"] = status["file_bytes"] / max_bytes
    found[FOLDER]["Data, times `max_bytes`"] = status["used_bytes"] / max_bytes
    for alias in aliases:
        found[alias] |= disk_load(caches[alias], writes, options.seconds)
    found[FOLDER] |= cold_start(caches[FOLDER], folder, writes)
    caches[FOLDER].shutdown()
    return found


def cell(figure: float | None) -> str:
    return "" if figure is None else f"{figure:,.{0 if figure >= 10 else 2}f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workload", choices=["reports", "pages"], default="reports", help="(%(default)s)")
    parser.add_argument("--megabytes", type=int, default=256, help="size of each cache, in MiB (%(default)s)")
    parser.add_argument("--turnovers", type=int, default=10, help="how often to write that much (%(default)s)")
    parser.add_argument("--seconds", type=int, default=60, help="how long to count disk writes (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    with Workspace() as workspace:
        found = measure(workspace, options)
    print(f"| | {' | '.join(found)} |\n|---|{'---:|' * len(found)}")
    for title in found[FOLDER]:
        print(f"| {title} | {' | '.join(cell(figures.get(title)) for figures in found.values())} |")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
