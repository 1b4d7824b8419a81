"""Measure what a page costs a site with hundreds of workers: the bytes that it receives, and processor time.

The workers are processes that take turns, eight at a time, as behind a load balancer. Each needs about 20 MB. The page makes
twelve reads, and counts the visit in some rate limits, each by ``add`` and then ``incr``. Server time is that of the busiest
server, which in a cluster is the leader. Latency is measured with one page at a time. Linux only.
"""

import argparse
import hashlib
import json
import os
import random
import resource
import signal
import socket
import statistics
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import cycle, islice
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)
    sys.path.insert(0, os.environ.get("BENCHMARKED_SOURCE", sys.path[0]))

from django.core.cache import caches
from django.core.signals import request_finished, request_started

from benchmarks import peers
from benchmarks.django_setup import configure
from benchmarks.servers import Workspace, used_ns
from benchmarks.workers import forked_workers

BACKENDS = "redis,redis-synced,cluster"
AT_ONCE = 8
SETTINGS = [f"setting:{number}" for number in range(11)]
PRODUCTS = [f"product:{number}" for number in range(20)]
COLUMNS = {
    "bytes": "Bytes received",
    "server_us": "Server time, µs",
    "worker_us": "Worker time, µs",
    "median_ms": "Median, ms",
}
_BYTES_RECEIVED = struct.Struct("128xQ")  # in Linux's tcp_info
Figures = dict[str, float]


class Page(NamedTuple):
    """A request for a worker."""

    alias: str
    writes: int
    visitors: int

    def serve(self) -> None:
        """Make the page's calls. A miss raises an error."""
        cache, visitor = caches[self.alias], random.randrange(self.visitors)
        request_started.send(None)
        if not all(map(cache.get, SETTINGS)) or len(cache.get_many(PRODUCTS)) < len(PRODUCTS):
            raise KeyError(f"{self.alias} has lost a value")
        for limit in range(self.writes):
            key = "limit:" + hashlib.sha256(f"{limit}:{visitor}".encode()).hexdigest()
            if not cache.add(key, 1, 3600):
                cache.incr(key)
        request_finished.send(None)


def received_bytes() -> int:
    """Return how much this process's open TCP connections have received."""
    total = 0
    for descriptor in [int(file.name) for file in Path("/proc/self/fd").iterdir() if file.is_socket()]:
        with suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
            (count,) = _BYTES_RECEIVED.unpack(
                connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size)
            )
            total += count
    return total


def answer(page: Page | None) -> int:
    """Answer a page with its processor time, and None with the bytes received."""
    if page is None:
        return received_bytes()
    began_ns = time.process_time_ns()
    page.serve()
    return time.process_time_ns() - began_ns


def ask(workers: Iterator[Connection], page: Page | None, count: int) -> int:
    """Send a request to the next workers, and return the sum of their answers."""
    busy, total = deque[Connection](), 0
    for pipe in islice(workers, count):
        if len(busy) == AT_ONCE:
            total += busy.popleft().recv()
        pipe.send(page)
        busy.append(pipe)
    return total + sum(pipe.recv() for pipe in busy)


def take_turn(workers: Iterator[Connection], page: Page, peer: peers.Peer, pages: int) -> Figures:
    """Return the times of one turn, per page."""
    began_ns = {pid: used_ns(pid) for pid in peer.pids}
    worker_ns = ask(workers, page, pages)
    server_ns = max((used_ns(pid) - began_ns[pid] for pid in peer.pids), default=0)
    times_ms = []
    for _ in range(pages // 20 + 1):
        began_s = time.perf_counter()
        ask(workers, page, 1)
        times_ms.append((time.perf_counter() - began_s) * 1000)
    return {
        "server_us": server_ns / 1000 / pages,
        "worker_us": worker_ns / 1000 / pages,
        "median_ms": statistics.median(times_ms),
    }


def run_site(name: str, options: argparse.Namespace) -> None:
    """Start a backend and its workers. For each line of input, print the figures of a turn."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Workspace() as workspace, peers.running([name], workspace) as running:
        configure({name: running[name].settings}, workspace.path / "unused.sqlite3")
        caches[name].set_many({key: {"id": 1, "title": "t" * 60} for key in SETTINGS + PRODUCTS}, None)
        page = Page(name, options.writes, options.visitors)
        page.serve()
        with forked_workers(options.workers, answer) as pipes:
            workers = cycle(pipes)
            ask(workers, page, 2 * options.workers)
            had_bytes = ask(workers, None, options.workers)
            ask(workers, page, options.workers)
            traffic = {"bytes": (ask(workers, None, options.workers) - had_bytes) / options.workers}
            for _ in sys.stdin:
                print(json.dumps(traffic | take_turn(workers, page, running[name], options.pages)), flush=True)


def measure(names: list[str], options: argparse.Namespace) -> dict[str, Figures]:
    """Return the medians by title. Each site is a process of its own, so that it can run another release."""
    subjects = {peers.TITLES[name]: (name, {}) for name in names}
    if options.beside:
        source = {"BENCHMARKED_SOURCE": str(options.beside.resolve())}
        ours = [name for name in names if name.startswith(("node", "cluster"))]
        subjects |= {f"{peers.TITLES[name]}, {options.beside.name}": (name, source) for name in ours}
    turns: dict[str, list[Figures]] = {title: [] for title in subjects}
    with ExitStack() as stack:
        sites = {}
        for _ in range(options.rounds + 1):  # the first one warms up
            for title, (name, variables) in subjects.items():
                if title not in sites:
                    command = [sys.executable, __file__, *sys.argv[1:], f"--site={name}"]
                    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
                    sites[title] = stack.enter_context(subprocess.Popen(command, env=os.environ | variables, **pipes))
                print(file=sites[title].stdin, flush=True)
                turns[title].append(json.loads(sites[title].stdout.readline() or sys.exit(f"{title} has failed.")))
    return {
        title: {column: statistics.median(turn[column] for turn in each[1:]) for column in COLUMNS}
        for title, each in turns.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--workers", type=int, default=400, help="processes of each backend (%(default)s)")
    parser.add_argument("--writes", type=int, default=2, help="rate limits of a page (%(default)s)")
    parser.add_argument("--visitors", type=int, default=10**6, help="with few, most adds are refused (%(default)s)")
    parser.add_argument("--pages", type=int, default=80, help="pages in a turn (%(default)s)")
    parser.add_argument("--rounds", type=int, default=40, help="turns of each backend (%(default)s)")
    parser.add_argument("--beside", type=Path, metavar="CLONE", help="also measure the release in this folder")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    parser.add_argument("--site", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.beside and not (options.beside / "django_keyspace").is_dir():
        parser.error(f"--beside: {options.beside} is not a clone of this repository.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, and removes their files
    if options.site:
        run_site(options.site, options)
        return
    found = measure(peers.chosen(parser, options.only), options)
    print(f"| Per page | {' | '.join(COLUMNS.values())} |\n|---|{'---:|' * len(COLUMNS)}")
    for title, row in found.items():
        cells = (f"{figure:,.{1 if column == 'median_ms' else 0}f}" for column, figure in row.items())
        print(f"| {title} | {' | '.join(cells)} |")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
