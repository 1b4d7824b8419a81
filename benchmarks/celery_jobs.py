"""Compare Celery's brokers in one interleaved run: Redis, a folder, a node and a cluster of three nodes.

    python benchmarks/celery_jobs.py
    python benchmarks/celery_jobs.py --brokers redis,folder --rounds 9

Each broker has one worker with two processes, which runs jobs that do nothing and store no result. Jobs per second count from the
first ``delay`` to the start of the last job. The wait is the time from ``delay`` to the start of a job on an idle worker.
Processor time covers the sender, the worker and the servers. Only the cluster waits for a disk. Linux only.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import subprocess
import sys
import time
import warnings
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.conf import settings

from benchmarks.peers import redis_server
from benchmarks.servers import Workspace, child_environment, used_ns
from django_keyspace.testing import running_cluster, running_node

BROKERS = ("redis", "folder", "node", "cluster")
STAMP_BYTES = 21
WAIT_S = 120


def make_job(name: str, location: str, stamps: str) -> Any:
    """Return the task of a new app. It appends the time of its start to the file ``stamps``."""
    from celery import Celery

    app = Celery(name, fixups=[], set_as_current=False)
    if name == "redis":
        app.conf.broker_url = location
    else:
        app.conf.update(broker_url=f"cache://{name}", broker_transport="django_keyspace.celery_broker:Transport")
        backend = "django_keyspace.backend.KeyspaceCache"
        settings.CACHES[name] = {"BACKEND": backend, "LOCATION": location, "OPTIONS": {"evictable": False}}

    @app.task(name="job", shared=False)
    def job() -> None:
        with open(stamps, "a") as file:
            file.write(f"{time.monotonic():20.6f}\n")

    return job


class Subject:
    """A broker with a running worker."""

    def __init__(self, name: str, workspace: Workspace, stack: contextlib.ExitStack) -> None:
        self.pids: list[int] = []
        if name == "redis":
            server = redis_server(workspace, name)
            location, self.pids = f"redis://127.0.0.1:{server.port}", [server.process.pid]
        elif name == "folder":
            location = str(workspace.folder(name))
        elif name == "node":
            node = stack.enter_context(running_node(durability="interval"))
            location, self.pids = node.location, [node.pid]
        else:
            cluster = stack.enter_context(running_cluster())
            location, self.pids = cluster.location, [node.pid for node in cluster.nodes.values()]
        self.stamps = workspace.path / f"{name}.stamps"
        self.stamps.touch()
        self.job = make_job(name, location, str(self.stamps))
        stack.callback(self.job.app.close)
        command = [sys.executable, __file__, "--worker", name, location, str(self.stamps)]
        self.worker = stack.enter_context(subprocess.Popen(command, env=child_environment(), stdout=subprocess.DEVNULL))
        stack.callback(self.worker.terminate)

    def run(self, jobs: int) -> float:
        """Send jobs, and return the seconds until the last one has started."""
        wanted = self.stamps.stat().st_size + jobs * STAMP_BYTES
        began_s = time.monotonic()
        for _ in range(jobs):
            self.job.delay()
        while self.stamps.stat().st_size < wanted:
            if time.monotonic() > began_s + WAIT_S or self.worker.poll() is not None:
                raise RuntimeError("The worker did not run the jobs.")
            time.sleep(0.02)
        return float(self.stamps.read_bytes()[-STAMP_BYTES:]) - began_s

    def used_s(self) -> float:
        """Return the processor time of this process, the worker, its pool and the servers."""
        pid = self.worker.pid
        pool = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return time.process_time() + sum(map(used_ns, [pid, *pool, *self.pids])) / 1e9


def measure(names: Sequence[str], rounds: int, jobs: int) -> dict[str, dict[str, float]]:
    """Return the medians by broker and figure."""
    figures: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in names}
    with Workspace() as workspace, contextlib.ExitStack() as stack:
        subjects = {name: Subject(name, workspace, stack) for name in names}
        for subject in subjects.values():
            subject.run(20)
        for number in range(rounds):
            for name in names[:: -1 if number % 2 else 1]:
                subject, found = subjects[name], figures[name]
                used_s = subject.used_s()
                found["jobs/s"].append(jobs / subject.run(jobs))
                found["cpu ms/job"].append((subject.used_s() - used_s) / jobs * 1000)
                for _ in range(10):
                    time.sleep(random.uniform(0.05, 0.15))  # a fixed pause would fall into step with the polls
                    found["wait ms"].append(subject.run(1) * 1000)
    return {name: {title: median(values) for title, values in found.items()} for name, found in figures.items()}


def main(arguments: Sequence[str] | None = None) -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", default=",".join(BROKERS), help="the first is the yardstick (%(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="how often each broker has its turn (%(default)s)")
    parser.add_argument("--jobs", type=int, default=300, help="jobs in each turn (%(default)s)")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    names = options.brokers.split(",")
    if not set(names) <= set(BROKERS):
        parser.error(f"choose brokers from {', '.join(BROKERS)}")
    settings.configure(SECRET_KEY="benchmark")
    if options.worker:
        warnings.filterwarnings("ignore", "You.re running the worker with superuser")
        make_job(*options.worker).app.worker_main(["worker", "--concurrency=2", "--without-mingle", "--loglevel=error"])
        return 0
    medians = measure(names, options.rounds, options.jobs)
    first = medians[names[0]]
    print(f"{'':8}" + "".join(f"{title:>12}{'ratio':>7}" for title in first))
    for name, found in medians.items():
        print(f"{name:8}" + "".join(f"{found[title]:12.2f}{found[title] / first[title]:7.2f}" for title in first))
    return 0


if __name__ == "__main__":
    sys.exit(main())
