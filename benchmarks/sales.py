"""Sales a second of a ticket shop, with kv.atomic() beside transaction.atomic() on SQLite and PostgreSQL.

    python benchmarks/sales.py [--seats 2000] [--sellers 1 8] [--only SUBJECT ...]

A sale reads a seat, marks it as sold, creates an order with an automatic id, and lowers a counter that all sales share.
Each seller is a process with seats of its own. Every subject syncs a sale to disk before it returns: a durable store,
SQLite with WAL and synchronous=FULL, and PostgreSQL with its defaults. The nodes also replicate it, on the same disk.
Set TMPDIR to choose that disk.
"""

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import perf_counter
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import django_setup
from benchmarks.durable_places import PLACES, Place, find_pg_ctl
from benchmarks.servers import child_environment


class Shop:
    """The models of the shop in one place. This configures Django, so a process has only one."""

    def __init__(self, place: Place) -> None:
        self._is_key_value = "BACKEND" in place
        if self._is_key_value:
            django_setup.configure({"shop": place}, ":memory:")
        else:
            django_setup.configure({}, ":memory:", {"shop": place})
        from django.db import models

        self._seat = self._define(
            "Seat", number=models.IntegerField(primary_key=True), buyer=models.TextField(default="")
        )
        self._order = self._define("Order", seat=models.IntegerField(db_index=True), buyer=models.TextField())
        self._counter = self._define("Counter", left=models.IntegerField())

    def _define(self, name: str, **fields: Any) -> Any:
        from django.db import models

        from django_keyspace import kv

        options = {"app_label": "sales", "using": "shop"} if self._is_key_value else {"app_label": "sales"}
        base: Any = kv.Model if self._is_key_value else models.Model
        model: Any = type(name, (base,), {"__module__": __name__, "Meta": type("Meta", (), options), **fields})
        return model.objects.using("shop")

    def stock(self, seat_count: int) -> None:
        """Create the seats and the counter."""
        from django.core.cache import caches
        from django.db import connections

        if self._is_key_value:
            caches["shop"].set("left", seat_count)
        else:
            with connections["shop"].schema_editor() as editor:
                for objects in (self._seat, self._order, self._counter):
                    editor.create_model(objects.model)
            self._counter.create(left=seat_count)
        seats = self._seat.in_batches() if self._is_key_value else self._seat
        seats.bulk_create(self._seat.model(number=number) for number in range(seat_count))

    def seller(self) -> Callable[[int], None]:
        """Return the function that sells a seat."""
        from django.core.cache import caches
        from django.db import transaction
        from django.db.models import F

        from django_keyspace import kv

        def sell(number: int) -> None:
            seat = self._seat.select_for_update().get(pk=number)
            seat.buyer = "ada"
            seat.save()
            self._order.create(seat=number, buyer="ada")
            if self._is_key_value:
                with caches["shop"].atomic() as block:
                    block.decr("left")
            else:
                self._counter.update(left=F("left") - 1)

        self._seat.exists()  # connects
        return kv.atomic("shop", retry=True)(sell) if self._is_key_value else transaction.atomic("shop")(sell)

    def verify(self, seat_count: int) -> None:
        """End the program unless seats, orders and counter match."""
        from django.core.cache import caches

        left = caches["shop"].get("left") if self._is_key_value else self._counter.get().left
        counts = self._seat.filter(buyer="ada").count(), self._order.count(), left
        if counts != (seat_count, seat_count, 0):
            sys.exit(f"Sold seats, orders and counter do not match: {counts}.")


def _work(place: Place, job: str, seat_count: int, first_seat: int, step: int) -> None:
    shop = Shop(place)
    if job != "sell":
        getattr(shop, job)(seat_count)
        return
    sell = shop.seller()
    print("ready", flush=True)
    sys.stdin.readline()
    for number in range(first_seat, seat_count, step):
        sell(number)
    print("done", flush=True)


def measure(subject: str, seat_count: int, seller_count: int) -> float:
    """Return the sales a second of a new shop."""
    with contextlib.ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keyspace-benchmark-")))
        place = stack.enter_context(PLACES[subject](top))

        def command(job: str, first_seat: int = 0) -> list[str]:
            return [sys.executable, __file__, "--work", json.dumps([place, job, seat_count, first_seat, seller_count])]

        subprocess.run(command("stock"), check=True, env=child_environment())
        sellers: list[Any] = []
        for first_seat in range(seller_count):
            pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            sellers.append(
                stack.enter_context(subprocess.Popen(command("sell", first_seat), env=child_environment(), **pipes))
            )
            stack.callback(sellers[-1].kill)
        for seller in sellers:
            seller.stdout.readline()
        began_s = perf_counter()
        for seller in sellers:
            print(file=seller.stdin, flush=True)
        for seller in sellers:
            seller.stdout.readline()
        duration_s = perf_counter() - began_s
        subprocess.run(command("verify"), check=True, env=child_environment())
    return seat_count / duration_s


def main() -> None:
    """Print a row for each subject."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seats", type=int, default=2_000, help="the number of sales")
    parser.add_argument("--sellers", type=int, nargs="+", default=[1, 8], help="the numbers of processes")
    parser.add_argument("--only", nargs="+", choices=PLACES, default=list(PLACES), help="the subjects")
    parser.add_argument("--work", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        _work(*options.work)
        return
    print(f"{'Sales a second, by sellers':<28}" + "".join(f"{count:>8}" for count in options.sellers))
    for subject in options.only:
        if subject == "postgresql" and not find_pg_ctl():
            print("postgresql: left out, because pg_ctl was not found")
            continue
        rates = [measure(subject, options.seats, count) for count in options.sellers]
        print(f"{subject:<28}" + "".join(f"{rate:>8,.0f}" for rate in rates), flush=True)


if __name__ == "__main__":
    main()
