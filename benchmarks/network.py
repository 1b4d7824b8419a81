"""Measure the shop's page of ``whole_site.py`` across a network, with about 1 ms per round trip between all hosts.

The site has one host, and each node of a cluster another. Needs Linux, root, and netem or ``vde_switch`` and ``wirefilter``.
Latency is measured with one request per worker, so that none waits in a queue. Pages per processor second are those of the
busiest cache server, which in a cluster is the leader, with many clients at once.
"""

import argparse
import json
import signal
import statistics
import sys
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import hosts, peers, whole_site
from benchmarks.django_setup import configure
from benchmarks.figures import percentile
from benchmarks.servers import Workspace

BACKENDS = "redis,redis-tracking,redis-synced,memcached,node,cluster"
WITHOUT_THREADS = {"redis-tracking"}
"""Pages fail with these backends if many threads share a connection pool."""
IDLE_PROBES = 30


def measure(names: list[str], options: argparse.Namespace) -> dict[str, Any]:
    """Return what delayed the links, the round trips, and the figures of each backend with few and with many clients."""
    with (
        Workspace() as workspace,
        hosts.running(4, workspace.folder("links")) as network,
        peers.running(names, workspace, network.hosts[:3]) as running,
    ):
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        found: dict[str, Any] = {"method": network.method}
        trips_ms = {"idle": [time_ms for _ in range(IDLE_PROBES) for time_ms in network.round_trips_ms()]}
        for phase, clients in (("few clients", options.workers), ("many clients", options.clients)):
            threads = clients // options.workers
            plan = whole_site.Plan(
                "shop", options.workers, threads, clients, options.warm, options.rounds, options.seconds
            )
            served = {name: peer for name, peer in running.items() if threads == 1 or name not in WITHOUT_THREADS}
            with whole_site.warm_sites("gunicorn", served, plan, workspace) as sites, network.probing() as probed_ms:
                found[phase] = whole_site.measure(sites, running, plan)
            trips_ms[phase] = probed_ms
    found["round trip"] = {
        phase: {"median_ms": statistics.median(times_ms), "p99_ms": percentile(times_ms, 0.99)}
        for phase, times_ms in trips_ms.items()
    }
    return found


def show(found: dict[str, Any], clients: int) -> None:
    """Print the round trips and the table."""
    for phase, trip in found["round trip"].items():
        print(f"Round trip by {found['method']}, {phase}: {trip['median_ms']:.2f} ms (p99 {trip['p99_ms']:.2f})")
    print(f"\n| | Median, ms | p99, ms | Requests timed | Pages per processor second, {clients} clients |")
    print(f"|---|{'---:|' * 4}")
    for name, row in found["few clients"].items():
        busy_row = found["many clients"].get(name)
        pages = f"{1e6 / busy_row['server_us']:,.0f}" if busy_row else ""
        print(
            f"| {peers.TITLES[name]} | {row['median_ms']:.1f} | {row['p99_ms']:.1f} | {row['requests']:,} | {pages} |"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--clients", type=int, default=64, help="threads of all workers together (%(default)s)")
    whole_site.add_arguments(parser, workers=2)
    options = parser.parse_args()
    names = peers.chosen(parser, options.only)
    if others := set(names) - set(BACKENDS.split(",")):
        parser.error(f"not measured across a network: {', '.join(sorted(others))}. Choose from {BACKENDS}.")
    if options.clients < 1 or options.clients % options.workers:
        parser.error(f"--clients must be a multiple of --workers, which is {options.workers}.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a server that stayed would keep its namespace
    try:
        found = measure(names, options)
    except hosts.NoNetwork as error:
        sys.exit(str(error))
    show(found, options.clients)
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
