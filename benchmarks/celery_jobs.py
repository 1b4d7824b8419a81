"""Compare Celery's brokers in one interleaved run: Redis, a folder, a node and a cluster of three nodes.

    python benchmarks/celery_jobs.py
    python benchmarks/celery_jobs.py --brokers redis,folder --rounds 9

Each broker has one worker with two processes, which runs jobs that do nothing and store no result. Jobs per second count from the
first ``delay`` to the start of the last job. The wait is the time from ``delay`` to the start of a job on an idle worker.
Processor time covers the sender, the worker and the servers. Redis keeps nothing on disk, and the others sync each job.

A second table shows the processor time that each broker takes while there are no jobs, before and after its worker starts.
Linux only.
"""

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
from typing import Any, NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.conf import settings

from benchmarks.peers import redis_server
from benchmarks.servers import Workspace, child_environment, used_ns
from django_keyspace.testing import running_cluster, running_node

BROKERS = ("redis", "folder", "node", "cluster")
STAMP_BYTES = 21
WAIT_S = 120
WARM_UP_JOBS = 20


class Figures(NamedTuple):
    """The results by broker. Idle figures are milliseconds of processor time per second."""

    busy: dict[str, dict[str, float]]
    idle_alone: dict[str, float]
    idle_with_worker: dict[str, float]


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
    """A broker and its worker."""

    def __init__(self, name: str, workspace: Workspace, stack: contextlib.ExitStack) -> None:
        self.pids: list[int] = []
        if name == "redis":
            server = redis_server(workspace, name)
            location, self.pids = f"redis://127.0.0.1:{server.port}", [server.process.pid]
        elif name == "folder":
            location = str(workspace.folder(name))
        elif name == "node":
            node = stack.enter_context(running_node())
            location, self.pids = node.location, [node.pid]
        else:
            cluster = stack.enter_context(running_cluster())
            location, self.pids = cluster.location, [node.pid for node in cluster.nodes.values()]
        self.stamps = workspace.path / f"{name}.stamps"
        self.stamps.touch()
        self.job = make_job(name, location, str(self.stamps))
        stack.callback(self.job.app.close)
        self.worker_command = [sys.executable, __file__, "--worker", name, location, str(self.stamps)]

    def start_worker(self, stack: contextlib.ExitStack) -> None:
        """Start the worker, and wait until it runs jobs."""
        self.worker = subprocess.Popen(self.worker_command, env=child_environment(), stdout=subprocess.DEVNULL)
        stack.enter_context(self.worker)
        stack.callback(self.worker.terminate)
        self.run(WARM_UP_JOBS)
        pid = self.worker.pid
        pool = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        self.pids += [pid, *map(int, pool)]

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
        """Return the processor time of the servers, and of the worker and its pool once they run."""
        return sum(map(used_ns, self.pids)) / 1e9


def measure_idle(subjects: dict[str, Subject], seconds: float) -> dict[str, float]:
    """Send nothing for a while. Returns each broker's milliseconds of processor time per second."""
    began_s = {name: subject.used_s() for name, subject in subjects.items()}
    time.sleep(seconds)
    return {name: (subject.used_s() - began_s[name]) / seconds * 1000 for name, subject in subjects.items()}


def measure_jobs(subjects: dict[str, Subject], rounds: int, jobs: int) -> dict[str, dict[str, float]]:
    """Send jobs to the brokers in turns. Returns the medians by broker and title."""
    names = list(subjects)
    figures: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in names}
    for _ in range(rounds):
        for name in names:
            subject = subjects[name]
            found = figures[name]
            began_s = time.process_time() + subject.used_s()
            found["jobs/s"].append(jobs / subject.run(jobs))
            used_s = time.process_time() + subject.used_s() - began_s
            found["cpu ms/job"].append(used_s / jobs * 1000)
            for _ in range(10):
                time.sleep(random.uniform(0.05, 0.15))  # a fixed pause would fall into step with the polls
                found["wait ms"].append(subject.run(1) * 1000)
        names.reverse()  # so that a drift in the machine's speed favors no broker
    return {name: {title: median(values) for title, values in found.items()} for name, found in figures.items()}


def measure(names: Sequence[str], rounds: int, jobs: int, idle_s: float) -> Figures:
    """Measure the idle brokers, then the same with idle workers, and then jobs."""
    with Workspace() as workspace, contextlib.ExitStack() as stack:
        subjects = {name: Subject(name, workspace, stack) for name in names}
        idle_alone = measure_idle(subjects, idle_s)
        for subject in subjects.values():
            subject.start_worker(stack)
        idle_with_worker = measure_idle(subjects, idle_s)
        busy = measure_jobs(subjects, rounds, jobs)
    return Figures(busy, idle_alone, idle_with_worker)


def show(figures: Figures) -> None:
    """Print both tables. The ratios are relative to the first broker."""
    first = next(iter(figures.busy.values()))
    print(f"{'':10}" + "".join(f"{title:>12}{'ratio':>7}" for title in first))
    for name, found in figures.busy.items():
        print(f"{name:10}" + "".join(f"{found[title]:12.2f}{found[title] / first[title]:7.2f}" for title in first))
    print(f"\n{'idle, ms/s':10}{'alone':>12}{'with worker':>19}")
    for name in figures.busy:
        print(f"{name:10}{figures.idle_alone[name]:12.2f}{figures.idle_with_worker[name]:19.2f}")


def main(arguments: Sequence[str] | None = None) -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", default=",".join(BROKERS), help="the first is the yardstick (%(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="how often each broker has its turn (%(default)s)")
    parser.add_argument("--jobs", type=int, default=300, help="jobs in each turn (%(default)s)")
    parser.add_argument("--idle-seconds", type=float, default=20, help="length of each idle period (%(default)s)")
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
    show(measure(names, options.rounds, options.jobs, options.idle_seconds))
    return 0


if __name__ == "__main__":
    sys.exit(main())
