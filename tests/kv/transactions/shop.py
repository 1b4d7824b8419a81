"""The models of these tests, and a rival that writes outside the open block."""

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

from django.db import models

from django_keyspace import kv


class Ticket(kv.Model):
    id = models.IntegerField(primary_key=True)
    buyer = models.TextField(db_index=True, default="")
    price = models.IntegerField(default=10)
    code = models.IntegerField(null=True, unique=True)

    class Meta:
        app_label = "together"


class Receipt(kv.Model):
    views = models.IntegerField(default=0)
    note = models.TextField(default="", db_index=True)

    class Meta:
        app_label = "together"
        merge_saves = True


class Stock(kv.Model):
    left = models.IntegerField(default=1)
    free = models.PositiveIntegerField(default=1)

    class Meta:
        app_label = "together"
        constraints = [models.CheckConstraint(condition=models.Q(left__gte=0), name="some_left")]


class Abort(Exception):
    pass


def outside(function: Callable[[], Any]) -> Any:
    """Call a function as another process would: outside the caller's blocks."""
    return contextvars.Context().run(function)


@contextlib.contextmanager
def discarded() -> Iterator[Any]:
    """A block that fails at its end."""
    with contextlib.suppress(Abort), kv.atomic() as block:
        yield block
        raise Abort


@contextlib.contextmanager
def receiving(signal: Any, receiver: Callable[..., object], sender: type | None = None) -> Iterator[None]:
    signal.connect(receiver, sender, weak=False)
    try:
        yield
    finally:
        signal.disconnect(receiver, sender)
