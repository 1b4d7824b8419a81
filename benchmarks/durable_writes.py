"""Measure what a write costs that is on the disk when it returns, and what such writes cost a busy cache in the same folder.

All stores keep their files in memory, and each of their syncs is delayed, so the result does not depend on this machine's disk.
For a real disk, pass ``--folder DIR --sync-ms 0``. Needs Linux and a C compiler.
"""

import argparse
import itertools
import json
import multiprocessing
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import peers
from benchmarks.django_setup import configure
from benchmarks.figures import median
from benchmarks.measures import WrongAnswer
from benchmarks.servers import Workspace
from benchmarks.slow_syncs import COMPILER, SlowSyncs
from django_keyspace.backend import DurableCache, KeyspaceCache
from django_keyspace.node.process import free_ports

TITLES = {
    "folder": "Folder",
    "folder-commit": 'Folder, `"durability": "commit"`',
    "node": "Node",
    "port": "Node, Redis port",
    "sqlite": "SQLite, WAL, `synchronous=full`",
    "redis": "Redis, `appendfsync always`",
}
NEIGHBOURS = {
    "Nothing": None,
    "Durable records, not written": 0.0,
    "20 durable writes a second": 20.0,
    "Durable writes without a pause": float("inf"),
}
"""What shares the busy cache's folder, as durable writes a second."""
VALUE = "s" * 400
PAGE = "p" * 2000
CACHE_KEYS = 5000
WRITES_ALONE = 20
PIPELINE_WRITES = 100
NON_EVICTABLE = {"OPTIONS": {"evictable": False}}


class Subject(NamedTuple):
    """A store that writes one key, writes many keys in one round trip or transaction, and reads one."""

    write: Callable[[str], object]
    write_many: Callable[[list[str]], object]
    read: Callable[[str], object]


class Cost(NamedTuple):
    """The time and the syncs of one write, and of one pipeline."""

    alone_ms: float
    alone_syncs: float
    pipeline_ms: float
    pipeline_syncs: float


def cache_subject(cache: KeyspaceCache) -> Subject:
    def write_many(keys: list[str]) -> None:
        with cache.batch() as batch:
            for key in keys:
                batch.set(key, VALUE, None)

    return Subject(lambda key: cache.set(key, VALUE, None), write_many, cache.get)


def redis_subject(port: int) -> Subject:
    import redis

    client = redis.Redis("127.0.0.1", port, decode_responses=True)

    def write_many(keys: list[str]) -> None:
        pipeline = client.pipeline(transaction=False)
        for key in keys:
            pipeline.set(key, VALUE)
        pipeline.execute()

    return Subject(lambda key: client.set(key, VALUE), write_many, client.get)


def sqlite_subject(path: Path) -> Subject:
    database = sqlite3.connect(path)
    database.executescript(
        "PRAGMA journal_mode=wal; PRAGMA synchronous=full; CREATE TABLE t (k TEXT PRIMARY KEY, v TEXT)"
    )

    def write_many(keys: list[str]) -> None:
        with database:
            database.executemany("INSERT INTO t VALUES (?, ?)", [(key, VALUE) for key in keys])

    def read(key: str) -> object:
        return database.execute("SELECT v FROM t WHERE k = ?", [key]).fetchone()[0]

    return Subject(lambda key: write_many([key]), write_many, read)


def make_subject(name: str, workspace: Workspace, stack: ExitStack) -> Subject:
    if name == "folder":
        return cache_subject(KeyspaceCache(str(workspace.folder(name)), NON_EVICTABLE))
    if name == "folder-commit":
        return cache_subject(DurableCache(str(workspace.folder(name)), {"OPTIONS": {"durability": "commit"}}))
    if name == "sqlite":
        return sqlite_subject(workspace.folder(name) / "db.sqlite3")
    if name == "redis":
        return redis_subject(peers.redis_server(workspace, name, "--appendonly", "yes", "--appendfsync", "always").port)
    (port,) = free_ports(1)
    settings = peers.start_nodes(name, workspace, stack, flags=[f"--redis=127.0.0.1:{port}"]).settings
    if name == "port":
        return redis_subject(port)
    return cache_subject(KeyspaceCache(settings["LOCATION"], {"OPTIONS": settings["OPTIONS"] | {"evictable": False}}))


def syncs_so_far() -> int:
    return os.path.getsize(os.environ["SYNC_COUNT_FILE"])


def timed(work: Callable[[], object]) -> tuple[float, int]:
    """Return the milliseconds and the syncs that some work takes."""
    syncs_before = syncs_so_far()
    began_s = time.perf_counter()
    work()
    return (time.perf_counter() - began_s) * 1000, syncs_so_far() - syncs_before


def measure_round(name: str, subject: Subject, number: int) -> Cost:
    keys = [f"{number}:{index}" for index in range(WRITES_ALONE + PIPELINE_WRITES)]
    writes = [timed(lambda key=key: subject.write(key)) for key in keys[:WRITES_ALONE]]
    pipeline = timed(lambda: subject.write_many(keys[WRITES_ALONE:]))
    if any(subject.read(key) != VALUE for key in keys):
        raise WrongAnswer(f"{name} lacks some of the writes.")
    return Cost(*map(median, zip(*writes, strict=True)), *pipeline)


