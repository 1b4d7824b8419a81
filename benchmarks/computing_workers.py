"""Measure workers whose views compute: pages a second, p99, and the share of the time for which a folder is locked.

The page is the catalog of ``site_app.py``. It runs in gunicorn's threads, and under uvicorn as a sync and as an async view.

Threads take the GIL from each other only while the machine has a free processor. So start fewer workers than it has
processors, and run nothing else. Linux only.
"""

import argparse
import fcntl
import json
import random
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import peers, whole_site
from benchmarks.django_setup import configure
from benchmarks.servers import Workspace

BACKENDS = "folder,local,node,redis"
SETUPS = {
    "gthread": ("gunicorn", "catalog"),
    "uvicorn, sync view": ("uvicorn", "catalog"),
    "uvicorn, async view": ("uvicorn", "async-catalog"),
}
SAMPLE_PAUSE_S = 0.005


@contextmanager
def sampled_lock(folder: str) -> Iterator[list[bool]]:
    """Try a folder's writer lock at random moments during a block. The list says for each moment whether it was held."""
    samples: list[bool] = []
    has_ended = threading.Event()

    def sample() -> None:
        with Path(folder, "keyspace.lock").open() as lock:
            while not has_ended.wait(random.expovariate(1 / SAMPLE_PAUSE_S)):
                try:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    samples.append(True)
                else:
                    fcntl.flock(lock, fcntl.LOCK_UN)
                    samples.append(False)

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield samples
    finally:
        has_ended.set()
        sampler.join()


def measure_locked_share(site: whole_site.Site, folder: str, plan: whole_site.Plan) -> float:
    """Return the share of the time for which the folder is locked. It has a turn of its own, since sampling takes time too."""
    with sampled_lock(folder) as samples:
        whole_site.load(site, plan.concurrency, plan.rounds * plan.seconds)
    return sum(samples) / max(len(samples), 1)


def measure(
    server: str, plan: whole_site.Plan, running: dict[str, peers.Peer], workspace: Workspace
) -> dict[str, dict[str, float]]:
    """Return the figures of each backend under one server."""
    with whole_site.warm_sites(server, running, plan, workspace) as sites:
        rows = whole_site.measure(sites, running, plan)
        if "folder" in sites:
            folder = running["folder"].settings["LOCATION"]
            rows["folder"]["locked_share"] = measure_locked_share(sites["folder"], folder, plan)
    return rows


def print_table(setup: str, rows: dict[str, dict[str, float]]) -> None:
    print(f"\n| {setup} | Pages/s | Median, ms | p99, ms | Locked |\n|---|{'---:|' * 4}")
    for name, row in rows.items():
        locked = f"{row['locked_share']:.1%}" if "locked_share" in row else ""
        cells = [f"{row[column]:,.0f}" for column in ("requests_per_s", "median_ms", "p99_ms")]
        print(f"| {peers.TITLES[name]} | {' | '.join(cells)} | {locked} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=BACKENDS, help="these backends (%(default)s)")
    parser.add_argument("--servers", nargs="+", choices=("gunicorn", "uvicorn"), default=["gunicorn", "uvicorn"])
    parser.add_argument("--threads", type=int, default=8, help="requests in flight for each worker (%(default)s)")
    whole_site.add_arguments(parser, workers=1)
    parser.set_defaults(warm=100, seconds=2)
    options = parser.parse_args()
    results = {}
    with Workspace() as workspace, peers.running(peers.chosen(parser, options.only), workspace) as running:
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        for setup, (server, page) in SETUPS.items():
            if server not in options.servers:
                continue
            plan = whole_site.Plan(
                page=page,
                workers=options.workers,
                threads=options.threads,
                concurrency=options.workers * options.threads,
                warm=options.warm,
                rounds=options.rounds,
                seconds=options.seconds,
            )
            results[setup] = measure(server, plan, running, workspace)
            print_table(setup, results[setup])
        if "folder" in running:
            caches["folder"].shutdown()
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
