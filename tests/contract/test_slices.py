"""Contract of large deletions: they run in slices and return the same result as one operation."""

from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.exceptions import InvalidArgument, NoSpace, NotSupported
from django_keyspace.operations import range_scans
from tests.contract.faces import Face

pytestmark = pytest.mark.contract


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_scans, "SLICE_KEYS", 20)
    monkeypatch.setattr(range_scans, "BATCH_OPERATIONS_MAX", 50)


@pytest.mark.parametrize("number", [0, 1, 19, 20, 21, 60])
def test_prune_deletes_all_keys_of_a_prefix_however_many(face: Face, number: int) -> None:
    face.set_many({**{f"news:{n}": n for n in range(number)}, "newt": 1, "neon": 2})
    assert face.prune("news:") == number
    assert face.delete_pattern("news:*") == 0
    assert face.keys() == ["neon", "newt"]


@pytest.mark.parametrize(
    ("number", "atomic", "seen"), [(50, None, {50}), (51, None, {51, 31, 11}), (51, True, {51}), (21, False, {21, 1})]
)
def test_prune_is_atomic_up_to_a_limit(place: Any, number: int, atomic: bool | None, seen: set[int]) -> None:
    cache, reader, counts = place.cache(), place.cache(), set()
    cache.set_many({f"news:{n}": n for n in range(number)})
    do = cache._send_operation
    cache._send_operation = lambda *call: counts.add(reader.count()) or do(*call)
    assert cache.prune("news:", atomic=atomic) == number
    assert counts == seen and reader.count() == 0


def test_prune_frees_a_full_disk_in_slices_unless_it_must_be_atomic(place: Any) -> None:
    def full_disk(*call: Any) -> Any:
        if call[0] == "prune":
            raise NoSpace("The disk is full.")
        return place.engine.execute(*call)

    cache = place.cache()
    cache.set("news:1", 1)
    cache._send_operation = full_disk
    with pytest.raises(NoSpace):
        cache.prune("news:", atomic=True)
    with pytest.raises(InvalidArgument):
        cache.prune("news:", atomic="no")
    with pytest.raises(NotSupported):
        cache.batch().prune("news:", atomic=False)
    assert cache.prune("news:") == 1


def test_a_pattern_deletes_in_slices_too(face: Face) -> None:
    face.set_many({f"{n}:{kind}": n for n in range(45) for kind in "ab"})
    assert face.delete_pattern("*:a") == 45
    assert face.delete_pattern("*") == 45


def test_clearing_a_large_database_spares_non_evictable_records(make_face: Callable[..., Face]) -> None:
    face, kept = make_face(), make_face(evictable=False)
    face.set_many({f"page:{n}": n for n in range(1_100)})
    kept.set_many({f"page:{n}:owner": n for n in range(50)})
    assert face.clear() == 1_100
    assert kept.count("") == 50 and kept.get("page:7:owner") == 7
    assert face.clear() == 0
