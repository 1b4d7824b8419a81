"""Only mypy reads this module."""

from typing import assert_type

from django.db import models
from django.shortcuts import get_object_or_404
from shop.models import Player

from django_keyspace import kv


class Regulars(kv.QuerySet["Visitor"]):
    def frequent(self) -> Regulars:
        return self.filter(visits__gt=9)


class Visitor(kv.Model):
    email = models.EmailField(null=True)
    visits = models.IntegerField(default=0)
    objects = Regulars.as_manager()

    class Meta:
        indexes = [("email", "visits")]


def use(visitor: Visitor) -> None:
    player = get_object_or_404(Player, pk=visitor.id)
    assert_type(player.name, str)
    assert_type(visitor.email, str | None)
    assert_type(get_object_or_404(Player.objects.filter(score=1)).score, int)
    assert_type(Player.objects.order_by("score").first(), Player | None)
    player.score += 1
    player.save(timeout=60)
    player.no_such_field = 1  # type: ignore[attr-defined]
