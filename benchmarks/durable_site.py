"""Measure the sessions and checkouts that a site saves each second, in the durable store and in PostgreSQL and SQLite.

A *session* is loaded, changed and saved. A *checkout* does that too. It also runs a transaction, which takes two of 200 products
from the stock and creates an order. Each store has every write on the disk when it returns, and the databases use Django's own
session engine. The workers are processes that never pause.

Each sync is delayed by ``--sync-ms``, and the delays of different processes overlap. Needs Linux and a C compiler.
"""

import argparse
import contextlib
import itertools
import json
import multiprocessing
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.django_setup import SECRET_KEY
from benchmarks.durable_places import PLACES, Place, find_pg_ctl
from benchmarks.figures import median, percentile, ratio
from benchmarks.measures import WrongAnswer
from benchmarks.servers import child_environment
from benchmarks.slow_syncs import COMPILER, SlowSyncs

TITLES = {"folder": "Folder", "node": "Node", "nodes": "Three nodes", "sqlite": "SQLite", "postgresql": "PostgreSQL"}
WORKS = ("session", "checkout")
PRODUCTS = 200
WARM_UP_VISITS = 3
START_WAIT_S = 120


class Turn(NamedTuple):
    """What all workers have done in one turn of a store."""

    per_second: float
    p99_ms: float


class Shop:
    """A site with one store. This configures Django, so a process has only one."""

    def __init__(self, place: Place) -> None:
        import django
        from django.conf import settings

        is_key_value = "BACKEND" in place
        stores = {"DATABASES": {"default": place}}
        if is_key_value:
            stores = {"CACHES": {"default": place}, "SESSION_ENGINE": "django_keyspace.sessions"}
        settings.configure(SECRET_KEY=SECRET_KEY, INSTALLED_APPS=["django.contrib.sessions"], **stores)
        django.setup()
        from django.contrib.sessions.models import Session
        from django.db import connection, models, transaction

        from django_keyspace import kv

        base: Any = kv.Model if is_key_value else models.Model

        class Stock(base):
            product = models.IntegerField(primary_key=True)
            sold = models.IntegerField(default=0)

            class Meta:
                app_label = "shop"

        class Order(base):
            products = models.JSONField()

            class Meta:
                app_label = "shop"

        if not is_key_value:
            with connection.schema_editor() as editor:
                for model in (Stock, Order, Session):
                    editor.create_model(model)
        Stock.objects.bulk_create(Stock(product=number) for number in range(PRODUCTS))
        self._stock = Stock.objects
        self._orders = Order.objects
        self._session_class = import_module(settings.SESSION_ENGINE).SessionStore
        atomic: Any = kv.atomic(retry=True) if is_key_value else transaction.atomic
        self._order_atomically = atomic(self._order)
        self._checkouts = 0

    def _order(self, products: list[int]) -> None:
        for product in products:
            stock = self._stock.select_for_update().get(pk=product)
            stock.sold += 1
            stock.save()
        self._orders.create(products=products)

    def _visit(self, work: str, session_key: str) -> None:
        # Sorted, so that the locks of a database cannot deadlock.
        products = sorted(random.sample(range(PRODUCTS), 2))
        session = self._session_class(session_key)
        session["cart"] = products
        if work == "checkout":
            self._order_atomically(products)
        session.save()

    def _keep_visiting(self, work: str, duration_s: float, barrier: Any, parent: Any) -> None:
        """Be a worker. Send the time of each visit to the parent, and stay until all workers have finished."""
        session = self._session_class()
        session.create()
        for _ in range(WARM_UP_VISITS):
            self._visit(work, session.session_key)
        barrier.wait(START_WAIT_S)
        waits_s = []
        ends_s = time.monotonic() + duration_s
        while (began_s := time.monotonic()) < ends_s:
            self._visit(work, session.session_key)
            waits_s.append(time.monotonic() - began_s)
        barrier.wait(START_WAIT_S)
        parent.send(waits_s)

    def take_turn(self, work: str, worker_count: int, duration_s: float) -> Turn:
        """Fork workers, let them work for a while, and check what they have stored."""
        from django.db import connections

        connections.close_all()
        forking = multiprocessing.get_context("fork")
        barrier = forking.Barrier(worker_count)
        workers = {}
        for _ in range(worker_count):
            receiver, sender = forking.Pipe(duplex=False)
            workers[receiver] = forking.Process(target=self._keep_visiting, args=(work, duration_s, barrier, sender))
            workers[receiver].start()
            sender.close()
        waits_by_worker = [receiver.recv() for receiver in workers]
        for worker in workers.values():
            worker.join()
        waits_s = list(itertools.chain(*waits_by_worker))
        if work == "checkout":
            self._checkouts += len(waits_s) + worker_count * WARM_UP_VISITS
        sold = sum(self._stock.values_list("sold", flat=True))
        if (self._orders.count(), sold) != (self._checkouts, 2 * self._checkouts):
            raise WrongAnswer(f"The orders or the stock do not match {self._checkouts} checkouts.")
        # A worker may have waited far beyond the end of the turn.
        elapsed_s = max(map(sum, waits_by_worker))
        return Turn(len(waits_s) / elapsed_s, percentile(waits_s, 0.99) * 1000)


