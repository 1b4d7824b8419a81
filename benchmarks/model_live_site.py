"""The queries of a help desk on three nodes, while another client writes before each of their calls.

    python benchmarks/model_live_site.py [TICKETS ...] [--earlier PYTHON] [--postgresql PORT]

Tickets have 1 kB. 15% are open, and owner, team, status and date each have an index. Teams are skewed: team 0 has nine tenths of
the tickets, and the others have only old ones. The writer first opens and closes tickets, and then saves tickets that expire.

Each subject has its own process, and they take turns. A cell has the medians of round trips, kB received, and processor
milliseconds of the client and of the server that answers. Linux only.
"""

import argparse
import contextlib
import datetime
import itertools
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from time import perf_counter, thread_time_ns
from typing import Any
from unittest import mock

from django.core.paginator import Paginator
from django.db import connection, models
from django.db.models import Count, Max, Min

if __name__ == "__main__":
    sys.path[:] = (
        *sys.path[1:],
        str(Path(__file__).resolve().parent.parent),
    )  # last, so that --earlier keeps its package

from benchmarks import django_setup
from benchmarks.servers import used_ns

FIRST_DAY = datetime.datetime(2023, 1, 1, tzinfo=datetime.UTC)
SPAN = datetime.timedelta(days=1000)


def _page(tickets: Any, number: int, *order: str) -> list[Any]:
    return list(Paginator(tickets.order_by(*order), 20).get_page(number))


def _date_hierarchy(tickets: Any, unit: str) -> object:
    return tickets.aggregate(Min("created"), Max("created")), list(tickets.datetimes("created", unit))


def _save(tickets: Any) -> None:
    ticket = tickets.get(pk=1)
    ticket.owner = (ticket.owner + 1) % 200
    ticket.save()


QUERIES: dict[str, Callable[[Any], object]] = {
    "count of all": lambda tickets: tickets.count(),
    "count of open tickets": lambda tickets: tickets.filter(status="open").count(),
    "count of an owner's open tickets": lambda tickets: tickets.filter(status="open", owner=7).count(),
    "count of an exclude()": lambda tickets: tickets.exclude(status="closed").count(),
    "count of a year": lambda tickets: tickets.filter(created__year=2024).count(),
    "counts by status": lambda tickets: list(tickets.values("status").annotate(Count("pk"))),
    "counts by 200 owners": lambda tickets: list(tickets.values("owner").annotate(Count("pk"))),
    "counts by year": lambda tickets: list(tickets.values("created__year").annotate(Count("pk"))),
    "open tickets, page 1": lambda tickets: _page(tickets.filter(status="open"), 1, "-created"),
    "open tickets, page 3": lambda tickets: _page(tickets.filter(status="open"), 3, "-created"),
    "open tickets by key, page 30": lambda tickets: _page(tickets.filter(status="open"), 30, "-pk"),
    "an owner's tickets, page 1": lambda tickets: _page(tickets.filter(owner=7), 1, "-created"),
    "the large team, page 1": lambda tickets: _page(tickets.filter(team=0), 1, "-created"),
    "an old team, page 1": lambda tickets: _page(tickets.filter(team=1), 1, "-created"),
    "newest first, page 1": lambda tickets: _page(tickets, 1, "-created"),
    "newest first, last page": lambda tickets: _page(tickets, sys.maxsize, "-created"),
    "newest first, page 200": lambda tickets: _page(tickets, 200, "-created"),
    "oldest first, page 200": lambda tickets: _page(tickets, 200, "created", "-pk"),
    "by status, page 200": lambda tickets: _page(tickets, 200, "status", "-pk"),
    "date_hierarchy, years": lambda tickets: _date_hierarchy(tickets, "year"),
    "date_hierarchy, days": lambda tickets: _date_hierarchy(
        tickets.filter(created__year=2024, created__month=3), "day"
    ),
    "date_hierarchy of open tickets": lambda tickets: _date_hierarchy(tickets.filter(status="open"), "year"),
    "a past year by date, page 1": lambda tickets: _page(tickets.filter(created__year=2024), 1, "-created", "-pk"),
    "a past year by key, page 1": lambda tickets: _page(tickets.filter(created__year=2024), 1, "-pk"),
    "get": lambda tickets: tickets.get(pk=1),
    "get and save": _save,
    "create": lambda tickets: tickets.create(),
}
BYSTANDER = "ms of a get: alone, beside counts"
WRITERS = ("edits", "expiring tickets")


