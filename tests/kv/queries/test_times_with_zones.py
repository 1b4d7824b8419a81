"""A time of day is compared and ordered without its zone, and loaded with it."""

import datetime
import pickle
from typing import Any

import pytest
from django.db import models as f
from django.db.models import Count, F, Max, Min, Value
from django.db.models.functions import Coalesce, Greatest

from django_keyspace import kv
from tests.kv.chain_models import KeyValue
from tests.kv.conftest import Define

EIGHT = datetime.time(8)
NINE = datetime.time(9)
NINE_IN_DELHI = datetime.time(9, tzinfo=datetime.timezone(datetime.timedelta(hours=5, minutes=30)))


class OwnTimeField(f.TimeField):
    def from_db_value(self, value: Any, *_: Any) -> Any:
        return value


@pytest.fixture(params=[f.TimeField, OwnTimeField])
def shops(request: pytest.FixtureRequest, define: Define) -> Any:
    """Returns a function that defines the model, with options for its field ``opens``."""
    field = request.param
    return lambda **options: define(opens=field(**options), closes=field(null=True))


@pytest.mark.parametrize("option", ["db_index", "unique", "primary_key"])
def test_keys_and_indexes_refuse_a_zone(shops: Any, option: str) -> None:
    """A worker of 0.12.0 would delete such an object, but leave its entry in the index."""
    objects = shops(**{option: True}).objects
    with pytest.raises(kv.InvalidValue, match=r"opens cannot store .* replace\(tzinfo=None\)"):
        objects.create(opens=NINE_IN_DELHI)
    objects.create(opens=NINE)
    assert objects.get(opens=NINE_IN_DELHI).opens == NINE


def test_queries_ignore_the_zone(shops: Any) -> None:
    objects = shops().objects
    objects.create(opens=NINE_IN_DELHI, closes=NINE)
    objects.create(opens=EIGHT)

    assert [shop.opens for shop in objects.order_by("opens")] == [EIGHT, NINE_IN_DELHI]
    for value in (NINE, "09:00", NINE_IN_DELHI, NINE.replace(tzinfo=datetime.UTC), Value(NINE_IN_DELHI), F("closes")):
        for lookup, operand in (("exact", value), ("gte", value), ("in", [value]), ("range", (value, value))):
            assert objects.get(**{f"opens__{lookup}": operand}).opens == NINE_IN_DELHI
    assert objects.aggregate(first=Min("opens"), last=Max("opens")) == {"first": EIGHT, "last": NINE}
    assert type(objects.aggregate(last=Max("opens"))["last"]) is datetime.time
    spans = objects.values_list(F("closes") - F("opens"), Greatest("opens", EIGHT))
    assert spans.get(closes=NINE) == (datetime.timedelta(0), NINE_IN_DELHI)
    assert objects.filter(opens=NINE).delete()[0] == 1


def test_values_and_copies_keep_the_zone(shops: Any) -> None:
    objects = shops().objects
    objects.create(opens=NINE_IN_DELHI)
    assert objects.values_list("opens", Coalesce("closes", "opens")).get() == (NINE_IN_DELHI, NINE_IN_DELHI)
    for copy in (F("opens"), kv.F("opens"), Value(NINE_IN_DELHI), Value(NINE_IN_DELHI, OwnTimeField())):
        objects.update(closes=None)
        objects.update(closes=copy)
        assert objects.get().closes == NINE_IN_DELHI


def test_groups_ignore_the_zone(shops: Any) -> None:
    objects = shops().objects
    for opens in (NINE, NINE_IN_DELHI):
        objects.create(opens=opens)
    assert objects.values("opens").annotate(n=Count("pk")).get() == {"opens": NINE, "n": 2}


@pytest.mark.parametrize("aggregate", [Max("opens"), kv.Max("opens"), kv.Max("opens", distinct=True)], ids=repr)
def test_the_latest_time_keeps_its_zone_if_all_times_have_one(shops: Any, aggregate: Any) -> None:
    objects = shops().objects
    for hour in (9, 7):
        objects.create(opens=NINE_IN_DELHI.replace(hour=hour))
    by_closing = objects.values("closes").annotate(last=aggregate)
    assert objects.aggregate(last=aggregate)["last"] == by_closing.get()["last"] == NINE_IN_DELHI
    objects.create(opens=EIGHT)
    assert objects.aggregate(last=aggregate)["last"] == by_closing.get()["last"] == NINE


def test_a_pickled_query_keeps_the_zone_of_a_constant(embedded_alias: None) -> None:
    query = KeyValue.objects.annotate(x=Value(NINE_IN_DELHI)).query
    loaded = pickle.loads(pickle.dumps(query))
    assert loaded.resolver.output(loaded.annotations["x"]).evaluate({}) == NINE_IN_DELHI
