"""The estimate of the bytes that eviction cannot free."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store
from django_keyspace.store.space.sampling import large_collections
from django_keyspace.store.stats.headroom import headroom
from django_keyspace.store.tables import pages
from tests.store.helpers import MIB, put, small_options, spare_rows


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """A store with more values in pieces than the sample of one group of ids takes."""
    store = Store(str(tmp_path), small_options(max_bytes=8 * MIB))
    store._maintenance.start = lambda: None  # it would free what deletions leave
    for number in range(20):
        put(store, b"page:%d" % number, bytes(20_000))
    yield store
    store.shutdown()


def push(store: Store, key: bytes, items: int) -> None:
    store.write(*collection_call(0, "rpush", [key, *[bytes(500)] * items]))


def weights(store: Store) -> list[float]:
    sample = store.read_transaction("test", lambda txn, environment: list(large_collections(txn, environment, 0)))
    return [weight for _, weight in sample]


@pytest.mark.parametrize("first_byte", [0, 1, 255])
def test_a_queue_counts_whatever_its_id(store: Store, monkeypatch: pytest.MonkeyPatch, first_byte: int) -> None:
    monkeypatch.setattr(pages, "unused_id", lambda *_: bytes([first_byte]) + b"1234567")
    cached_bytes = store.read("status")["used_bytes"]
    push(store, b"queue", 2_000)
    queue_bytes = store.read("status")["used_bytes"] - cached_bytes
    assert headroom(store)["kept_bytes"] == pytest.approx(queue_bytes, rel=0.1)


@pytest.mark.parametrize("id_start", [b"\7", b"\1\7"])
def test_the_first_collections_of_a_group_stand_for_all(
    store: Store, monkeypatch: pytest.MonkeyPatch, id_start: bytes
) -> None:
    ids = ((id_start + bytes([number])).ljust(pages.ID_BYTES, b"\0") for number in range(0, 256, 8))
    monkeypatch.setattr(pages, "unused_id", lambda *_: next(ids))
    for number in range(32):
        push(store, b"queue:%d" % number, 5)
    assert weights(store) == [4] * 8


def test_a_deleted_queue_does_not_count_while_its_pages_remain(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = iter([b"a" * pages.ID_BYTES, b"b" * pages.ID_BYTES])
    monkeypatch.setattr(pages, "unused_id", lambda *_: next(ids))
    push(store, b"queue", 2_000)
    store.write("delete", 0, b"queue")
    assert weights(store) == []
    push(store, b"queue", 5)
    assert spare_rows(store)
    assert weights(store) == [1]
