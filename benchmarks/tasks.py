"""Compare the backend for django.tasks with django-tasks-db on SQLite and PostgreSQL.

    python benchmarks/tasks.py [--tasks 1000] [--workers 1 8] [--sync-ms 2] [--only SUBJECT ...]

Every subject has a write on the disk when it returns, and each sync takes --sync-ms longer than on the disk of TMPDIR.
Tasks only note their start, and workers have their default flags, apart from keyspace_worker's --concurrency.
The table shows:

- tasks a second that one process enqueues, and that some workers take from a full queue;
- the median time from enqueue() to the start of a task on an idle worker;
- the share of a processor that an idle worker uses.

It needs Linux, a C compiler and django-tasks-db.
"""

import argparse
import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import django_setup
from benchmarks.durable_places import PLACES, Place, find_pg_ctl
from benchmarks.servers import child_environment, used_ns
from benchmarks.slow_syncs import SlowSyncs

WAIT_S = 300
GATE = -1
"""The number of a task that holds its worker until all workers are ready."""
TASKS_MODULE = """
import os, time
from django.tasks import task

@task
def work(number):
    with open("starts", "a") as file:
        file.write(f"{number} {time.monotonic()}\\n")
    while number < 0 and not os.path.exists("open"):
        time.sleep(0.005)
"""


def site_settings(place: Place) -> dict[str, Any]:
    """Return the settings of a site whose tasks are in a place."""
    if "BACKEND" in place:
        entry = {"BACKEND": "django_keyspace.task_backend.KeyspaceBackend", "OPTIONS": {"alias": "default"}}
        return {"INSTALLED_APPS": ["django_keyspace"], "CACHES": {"default": place}, "TASKS": {"default": entry}}
    database = place | {"CONN_MAX_AGE": None}  # or db_worker would connect for each task
    if "sqlite" in place["ENGINE"]:
        database["OPTIONS"] = place["OPTIONS"] | {"transaction_mode": "EXCLUSIVE"}  # as django-tasks-db asks
    entry = {"BACKEND": "django_tasks_db.DatabaseBackend"}
    return {"INSTALLED_APPS": ["django_tasks_db"], "DATABASES": {"default": database}, "TASKS": {"default": entry}}


def serve_as_sender() -> None:
    """Enqueue tasks for each line of input, which has their numbers and the longest pause. Print when each call began."""
    import django
    from django.core.management import call_command
    from django.db import connection

    sys.path.append(os.getcwd())  # the site's folder
    django.setup()
    from benchmark_tasks import work

    if connection.vendor != "unknown":
        call_command("migrate", verbosity=0)
    for line in sys.stdin:
        numbers, pause_s = json.loads(line)
        moments_s = []
        for number in numbers:
            if pause_s:
                time.sleep(random.uniform(pause_s / 10, pause_s))  # a fixed pause would fall into step with the polls
            moments_s.append(time.monotonic())
            work.enqueue(number)
        moments_s.append(time.monotonic())
        if connection.vendor == "postgresql":
            connection.cursor().execute("ANALYZE")  # as autovacuum would in time
        print(json.dumps(moments_s), flush=True)


