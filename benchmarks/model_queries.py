"""The queries of a leaderboard, on key-value models and on the ORM with the same indexes.

    python benchmarks/model_queries.py [PLAYERS ...]

Prints the processor time of each query for each number of players (50,000 and 500,000), to show how it grows.
"""

import argparse
import contextlib
import itertools
import statistics
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import process_time
from typing import Any

from django.core.paginator import Paginator
from django.db import connections, models
from django.db.models import F, Max, Q

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import django_setup, model_admin

CHANGED = 2_000
_SERIALS = itertools.count()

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


def _save(players: Any, _: int) -> None:
    player = players.get(pk=9)
    player.score += 1
    player.save()


SINGLE_OBJECTS: dict[str, tuple[str, Callable[[Any, int], Any]]] = {
    "get": ("get by key", lambda players, _: players.get(pk=9).name),
    "save": ("get, change an indexed field, save", _save),
    "create": (
        "create",
        lambda players, _: players.create(name=f"n{next(_SERIALS) // 2}", score=0, team=0, active=True).name,
    ),
}


#: These take the admin of another model.
ADMIN_PAGES: dict[str, tuple[str, Callable[[Any, int], Any]]] = {
    name: (title, lambda admin, _, name=name: model_admin.show(admin, name))  # type: ignore[misc]
    for name, (title, _) in model_admin.PAGES.items()
}


def _choices(name: str, admin: Any, _: int) -> list[Any]:
    return list(admin.get_queryset(None).distinct().order_by(name).values_list(name, flat=True))


def _middle_page(order: list[str], admin: Any, number: int, **chosen: str) -> list[int]:
    low = number // (len(model_admin.CITIES) if chosen else 1) // 2
    return _keys(admin.get_queryset(None).filter(**chosen).order_by(*order, "-pk")[low : low + 100])


#: Single queries of such pages.
ADMIN_PAGES |= {
    "choices": ("admin: choices of an indexed filter", partial(_choices, "city")),
    "middle": ("admin: middle page", partial(_middle_page, [])),
    "middle_up": ("admin: middle page by date", partial(_middle_page, ["joined"])),
    "middle_down": ("admin: middle page by date, descending", partial(_middle_page, ["-joined"])),
    "middle_ties": ("admin: middle page by city", partial(_middle_page, ["city"])),
    "middle_chosen": ("admin: middle page of one city", partial(_middle_page, [], city="Oslo")),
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
    return model.objects.db_manager(alias)


def fill(players: Any, number: int, first: int | None = None) -> None:
    """Store so many players, or the first of them again. Three share a score, and ten a team."""
    ids = range(1, min(first or number, number) + 1)
    in_batches = getattr(players, "in_batches", players.all)  # the ORM has no such method
    for start in range(0, len(ids), 10_000):
        in_batches().bulk_create(
            (
                players.model(id=n, name=f"p{n}", score=n * 7919 % number // 3, team=n // 10, active=n % 4 > 0)
                for n in ids[start : start + 10_000]
            ),
            ignore_conflicts=first is not None,
        )


def _medians_ms(name: str, subjects: list[Any], number: int) -> list[float]:
    """Run a query on the subjects in turn. Raises RuntimeError if their answers differ."""
    _, query = (QUERIES | SINGLE_OBJECTS | ADMIN_PAGES)[name]
    times: list[list[float]] = [[] for _ in subjects]
    for _ in range(7 if name in ("update", "delete", *ADMIN_PAGES) else 21):
        answers = []
        for players, taken in zip(subjects, times, strict=True):
            began_s = process_time()
            answers.append(query(players, number))
            taken.append((process_time() - began_s) * 1000)
            if name == "delete":
                fill(players, number, CHANGED)
        if answers[0] != answers[1]:
            raise RuntimeError(f"{name}: the answers differ: {answers!r:.200}")
    return [statistics.median(taken) for taken in times]


def main(sizes: list[int]) -> None:
    """Print a table for each number of players."""
    from django_keyspace import kv
    from django_keyspace.store.stores import registry

    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        stack.callback(registry.shutdown_all)
        entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "OPTIONS": {"max_bytes": 4 << 30}}
        django_setup.configure(
            {f"kv{size}": entry | {"LOCATION": f"{folder}/{size}"} for size in sizes},
            Path(folder, "unused.db"),
            {f"sql{size}": django_setup.sqlite(Path(folder, f"{size}.db")) for size in sizes},
        )
        for size in sizes:
            subjects = [make_players(kv.Model, f"kv{size}"), make_players(models.Model, f"sql{size}")]
            for players in subjects:
                fill(players, size)
            print(f"{f'{size:,} players, ms':40}{'models':>10}{'ORM':>10}{'ratio':>8}")
            admins = [model_admin.make_visitors(each.model.__base__, each.db, size) for each in subjects]
            for name, (title, _) in (QUERIES | SINGLE_OBJECTS | ADMIN_PAGES).items():
                ours, theirs = _medians_ms(name, admins if name in ADMIN_PAGES else subjects, size)
                print(f"{title:40}{ours:10.2f}{theirs:10.2f}{ours / theirs:8.1f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("players", type=int, nargs="*", default=[50_000, 500_000], help="numbers of players to store")
    main(parser.parse_args().players)
