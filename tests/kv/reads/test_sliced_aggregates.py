"""An index can answer ``Min`` and ``Max`` of all matches, but not those of a slice."""

from django.db import models as f
from django.db.models import Max, Min

from tests.kv.conftest import Define


def test_the_extremes_of_an_indexed_field_come_from_the_slice(define: Define) -> None:
    model = define(score=f.IntegerField(db_index=True))
    model.objects.bulk_create(model(score=score) for score in (30, 50, 10, 40, 20))
    by_score = model.objects.order_by("score")
    assert by_score[:2].aggregate(Max("score")) == {"score__max": 20}
    assert by_score[2:].aggregate(Min("score")) == {"score__min": 30}
    assert by_score[1:3].aggregate(Min("pk"), Max("pk")) == {"pk__min": 1, "pk__max": 5}
    assert by_score[3:].aggregate(Max("pk")) == {"pk__max": 4}
    assert by_score[5:].aggregate(Max("score")) == {"score__max": None}
