"""A process that sells seats in ``kv.atomic()`` blocks: ``python -m tests.cluster.seller ALIAS_AS_JSON NAME``.

It prints "ready", waits for a line, and then prints the number of each seat that it has sold.
"""

import contextlib
import json
import os
import random
import sys
from typing import Any

SEAT_COUNT = 200
DIES_MIDWAY = "midway"
"""The name of a seller that dies between the seat and the order."""
_CONTESTED_SEATS = 20


def define_models() -> tuple[Any, Any]:
    """Return the classes of seats and orders. No unique index helps to sell a seat only once."""
    from django.db import models

    from django_keyspace import kv

    class Seat(kv.Model):
        number = models.IntegerField(primary_key=True)
        buyer = models.TextField(default="", db_index=True)

        class Meta:
            app_label = "sales"

    class Order(kv.Model):
        seat = models.IntegerField(db_index=True)
        buyer = models.TextField()

        class Meta:
            app_label = "sales"

    return Seat, Order


def main(alias: str, name: str) -> None:
    import django
    from django.conf import settings

    settings.configure(SECRET_KEY="k" * 50, CACHES={"default": json.loads(alias)})
    django.setup()
    from django.core.cache import cache

    from django_keyspace import kv
    from django_keyspace.exceptions import OUTAGES

    seat_model, order_model = define_models()

    @kv.atomic(retry=True)
    def sell(number: int) -> None:
        seat = seat_model.objects.get(pk=number)
        if seat.buyer:
            return
        seat.buyer = name
        seat.save()
        if name == DIES_MIDWAY:
            os._exit(9)
        order_model.objects.create(seat=number, buyer=name)
        with cache.atomic() as block:
            block.decr("left")
        kv.on_commit(lambda: print(number, flush=True))

    print("ready", flush=True)
    sys.stdin.readline()
    # All sellers work through the same few seats at a time, so that they often want the same one.
    for number in sorted(range(SEAT_COUNT), key=lambda number: (number // _CONTESTED_SEATS, random.random())):
        while True:
            with contextlib.suppress(*OUTAGES):
                sell(number)
                break


if __name__ == "__main__":
    main(*sys.argv[1:])
