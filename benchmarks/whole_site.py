"""Measure a whole site under gunicorn and uvicorn: requests a second, p99 latency, memory, and processor time.

The views are in ``site_app.py``. Each backend has its own workers, and the backends take turns in each round. The load generator
opens a connection for each request and sends no cookies. Linux only.
"""

from __future__ import annotations

import argparse
import json
import selectors
import socket
import statistics
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import data, peers, shop
from benchmarks.django_setup import configure
from benchmarks.figures import percentile
from benchmarks.servers import Server, ServerFailed, Workspace, used_ns

BACKENDS = "folder,local,request,node,cluster-local,cluster-request,cluster,memcached,vcache,redis"
CONCURRENCY = 16
TIMEOUT_S = 60


@dataclass
class Site:
    """A running web server, and what was measured of it."""

    server: Server
    workers: set[int] = field(default_factory=set)
    rates: list[float] = field(default_factory=list)
    latencies_ms: list[float] = field(default_factory=list)
    processor_us: list[float] = field(default_factory=list)
    server_us: list[float] = field(default_factory=list)


def serve(kind: str, name: str, peer: peers.Peer, workers: int, workspace: Workspace) -> Site:
    """Start gunicorn with sync workers, or uvicorn."""

    def command(port: int) -> list[str]:
        start = [
            "env",
            f"BENCHMARK_CACHE={json.dumps(peer.settings)}",
            sys.executable,
            "-m",
            kind,
            f"--workers={workers}",
        ]
        if kind == "gunicorn":
            return [*start, f"--bind=127.0.0.1:{port}", "--no-control-socket", "benchmarks.site_app:wsgi"]
        return [*start, "--host=127.0.0.1", f"--port={port}", "--no-access-log", "benchmarks.site_app:asgi"]

    return Site(workspace.start_server(f"{kind}-{name}", command))


def load(page: str, site: Site, seconds: float) -> list[float]:
    """Keep :data:`CONCURRENCY` requests in flight for a while. Returns their latencies in milliseconds."""
    request = f"GET /{page} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n".encode()
    latencies_ms, ends_s = [], time.monotonic() + seconds
    with selectors.DefaultSelector() as selector:

        def send() -> None:
            began_s, connection = time.monotonic(), socket.socket()
            connection.connect(("127.0.0.1", site.server.port))
            connection.sendall(request)
            selector.register(connection, selectors.EVENT_READ, (connection, began_s, bytearray()))

        for _ in range(CONCURRENCY):
            send()
        while selector.get_map():
            ready = selector.select(TIMEOUT_S)
            if not ready:
                raise ServerFailed(f"{site.server.name} did not answer within {TIMEOUT_S} s")
            for key, _ in ready:
                connection, began_s, response = key.data
                if piece := connection.recv(65_536):
                    response += piece
                    continue
                selector.unregister(connection)
                connection.close()
                if response[9:12] != b"200":
                    raise ServerFailed(f"{site.server.name} answered {bytes(response[:100])!r}")
                site.workers.add(int(response.rpartition(b"pid=")[2].partition(b";")[0]))
                latencies_ms.append((time.monotonic() - began_s) * 1000)
                if time.monotonic() < ends_s:
                    send()
    return latencies_ms


def worker_megabytes(pid: int) -> float:
    """Return the proportional set size of a process: pages that it shares count in part."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) / 1000 for line in lines if line.startswith("Pss:"))


def measure(
    kind: str, running: dict[str, peers.Peer], options: argparse.Namespace, workspace: Workspace
) -> dict[str, dict[str, float]]:
    """Return the figures of each backend under one web server."""
    sites = {name: serve(kind, name, peer, options.workers, workspace) for name, peer in running.items()}
    page = f"{kind}/{options.page}"
    for name, site in sites.items():
        caches[name].set_many(shop.RECORDS if options.page == "shop" else {}, None)
        caches[name].set_many({"session": data.SESSION, "fragment": data.html(4_000), "count": 0, **data.ROWS}, None)
        give_up_s = time.monotonic() + TIMEOUT_S
        while len(site.workers) < options.workers and time.monotonic() < give_up_s:
            load(page, site, options.seconds / 4)
        load(page, site, options.seconds)  # fills the workers' read caches
    for _ in range(options.rounds):
        for name, site in sites.items():
            servers_ns = {pid: used_ns(pid) for pid in running[name].pids}
            pids = (*site.workers, *running[name].pids)
            began_s, began_ns = time.monotonic(), sum(map(used_ns, pids))
            latencies_ms = load(page, site, options.seconds)
            site.rates.append(len(latencies_ms) / (time.monotonic() - began_s))
            site.processor_us.append((sum(map(used_ns, pids)) - began_ns) / len(latencies_ms) / 1000)
            busiest_ns = max((used_ns(pid) - before for pid, before in servers_ns.items()), default=0)
            site.server_us.append(busiest_ns / len(latencies_ms) / 1000)
            site.latencies_ms += latencies_ms
    found = {
        name: {
            "requests_per_s": statistics.median(site.rates),
            "p99_ms": percentile(site.latencies_ms, 0.99),
            "worker_mb": statistics.mean(map(worker_megabytes, site.workers)),
            "processor_us": statistics.median(site.processor_us),
            "server_us": statistics.median(site.server_us),
        }
        for name, site in sites.items()
    }
    for site in sites.values():
        workspace.stop(site.server)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--servers", nargs="+", choices=("gunicorn", "uvicorn"), default=["gunicorn", "uvicorn"])
    parser.add_argument("--page", choices=("shop", "small"), default="shop", help="the view (%(default)s)")
    parser.add_argument("--workers", type=int, default=4, help="processes of each site (%(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each backend (%(default)s)")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a turn (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    with Workspace() as workspace, peers.running(peers.chosen(parser, options.only), workspace) as running:
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        found = {kind: measure(kind, running, options, workspace) for kind in options.servers}
        for name in {"folder", "full"} & set(running):
            caches[name].shutdown()
    for kind, rows in found.items():
        print(
            f"\n| {kind} | Requests/s | p99, ms | MB per worker | All processes, µs | Busiest server, µs |\n|---|{'---:|' * 5}"
        )
        for name, row in rows.items():
            print(f"| {peers.TITLES[name]} | {' | '.join(f'{figure:,.0f}' for figure in row.values())} |")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
