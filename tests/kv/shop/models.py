from django.db import models

from django_keyspace import kv


class Item(kv.Model):
    name = models.CharField(max_length=20)
    count = models.PositiveIntegerField(default=0, db_index=True)
    price = models.DecimalField(max_digits=6, decimal_places=2, default=1, db_index=True)
    weight = models.FloatField(null=True, blank=True, db_index=True)
    sold = models.DateTimeField(null=True, blank=True, db_index=True)
    lasts = models.DurationField(null=True, blank=True)
    token = models.UUIDField(null=True, blank=True)
    details = models.JSONField(null=True, blank=True)

    class Meta:
        unique = ["name"]
        ordering = ["name"]
        permissions = [("sell_item", "Can sell item")]

    def __str__(self):
        return self.name


class Shelf(kv.Model):
    code = models.TextField()
    row = models.IntegerField()
    column = models.IntegerField()

    class Meta:
        key = "code"
        constraints = [models.UniqueConstraint(fields=["row", "column"], name="place")]