def print_costs(names: list[str], workspace: Workspace, rounds: int) -> None:
    """Give each store one turn in each round, so that a change in the machine's speed affects all alike."""
    costs: dict[str, list[Cost]] = {name: [] for name in names}
    with ExitStack() as stack:
        subjects = {name: make_subject(name, workspace, stack) for name in names}
        for number, name in itertools.product(range(rounds), names):
            costs[name].append(measure_round(name, subjects[name], number))
    print(f"| | One write, ms | Syncs | A pipeline of {PIPELINE_WRITES}, ms | Syncs |")
    print("|---|---:|---:|---:|---:|")
    for name, rounds_of_store in costs.items():
        cost = Cost(*map(median, zip(*rounds_of_store, strict=True)))
        alone = f"{cost.alone_ms:.1f} | {cost.alone_syncs:.0f}"
        print(f"| {TITLES[name]} | {alone} | {cost.pipeline_ms:.1f} | {cost.pipeline_syncs:.0f} |")


def write_durably(folder: str, per_second: float, is_over: Any) -> None:
    """Be the busy cache's neighbour, in another process."""
    records = KeyspaceCache(folder, NON_EVICTABLE)
    for number in itertools.count():
        records.set(f"session:{number % CACHE_KEYS}", VALUE, None)
        if is_over.wait(1 / per_second):
            break
    records.shutdown()


def measure_busy_cache(folder: str, per_second: float | None, duration_s: float) -> tuple[float, float]:
    """Set values without a pause. Returns the sets a second, and the milliseconds that 99% of them stay below."""
    cache = KeyspaceCache(folder, {})
    if per_second is not None:
        KeyspaceCache(folder, NON_EVICTABLE).set("session", VALUE, None)
    forking = multiprocessing.get_context("fork")
    is_over = forking.Event()
    neighbour = forking.Process(target=write_durably, args=(folder, per_second, is_over))
    if per_second:
        neighbour.start()
    times_s = []
    try:
        ends_s = time.perf_counter() + duration_s
        while (began_s := time.perf_counter()) < ends_s:
            cache.set(f"page:{len(times_s) % CACHE_KEYS}", PAGE)
            times_s.append(time.perf_counter() - began_s)
    finally:
        is_over.set()
        if per_second:
            neighbour.join()
        cache.shutdown()
    if neighbour.exitcode:
        raise WrongAnswer("The durable writer has failed.")
    return len(times_s) / duration_s, sorted(times_s)[len(times_s) * 99 // 100] * 1000


def print_busy_cache(workspace: Workspace, rounds: int, duration_s: float) -> None:
    figures: dict[str, list[tuple[float, float]]] = {title: [] for title in NEIGHBOURS}
    for _, (index, title) in itertools.product(range(rounds), enumerate(NEIGHBOURS)):
        figures[title].append(measure_busy_cache(str(workspace.path / f"busy-{index}"), NEIGHBOURS[title], duration_s))
    medians = {title: tuple(map(median, zip(*turns, strict=True))) for title, turns in figures.items()}
    print("| The cache shares its folder with | Sets a second | Relative | 99% take less than, ms |")
    print("|---|---:|---:|---:|")
    for title, (per_second, slow_ms) in medians.items():
        print(f"| {title} | {per_second:,.0f} | {per_second / medians['Nothing'][0]:.2f} | {slow_ms:.2f} |")


def measure(options: dict[str, Any]) -> None:
    """Print both tables. This process, and the servers that it starts, have the delayed syncs."""
    with Workspace(Path(options["folder"])) as workspace:
        configure({}, workspace.path / "unused.sqlite3")
        print_costs(options["names"], workspace, options["rounds"])
        print()
        print_busy_cache(workspace, options["rounds"], options["seconds"])


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, and removes their files
    if sys.argv[1:2] == ["--measure"]:
        measure(json.loads(sys.argv[2]))
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(TITLES), help="these stores (%(default)s)")
    parser.add_argument("--sync-ms", type=float, default=2, help="how much longer each sync takes (%(default)s)")
    parser.add_argument("--folder", default="/dev/shm", help="where the stores keep their files (%(default)s)")
    parser.add_argument("--rounds", type=int, default=7, help="turns of each store (%(default)s)")
    parser.add_argument("--seconds", type=float, default=2, help="of each turn of the busy cache (%(default)s)")
    options = parser.parse_args()
    names = options.only.split(",")
    if unknown := set(names) - set(TITLES):
        parser.error(f"unknown stores: {', '.join(sorted(unknown))}. Choose from {', '.join(TITLES)}.")
    if options.rounds < 1 or options.sync_ms < 0 or options.seconds <= 0:
        parser.error("--rounds must be at least 1, --sync-ms at least 0, and --seconds more than 0.")
    if sys.platform != "linux" or shutil.which(COMPILER) is None:
        parser.error("this benchmark needs Linux and a C compiler.")
    if "redis" in names and (reason := peers.missing("redis")):
        print(f"Redis is left out: {reason}", file=sys.stderr)
        names.remove("redis")
    # A folder and SQLite sync in the measuring process, so that has to start with the delayed syncs too.
    with Workspace() as workspace, SlowSyncs(workspace.folder("disk"), options.sync_ms).for_new_processes():
        command = [sys.executable, __file__, "--measure", json.dumps(vars(options) | {"names": names})]
        with subprocess.Popen(command) as measuring:
            try:
                sys.exit(measuring.wait())
            finally:
                measuring.terminate()


if __name__ == "__main__":
    main()
