"""Measure the README's view, ``incr`` and then ``get_many``, while more and more workers call it without a pause.

The workers are processes that share one counter. They make the view's cache calls between Django's request signals, without
HTTP. Server time is the processor time of the busiest server, which in a cluster is the leader. Linux only.
"""

import argparse
import json
import signal
import sys
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches
from django.core.signals import request_finished, request_started

from benchmarks import peers
from benchmarks.django_setup import configure
from benchmarks.figures import median, percentile
from benchmarks.measures import WrongAnswer
from benchmarks.servers import Workspace, used_ns
from benchmarks.workers import forked_workers
from django_keyspace.backend import KeyspaceCache

BACKENDS = "cluster,redis,redis-synced"
TITLES = peers.TITLES | {"redis-synced": "Synced Redis"}
SEATS = {"seat:a1": "free", "seat:a2": "free"}


class Turn(NamedTuple):
    """Asks a worker to serve views until a moment on the monotonic clock, which all processes share."""

    alias: str
    end_at_s: float


class Row(NamedTuple):
    """A backend, and how many of its workers are busy."""

    alias: str
    worker_count: int


class Figures(NamedTuple):
    """The result of a turn, or the medians of several."""

    views_per_s: float
    median_ms: float
    p99_ms: float
    server_us: float


def serve_views(turn: Turn) -> list[float]:
    """Serve at least one view, and return the milliseconds that each waited for its two calls."""
    cache = caches[turn.alias]
    # Other backends lack these arguments, so the counter is created before the turn.
    arguments = {"default": 0, "timeout": None} if isinstance(cache, KeyspaceCache) else {}
    keys = list(SEATS)
    waits_ms: list[float] = []
    while not waits_ms or time.monotonic() < turn.end_at_s:
        request_started.send(None)
        began_s = time.monotonic()
        cache.incr("visits", **arguments)
        seats = cache.get_many(keys)
        waits_ms.append((time.monotonic() - began_s) * 1000)
        request_finished.send(None)
        if seats != SEATS:
            raise WrongAnswer(f"{turn.alias} returned {seats} instead of {SEATS}.")
    return waits_ms


def take_turn(alias: str, peer: peers.Peer, workers: list[Connection], seconds: float) -> Figures:
    """Keep these workers busy for some seconds, and check that each view was counted once."""
    cache = caches[alias]
    cache.set_many({"visits": 0, **SEATS}, timeout=None)

    began_ns = {pid: used_ns(pid) for pid in peer.pids}
    began_s = time.monotonic()
    for worker in workers:
        worker.send(Turn(alias, began_s + seconds))
    waits_ms = []
    for worker in workers:
        waits_ms.extend(worker.recv())
    elapsed_s = time.monotonic() - began_s
    server_ns = max((used_ns(pid) - began_ns[pid] for pid in peer.pids), default=0)

    views = len(waits_ms)
    visits = cache.get("visits")
    if visits != views:
        raise WrongAnswer(f"{alias} counted {visits} visits for {views} views.")
    return Figures(
        views_per_s=views / elapsed_s,
        median_ms=median(waits_ms),
        p99_ms=percentile(waits_ms, 0.99),
        server_us=server_ns / 1000 / views,
    )


def take_rounds(running: dict[str, peers.Peer], options: argparse.Namespace) -> dict[Row, list[Figures]]:
    """Give each row one turn in each round, so that a change in the machine's speed affects all rows alike."""
    rows = [Row(alias, count) for count in options.workers for alias in running]
    turns: dict[Row, list[Figures]] = {row: [] for row in rows}
    with ExitStack() as stack:
        # Each backend has its own workers, because the end of a request closes every cache that a process has used.
        workers = {alias: stack.enter_context(forked_workers(max(options.workers), serve_views)) for alias in running}
        for alias, peer in running.items():
            take_turn(alias, peer, workers[alias], options.seconds)  # connects and warms up
        for number in range(1, options.rounds + 1):
            for row in rows:
                busy = workers[row.alias][: row.worker_count]
                turns[row].append(take_turn(row.alias, running[row.alias], busy, options.seconds))
            rows.reverse()  # no row always follows the same other one
            print(f"round {number} of {options.rounds}", file=sys.stderr)
    return turns


def measure(names: list[str], options: argparse.Namespace) -> dict[Row, list[Figures]]:
    """Start the backends, and return the turns of each row."""
    with Workspace() as workspace, ExitStack() as stack:
        running: dict[str, peers.Peer] = {}
        for name in names:
            running |= stack.enter_context(peers.running([name], workspace))
        configure({alias: peer.settings for alias, peer in running.items()}, workspace.path / "unused.sqlite3")
        return take_rounds(running, options)


def print_table(found: dict[Row, list[Figures]]) -> None:
    """Print the medians of each row's turns as Markdown."""
    print("| Workers | Cache | Views/s | Median wait, ms | p99, ms | Server time per view, µs |")
    print("|---:|---|---:|---:|---:|---:|")
    for row, turns in found.items():
        columns = zip(*turns, strict=True)
        medians = Figures(*map(median, columns))
        print(
            f"| {row.worker_count} | {TITLES[row.alias]} | {medians.views_per_s:,.0f} "
            f"| {medians.median_ms:.2f} | {medians.p99_ms:.1f} | {medians.server_us:,.0f} |"
        )


def write_turns(found: dict[Row, list[Figures]], path: Path) -> None:
    """Write the figures of every turn as JSON."""
    records = []
    for row, turns in found.items():
        records.append({**row._asdict(), "turns": [turn._asdict() for turn in turns]})
    path.write_text(json.dumps(records, indent=1))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 8, 64], help="numbers of busy workers (1 8 64)")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a turn (%(default)s)")
    parser.add_argument("--rounds", type=int, default=11, help="turns of each row (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures of every turn to this file")
    options = parser.parse_args()
    if min(options.rounds, *options.workers) < 1:
        parser.error("--rounds and --workers must be at least 1.")
    names = peers.chosen(parser, options.only)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, and removes their files
    found = measure(names, options)
    print_table(found)
    if options.json:
        write_turns(found, options.json)


if __name__ == "__main__":
    main()