def make_tickets(base: Any, number: int) -> Any:
    """Define a model, store so many tickets, and return its manager."""
    body = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": "benchmarks"}),
        "owner": models.IntegerField(db_index=True, default=0),
        "team": models.IntegerField(db_index=True, default=0),
        "status": models.TextField(db_index=True, default="open"),
        "created": models.DateTimeField(db_index=True, default=FIRST_DAY + SPAN),
        "text": models.TextField(default="x" * 1000),
    }
    model: Any = type(f"Ticket{number}", (base,), body)
    if base is models.Model:
        with connection.schema_editor() as editor:
            editor.create_model(model)
    statuses = random.Random(0).choices(["open", "closed"], [15, 85], k=number)
    tickets = (
        model(owner=n % 200, team=max(10 - 100 * n // number, 0), status=status, created=FIRST_DAY + SPAN * n / number)
        for n, status in enumerate(statuses)
    )
    in_batches = getattr(model.objects, "in_batches", model.objects.all)  # the ORM has no such method
    while part := list(itertools.islice(tickets, 5_000)):
        in_batches().bulk_create(part)
    return model.objects


def _edit(tickets: Any, number: int, chance: random.Random) -> None:
    """Open a ticket, or set the status of an old one."""
    if chance.random() < 0.25:
        tickets.create()
    else:
        tickets.filter(pk=chance.randint(2, number)).update(status="open" if chance.random() < 0.15 else "closed")


@contextlib.contextmanager
def _metered(tickets: Any, server_pid: int, write: Callable[[], object]) -> Iterator[Counter[str]]:
    """Call ``write`` before each call of a model, and measure everything but those writes."""
    used, recv, recv_into, is_writing = Counter[str](), socket.socket.recv, socket.socket.recv_into, False

    def now_ns() -> int:
        return thread_time_ns() + used_ns(server_pid)

    def send_after_write(send: Callable[..., Any], *call: Any) -> Any:
        nonlocal is_writing
        if not is_writing:
            is_writing, received, began_ns = True, used["bytes"], now_ns()
            write()
            is_writing, used["bytes"] = False, received
            used.update(trips=1, ns=began_ns - now_ns())
        return send(*call)

    def counted_recv(*arguments: Any) -> bytes:
        used["bytes"] += len(data := recv(*arguments))
        return data

    def counted_recv_into(*arguments: Any) -> int:
        used["bytes"] += (size := recv_into(*arguments))
        return size

    hook: Any = connection.execute_wrapper(send_after_write)  # libpq's bytes are not counted
    if hasattr(tickets.model, "_storage"):
        storage = tickets.model._storage()
        hook = mock.patch.object(storage, "_send_operation", partial(send_after_write, storage._send_operation))
    with hook, mock.patch.multiple(socket.socket, recv=counted_recv, recv_into=counted_recv_into):
        began_ns = now_ns()
        yield used
        used["ns"] += now_ns() - began_ns


def _bystander(tickets: Any, repeats: int) -> str:
    """Return the median time of a ``get``, first alone and then while another client counts all tickets."""

    def median_ms() -> float:
        times_s = [(tickets.get(pk=1), perf_counter())[1] for _ in range(100 * repeats)]
        return statistics.median(after - before for before, after in itertools.pairwise(times_s)) * 1000

    def count() -> None:
        while not stops.is_set():
            tickets.count()
        connection.close()

    alone_ms, stops, counter = median_ms(), threading.Event(), threading.Thread(target=count)
    counter.start()
    try:
        return f"{'-':>8}{alone_ms:9.2f}{median_ms():9.2f}"
    finally:
        stops.set()
        counter.join()


def serve(size: int, repeats: int, port: int | None) -> None:
    """Set up one subject, and print a cell for each line of the standard input."""
    from django_keyspace.testing import running_cluster

    with contextlib.ExitStack() as stack:
        if port:
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
            django_setup.configure({}, "", {"default": database | {"HOST": "127.0.0.1", "PORT": port}})
            tickets, cursor = make_tickets(models.Model, size), connection.cursor()
            stack.callback(cursor.execute, f"DROP TABLE {tickets.model._meta.db_table}")
            cursor.execute(f"VACUUM ANALYZE {tickets.model._meta.db_table}")
            cursor.execute("SET max_parallel_workers_per_gather = 0")  # only one process is measured
        else:
            cluster = stack.enter_context(running_cluster(3, max_bytes=4 << 30, election_timeout_ms=3_000))
            entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": cluster.location}
            django_setup.configure({"default": entry | {"OPTIONS": {"timeout_ms": 60_000}}}, ":memory:")
            from django_keyspace import kv

            tickets = make_tickets(kv.Model, size)
        edit = partial(_edit, tickets, size, random.Random(0))
        writers = dict(zip(WRITERS, [edit, edit if port else lambda: tickets.model().save(timeout=1)], strict=True))
        print("ready", flush=True)
        for line in sys.stdin:
            (writer, title), runs = line.strip().split("|"), []
            if title == BYSTANDER:
                print(_bystander(tickets, repeats), flush=True)
                continue
            pid = connection.connection.info.backend_pid if port else cluster.leader().pid
            for _ in range(repeats):
                with _metered(tickets, pid, writers[writer]) as used:
                    QUERIES[title](tickets)
                runs.append(used)
            trips, size_bytes, ns = (statistics.median(run[name] for run in runs) for name in ("trips", "bytes", "ns"))
            print(f"{trips:8.0f}{'-' if port else f'{size_bytes / 1000:,.0f}':>9}{ns / 1e6:9.1f}", flush=True)


def compare(size: int, repeats: int, earlier: str | None, port: int | None) -> None:
    """Print a table for each writer."""
    serving = [str(Path(__file__).resolve()), str(size), f"--repeats={repeats}", "--serve"]
    commands = {"this release": [sys.executable, *serving]}
    if earlier:
        commands["earlier release"] = [str(Path(earlier).absolute()), *serving]
    if port:
        commands["PostgreSQL"] = [sys.executable, *serving, f"--postgresql={port}"]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        start = partial(subprocess.Popen, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=folder)
        subjects: list[Any] = [stack.enter_context(start(command)) for command in commands.values()]
        if not all(subject.stdout.readline() for subject in subjects):
            sys.exit("A subject did not start.")
        for writer in WRITERS:
            print(f"{f'{size:,} beside {writer}':34}" + "".join(f"{name:>26}" for name in commands))
            print(" " * 34 + f"{'trips':>8}{'kB':>9}{'ms':>9}" * len(subjects))
            for title in (*QUERIES, BYSTANDER):
                cells = ""
                for subject in subjects:
                    print(f"{writer}|{title}", file=subject.stdin, flush=True)
                    cells += subject.stdout.readline().rstrip()
                print(f"{title:34}{cells}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tickets", type=int, nargs="*", default=[50_000], help="numbers of tickets to store")
    parser.add_argument("--repeats", type=int, default=5, help="runs of each query")
    parser.add_argument("--earlier", metavar="PYTHON", help="a Python in which another release is installed")
    parser.add_argument(
        "--postgresql", type=int, metavar="PORT", help="a server on 127.0.0.1 that trusts the user postgres"
    )
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    for number in options.tickets:
        if options.serve:
            serve(number, options.repeats, options.postgresql)
        else:
            compare(number, options.repeats, options.earlier, options.postgresql)
