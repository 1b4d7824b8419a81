"""The queries of a help desk on three nodes, while another client writes before each of their calls.

    python benchmarks/model_live_site.py [TICKETS ...]

Tickets have 1 kB. 15% are open, and owner, status and date each have an index. The writer first sets an unrelated cache key,
and then opens and closes tickets. Prints the medians of round trips, bytes received and the client's processor time.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import random
import socket
import statistics
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from time import thread_time
from typing import Any
from unittest import mock

from django.core.cache import cache
from django.core.paginator import Paginator
from django.db import models
from django.db.models import Count, Max, Min

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import django_setup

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


def make_tickets(number: int) -> Any:
    """Define a model, store so many tickets, and return its manager."""
    from django_keyspace import kv

    body = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": "benchmarks"}),
        "owner": models.IntegerField(db_index=True, default=0),
        "status": models.TextField(db_index=True, default="open"),
        "created": models.DateTimeField(db_index=True, default=FIRST_DAY + SPAN),
        "text": models.TextField(default="x" * 1000),
    }
    model: Any = type(f"Ticket{number}", (kv.Model,), body)
    statuses = random.Random(0).choices(["open", "closed"], [15, 85], k=number)
    model.objects.bulk_create(
        model(owner=n % 200, status=status, created=FIRST_DAY + SPAN * n / number) for n, status in enumerate(statuses)
    )
    return model.objects


def _work_on(tickets: Any, number: int, chance: random.Random) -> None:
    """Open a ticket, or set the status of an old one."""
    if chance.random() < 0.25:
        tickets.create()
    else:
        tickets.filter(pk=chance.randint(2, number)).update(status="open" if chance.random() < 0.15 else "closed")


@contextlib.contextmanager
def _metered(tickets: Any, write: Callable[[], object]) -> Iterator[Counter[str]]:
    """Call ``write`` before each call of a model, and measure everything but those writes."""
    storage, used = tickets.model._storage(), Counter[str]()
    send, recv, recv_into = storage._send_operation, socket.socket.recv, socket.socket.recv_into

    def send_after_write(*call: Any) -> Any:
        storage._send_operation, received, began_s = send, used["bytes"], thread_time()
        write()
        storage._send_operation, used["bytes"] = send_after_write, received
        used.update(trips=1, us=-round((thread_time() - began_s) * 1e6))
        return send(*call)

    def counted_recv(*arguments: Any) -> bytes:
        used["bytes"] += len(data := recv(*arguments))
        return data

    def counted_recv_into(*arguments: Any) -> int:
        used["bytes"] += (size := recv_into(*arguments))
        return size

    with (
        mock.patch.object(storage, "_send_operation", send_after_write),
        mock.patch.multiple(socket.socket, recv=counted_recv, recv_into=counted_recv_into),
    ):
        began_s = thread_time()
        yield used
        used["us"] += round((thread_time() - began_s) * 1e6)


def _cell(query: Callable[[Any], object], tickets: Any, write: Callable[[], object], repeats: int) -> str:
    runs = []
    for _ in range(repeats):
        with _metered(tickets, write) as used:
            query(tickets)
        runs.append(used)
    trips, received, time_us = (statistics.median(run[name] for run in runs) for name in ("trips", "bytes", "us"))
    return f"{trips:10.0f}{received / 1000:10,.1f}{time_us / 1000:8.1f}"


def main(sizes: list[int], repeats: int) -> None:
    """Print a table for each number of tickets."""
    from django_keyspace.testing import running_cluster

    with running_cluster(3) as cluster:
        entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": cluster.location}
        django_setup.configure({"default": entry | {"OPTIONS": {"timeout_ms": 60_000}}}, ":memory:")
        for size in sizes:
            tickets = make_tickets(size)
            writers = partial(cache.set, "unrelated", 1), partial(_work_on, tickets, size, random.Random(0))
            columns = [[_cell(query, tickets, write, repeats) for query in QUERIES.values()] for write in writers]
            print(f"{f'{size:,} tickets':34}{'beside cache writes':>28}{'beside ticket writes':>28}")
            print(" " * 34 + f"{'trips':>10}{'kB':>10}{'ms':>8}" * 2)
            for title, *cells in zip(QUERIES, *columns, strict=True):
                print(f"{title:34}{''.join(cells)}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tickets", type=int, nargs="*", default=[5_000, 50_000], help="numbers of tickets to store")
    parser.add_argument("--repeats", type=int, default=5, help="runs of each query")
    options = parser.parse_args()
    main(options.tickets, options.repeats)
