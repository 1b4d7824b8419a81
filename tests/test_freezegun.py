"""Dates mean the same while freezegun has replaced their classes."""

import datetime
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.db import models
from django.db.models import Count, F
from django.db.models.functions import Cast, Now, TruncMonth

from django_keyspace import kv
from django_keyspace.backend.values.plain_pickles import load_plain
from tests.kv.conftest import embedded_alias as embedded_alias

freeze_time = pytest.importorskip("freezegun").freeze_time
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("embedded_alias")]
FROZEN = "2025-07-01 12:00"


class Delivery(kv.Model):
    day = models.DateField(db_index=True)
    at = models.DateTimeField(db_index=True)

    class Meta:
        app_label = "frozen"


@pytest.fixture
def deliveries() -> Any:
    moments = [datetime.datetime(year, 3, 5, 9, tzinfo=datetime.UTC) for year in (2023, 2024, 2025)]
    Delivery.objects.bulk_create(Delivery(day=moment.date(), at=moment) for moment in moments)
    return Delivery.objects.all()


def answers(deliveries: Any) -> list[Any]:
    day = datetime.date(2024, 3, 5)
    return [
        deliveries.filter(day__year=2024).count(),
        deliveries.filter(at__date=day).count(),
        deliveries.filter(at__date=day).explain(),
        deliveries.filter(at__hour=9, at__lt=Now()).count(),
        list(deliveries.dates("at", "year")),
        list(deliveries.values_list(TruncMonth("at")).annotate(Count("pk"))),
        list(
            deliveries.values_list(F("at") + datetime.timedelta(days=1), F("day") - day, Cast("at", models.DateField()))
        ),
    ]


def test_queries(deliveries: Any) -> None:
    with freeze_time(FROZEN):
        frozen = answers(deliveries)
    assert frozen[:2] == [1, 1]
    assert frozen == answers(deliveries)


def test_now_is_the_frozen_time(deliveries: Any) -> None:
    with freeze_time(FROZEN):
        deliveries.update(at=Now(), day=Now())
    assert {*map(str, deliveries.values_list("at", "day").distinct().get())} == {
        "2025-07-01 12:00:00+00:00",
        "2025-07-01",
    }


def test_pickled_query_sets(deliveries: Any) -> None:
    months = deliveries.annotate(month=TruncMonth("at")).values("day", "month")
    running = pickle.dumps(months)
    with freeze_time(FROZEN):
        frozen = pickle.dumps(months)
        assert list(pickle.loads(running).filter(month__year=2024)) == [months[1]]
    assert list(pickle.loads(frozen).filter(month__year=2024)) == [months[1]]


def test_memoized_arguments() -> None:
    memoized = caches["default"].memoize(60, prefix="report")(lambda day, moment: None)
    key = memoized.cache_key(datetime.date(2025, 7, 1), datetime.datetime(2025, 7, 1, 12, tzinfo=datetime.UTC))
    with freeze_time(FROZEN):
        assert memoized.cache_key(datetime.date.today(), datetime.datetime.now(datetime.UTC)) == key


def test_pickles_of_dates_need_no_signature() -> None:
    values = [datetime.date(2024, 3, 5), datetime.datetime(2024, 3, 5, 9, tzinfo=datetime.UTC)]
    with freeze_time(FROZEN):
        assert load_plain(pickle.dumps([*values, datetime.date.today()])) == [*values, datetime.date(2025, 7, 1)]


FIRST_IMPORT = """
import datetime, sys, django, freezegun
from django.conf import settings
from django.db import models

with freezegun.freeze_time("2025-07-01"):
    alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": sys.argv[1]}
    settings.configure(SECRET_KEY="k" * 50, CACHES={"default": alias})
    django.setup()
    from django_keyspace import kv

    class Delivery(kv.Model):
        day = models.DateField(primary_key=True)

        class Meta:
            app_label = "frozen"

    Delivery.objects.create(day=datetime.date.today())
Delivery.objects.create(day=datetime.date(2024, 3, 5))
print(*Delivery.objects.filter(day__year__gt=2000).dates("day", "year"))
"""


def test_first_import_under_a_frozen_clock(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FIRST_IMPORT, str(tmp_path / "store")]
    finished = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert finished.stdout == "2024-01-01 2025-01-01\n", finished.stderr
