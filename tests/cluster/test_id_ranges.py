"""A leader hands out the automatic ids of a busy model from ranges, and they keep their order."""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.core.cache import cache

from django_keyspace import kv
from django_keyspace.kv import registry
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.store.records.record import payload_of
from django_keyspace.store.tables.sequences import RANGE_IDS
from django_keyspace.testing import running_cluster
from tests.cluster.conftest import SECRET

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no clusters"),
]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Any]:
    with running_cluster(3, secret=SECRET) as running:
        yield running


@pytest.fixture
def orders(cluster: Any, settings: Any, request: pytest.FixtureRequest) -> Any:
    options = {"secret": SECRET, "timeout_ms": 60_000}
    alias = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": cluster.location, "OPTIONS": options}
    settings.CACHES = {"default": alias}
    name = "".join(filter(str.isalnum, request.node.name))
    model: Any = type(name, (kv.Model,), {"__module__": __name__, "Meta": type("Meta", (), {"app_label": "ranges"})})
    registry.forget(model)
    return model.objects


def sequence_of(orders: Any) -> int:
    storage = storage_of(orders.model)
    return int(payload_of(cache._alias_state.safe_engine.execute("get", storage.database, storage.meta.sequence_key)))


def create_until_a_range_is_open(orders: Any) -> list[int]:
    ids = [orders.create().pk]
    while sequence_of(orders) < ids[-1] + RANGE_IDS // 2:
        ids.append(orders.create().pk)
        assert len(ids) < 20 * RANGE_IDS
    return ids


def test_ids_have_no_gaps_and_only_a_busy_model_gets_a_range(orders: Any) -> None:
    ids = create_until_a_range_is_open(orders)
    assert len(ids) > RANGE_IDS
    reserved = sequence_of(orders)
    ids += [orders.create().pk for _ in range(5)]
    assert ids == list(range(1, len(ids) + 1))
    assert sequence_of(orders) == reserved


@pytest.mark.parametrize("distance", [2, RANGE_IDS - 1, RANGE_IDS + 5])
def test_ids_continue_after_an_explicit_one(orders: Any, distance: int) -> None:
    explicit_id = create_until_a_range_is_open(orders)[-1] + distance
    orders.create(pk=explicit_id)
    assert orders.create().pk > explicit_id


def test_ids_continue_after_those_of_bulk_create(orders: Any) -> None:
    ids = create_until_a_range_is_open(orders)
    ids += [order.pk for order in orders.bulk_create([orders.model(), orders.model()])]
    ids.append(orders.create().pk)
    assert ids == sorted(set(ids))


def test_concurrent_clients_get_distinct_and_growing_ids(orders: Any) -> None:
    with ThreadPoolExecutor(8) as threads:
        ids_by_thread = list(threads.map(lambda _: [orders.create().pk for _ in range(25)], range(8)))
    assert all(ids == sorted(ids) for ids in ids_by_thread)
    assert len(set().union(*ids_by_thread)) == orders.count() == 200


def test_ids_keep_their_order_when_the_leader_is_killed(orders: Any, cluster: Any) -> None:
    ids = create_until_a_range_is_open(orders)
    cluster.leader().kill()
    ids += create_until_a_range_is_open(orders)
    assert ids == sorted(set(ids))
