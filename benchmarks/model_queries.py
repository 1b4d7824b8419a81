"""The queries of a leaderboard, which ``models.py`` runs on our models and on the ORM with the same indexes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.core.paginator import Paginator
from django.db import connections, models
from django.db.models import F, Max, Q

CHANGED = 2_000

#: By name: a title, and a function of the manager and the number of players.
QUERIES: dict[str, tuple[str, Callable[[Any, int], Any]]] = {
    "top_ten": ("top ten with a tie-break", lambda players, _: _keys(players.order_by("-score", "id")[:10])),
    "two_fields": ("two indexed fields", lambda players, _: sorted(_keys(players.filter(active=True, team=7)))),
    "max": ("Max of an indexed field", lambda players, _: players.aggregate(Max("score"))),
    "either": (
        "OR of two unique values",
        lambda players, _: sorted(_keys(players.filter(Q(name="p5") | Q(name="p9")))),
    ),
    "count": ("count of all objects", lambda players, _: players.count()),
    "rank": ("count of the better half", lambda players, number: players.filter(score__gt=number // 6).count()),
    "first_page": (
        "Paginator's first page of a filter",
        lambda players, _: _keys(Paginator(players.filter(active=True).order_by("-score", "id"), 20).page(1)),
    ),
    "update": (
        "update of 2,000 objects",
        lambda players, _: players.filter(pk__lte=CHANGED).update(score=F("score") + 1),
    ),
    "delete": ("delete of 2,000 objects", lambda players, _: players.filter(pk__lte=CHANGED).delete()[0]),
}


def _keys(players: Any) -> list[int]:
    return [player.pk for player in players]


def make_players(base: Any, alias: str) -> Any:
    """Define a model on ``kv.Model`` or on Django's, and return its objects in an alias or a database."""
    body = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": "benchmarks"}),
        "name": models.CharField(max_length=20, unique=True),
        "score": models.IntegerField(db_index=True),
        "team": models.IntegerField(db_index=True),
        "active": models.BooleanField(db_index=True),
    }
    model = type(base)(f"Player{alias.title().replace('-', '')}", (base,), body)
    if base is models.Model:
        with connections[alias].schema_editor() as editor:
            editor.create_model(model)
    return model.objects.using(alias)


def fill(players: Any, number: int, first: int | None = None) -> None:
    """Store so many players, or the first of them again. Three share a score, and ten a team."""
    players.bulk_create(
        (
            players.model(id=n, name=f"p{n}", score=n * 7919 % number // 3, team=n // 10, active=n % 4 > 0)
            for n in range(1, min(first or number, number) + 1)
        ),
        ignore_conflicts=first is not None,
    )