class Site:
    """A sender and its workers, in a folder of their own."""

    def __init__(self, top: Path, place: Place, stack: contextlib.ExitStack) -> None:
        settings = site_settings(place) | {"SECRET_KEY": django_setup.SECRET_KEY}
        (top / "benchmark_settings.py").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
        (top / "benchmark_tasks.py").write_text(TASKS_MODULE)
        self._top = top
        self._stack = stack
        self._is_keyspace = "BACKEND" in place
        self._sender = self._start("benchmarks.tasks", "--sender", stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def _start(self, module: str, *words: str, **pipes: Any) -> Any:
        environment = child_environment() | {"DJANGO_SETTINGS_MODULE": "benchmark_settings"}
        command = [sys.executable, "-m", module, *words]
        process = subprocess.Popen(command, env=environment, cwd=self._top, text=True, **pipes)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def enqueue(self, numbers: Sequence[int], pause_s: float = 0) -> list[float]:
        """Enqueue tasks. Returns when each call began, and when the last one ended."""
        print(json.dumps([list(numbers), pause_s]), file=self._sender.stdin, flush=True)
        moments_s: list[float] = json.loads(self._sender.stdout.readline())
        return moments_s

    @contextlib.contextmanager
    def workers(self, count: int) -> Iterator[list[Any]]:
        """Run workers, and give their processes. When the block begins, each waits in a task for :meth:`open_gate`."""
        (self._top / "starts").write_text("")
        (self._top / "open").unlink(missing_ok=True)
        self.enqueue([GATE] * count)
        if self._is_keyspace:
            workers = [self._start("django", "keyspace_worker", f"--concurrency={count}", "--verbosity=0")]
        else:
            workers = [self._start("django", "db_worker", "--no-startup-delay", "--verbosity=0") for _ in range(count)]
        self.await_starts(count)
        yield workers
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.wait(WAIT_S)

    def open_gate(self) -> None:
        (self._top / "open").touch()

    def await_starts(self, count: int) -> dict[int, float]:
        """Wait until so many tasks have started. Returns the moments by number, without the gate's."""
        give_up_s = time.monotonic() + WAIT_S
        while (text := (self._top / "starts").read_text()).count("\n") < count:
            if time.monotonic() > give_up_s:
                sys.exit("The workers did not run the tasks.")
            time.sleep(0.05)
        rows = [line.split() for line in text.splitlines()]
        return {int(number): float(moment) for number, moment in rows if int(number) != GATE}


def family_used_ns(pid: int) -> int:
    """Return the processor time of a process and its children so far."""
    total_ns = used_ns(pid)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has exited
            _state, parent_id, *_ = stat.read_text().rpartition(")")[2].split()
            if int(parent_id) == pid:
                total_ns += used_ns(int(stat.parent.name))
    return total_ns


def measure(subject: str, options: argparse.Namespace) -> dict[str, float]:
    """Return the figures of a subject by their titles."""
    figures = {}
    with contextlib.ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keyspace-benchmark-")))
        stack.enter_context(SlowSyncs(top, options.sync_ms).for_new_processes())
        site = Site(top, stack.enter_context(PLACES[subject](top)), stack)
        for count in options.workers:
            with site.workers(count):
                first_s, *_, last_s = site.enqueue(range(options.tasks))
                figures.setdefault("enqueued/s", options.tasks / (last_s - first_s))
                began_s = time.monotonic()
                site.open_gate()
                starts_s = site.await_starts(count + options.tasks)
                if len(starts_s) != options.tasks:
                    sys.exit("A task has run twice.")
                figures[f"run/s by {count}"] = options.tasks / (max(starts_s.values()) - began_s)
        with site.workers(1) as (worker,):
            site.open_gate()
            time.sleep(0.2)
            used_before_ns = family_used_ns(worker.pid)
            time.sleep(options.idle_seconds)
            idle_share = (family_used_ns(worker.pid) - used_before_ns) / 1e9 / options.idle_seconds
            # The pauses span one poll of the worker.
            sent_s = site.enqueue(
                range(options.samples), pause_s=0.2 if subject in ("folder", "node", "nodes") else 1.1
            )
            starts_s = site.await_starts(1 + options.samples)
        figures["wait ms"] = median(start_s - sent_s[number] for number, start_s in starts_s.items()) * 1000
        figures["idle %"] = idle_share * 100
    return figures


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=1000, help="in each full queue (%(default)s)")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 8], help="how many drain it (1 8)")
    parser.add_argument("--sync-ms", type=float, default=2, help="the delay of each sync (%(default)s)")
    parser.add_argument("--samples", type=int, default=15, help="tasks for the idle worker (%(default)s)")
    parser.add_argument("--idle-seconds", type=float, default=3, help="how long it idles before (%(default)s)")
    parser.add_argument("--only", nargs="+", choices=list(PLACES), default=list(PLACES), metavar="SUBJECT")
    parser.add_argument("--sender", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.sender:
        serve_as_sender()
        return
    subjects = list(options.only)
    if "postgresql" in subjects and find_pg_ctl() is None:
        print("postgresql: left out, because it is not installed")
        subjects.remove("postgresql")
    for subject in subjects:
        figures = measure(subject, options)
        if subject == subjects[0]:
            print(f"{'':12}" + "".join(f"{title:>13}" for title in figures))
        print(f"{subject:12}" + "".join(f"{figure:13.1f}" for figure in figures.values()), flush=True)


if __name__ == "__main__":
    main()