def serve(place: Place) -> None:
    """Be a store's site: take a turn for each line of the input."""
    shop = Shop(place)
    print("ready", flush=True)
    for line in sys.stdin:
        print(json.dumps(shop.take_turn(*json.loads(line))), flush=True)


@contextlib.contextmanager
def running_site(name: str, top: Path) -> Iterator[subprocess.Popen[str]]:
    """Start a store and its site."""
    top.mkdir()
    with PLACES[name](top) as place:
        command = [sys.executable, __file__, "--serve", json.dumps(place)]
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, env=child_environment(), **pipes) as site:
            read_answer(site)
            yield site


def read_answer(site: Any) -> str:
    answer: str = site.stdout.readline()
    if not answer:
        raise WrongAnswer("A site has failed. Its error is above.")
    return answer


def measure(options: argparse.Namespace) -> dict[tuple[str, int], dict[str, list[Turn]]]:
    """Return the turns of each store, by work and number of workers. The stores take turns, so that drift affects all alike."""
    turns: dict[tuple[str, int], dict[str, list[Turn]]] = {
        column: {name: [] for name in options.only} for column in itertools.product(options.work, options.workers)
    }
    with contextlib.ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keyspace-benchmark-", dir=options.folder)))
        top.chmod(0o755)  # PostgreSQL may run as another user
        with SlowSyncs(top, options.sync_ms).for_new_processes() if options.sync_ms else contextlib.nullcontext():
            sites = {name: stack.enter_context(running_site(name, top / name)) for name in options.only}
        for _, column, name in itertools.product(range(options.rounds), turns, sites):
            print(json.dumps([*column, options.seconds]), file=sites[name].stdin, flush=True)
            turns[column][name].append(Turn(*json.loads(read_answer(sites[name]))))
    return turns


def rate_cell(turns_by_store: dict[str, list[Turn]], name: str) -> str:
    """Return a store's visits a second, and their ratio to PostgreSQL's in the same rounds."""
    rates = [turn.per_second for turn in turns_by_store[name]]
    relative = ratio(rates, [turn.per_second for turn in turns_by_store.get("postgresql", [])])
    if relative is None or name == "postgresql":
        return f"{median(rates):,.0f}"
    return f"{median(rates):,.0f} ({relative.median:.2f})"


def p99_cell(turns_by_store: dict[str, list[Turn]], name: str) -> str:
    return f"{median(turn.p99_ms for turn in turns_by_store[name]):,.1f}"


def print_tables(turns: dict[tuple[str, int], dict[str, list[Turn]]], names: list[str]) -> None:
    headings = [f"{work.capitalize()}s, {count} worker{'s' * (count != 1)}" for work, count in turns]
    for corner, cell in (("A second (relative to PostgreSQL)", rate_cell), ("99% take less than, ms", p99_cell)):
        print("|", " | ".join([corner, *headings]), "|")
        print("|---|" + "---:|" * len(headings))
        for name in names:
            print("|", " | ".join([TITLES[name], *(cell(column, name) for column in turns.values())]), "|")
        print()


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, and removes their files
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=TITLES, default=list(TITLES), help="these stores")
    parser.add_argument("--work", nargs="+", choices=WORKS, default=list(WORKS), help="what a visit does")
    parser.add_argument("--workers", nargs="+", type=int, default=[1, 16], help="numbers of processes (1 and 16)")
    parser.add_argument("--sync-ms", type=float, default=2, help="how much longer each sync takes (%(default)s)")
    parser.add_argument("--folder", help="where the stores keep their files (the temporary folder)")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each store (%(default)s)")
    parser.add_argument("--seconds", type=float, default=1.5, help="of each turn (%(default)s)")
    parser.add_argument("--serve", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.serve)
        return
    if min(options.rounds, *options.workers) < 1 or options.sync_ms < 0 or options.seconds <= 0:
        parser.error("--rounds and --workers must be at least 1, --sync-ms at least 0, and --seconds more than 0.")
    if sys.platform != "linux" or shutil.which(COMPILER) is None:
        parser.error("this benchmark needs Linux and a C compiler.")
    if "postgresql" in options.only and find_pg_ctl() is None:
        print("PostgreSQL is left out, because pg_ctl was not found.", file=sys.stderr)
        options.only.remove("postgresql")
    print_tables(measure(options), options.only)


if __name__ == "__main__":
    main()
