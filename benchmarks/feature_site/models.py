"""The site's models: key-value models on a folder or on nodes, and Django's own on the peers."""

import random
import uuid
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

from django.conf import settings
from django.db import models

from django_keyspace import kv

FIRST_DAY = datetime(2026, 1, 1, tzinfo=UTC)
COUNTRIES = ("at", "be", "ch", "dk", "es", "fi", "ie", "no")
STATUSES = ("sent",) * 16 + ("open",) * 3 + ("lost",)
REMARKS = ("Call before delivery.", "Use the side entrance.", "Contains glass.", "No invoice in the box.", "Urgent.")
CUSTOMERS = 500


class AbstractOrder(kv.Model if settings.IS_KEYSPACE else models.Model):
    """Twelve fields, with the key, and five indexes."""

    reference = models.CharField(max_length=20, unique=True)
    customer = models.IntegerField(db_index=True)
    status = models.CharField(max_length=10, db_index=True)
    placed = models.DateTimeField(db_index=True)
    country = models.CharField(max_length=2)
    items = models.IntegerField()
    price = models.DecimalField(max_digits=8, decimal_places=2)
    is_express = models.BooleanField()
    tracking_id = models.UUIDField()
    remarks = models.TextField()
    parcel = models.JSONField()

    class Meta:
        abstract = True
        indexes = (models.Index(fields=["status", "placed"], name="%(class)s_by_status"),)
        if settings.IS_KEYSPACE:
            using = "objects"

    @classmethod
    def samples(cls, numbers: range) -> list[Any]:
        """Return unsaved orders, which are the same on every site. Ten thousand of them span a year."""
        chance = random.Random(numbers.start)
        return [
            cls(
                reference=f"R{number}",
                customer=chance.randrange(CUSTOMERS),
                status=chance.choice(STATUSES),
                placed=FIRST_DAY + timedelta(minutes=52 * number),
                country=chance.choice(COUNTRIES),
                items=chance.randint(1, 12),
                price=Decimal(chance.randint(500, 50_000)).scaleb(-2),
                is_express=chance.random() < 0.2,
                tracking_id=uuid.UUID(bytes=chance.randbytes(16)),
                remarks=" ".join(chance.sample(REMARKS, 2)),
                parcel={"carrier": chance.choice(["post", "courier"]), "size": {"cm": chance.randint(10, 90)}},
            )
            for number in numbers
        ]


class Order(AbstractOrder):
    """The large table, which is only read."""


class RareOrder(AbstractOrder):
    """The small table, which is only read."""


class Draft(AbstractOrder):
    """The table that cases write to."""
