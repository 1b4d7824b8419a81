"""Runs commands on a store, and checks its pages."""

from typing import Any

from msgpack import unpackb

from django_keyspace.operations import check_call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store
from django_keyspace.store.collections import length_of, size_of
from django_keyspace.store.collections.collection import LIST, checked_page, roots_of
from django_keyspace.store.records.record import COLLECTION_TYPES, Flag
from django_keyspace.store.tables import pages
from tests.store.helpers import EVICTABLE


def words_of(*words: Any) -> list[bytes]:
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


def run(store: Store, name: str, *words: Any, flags: int = EVICTABLE, expire: Any = None, database: int = 0) -> Any:
    """Check and run a command."""
    call = collection_call(database, name, words_of(*words), flags, expire)
    check_call(call, store.options.limits)
    return store.write(*call) if call[0] == "collection_write" else store.read(*call)


def fill(store: Store, key: Any, members: int = 2000, **options: Any) -> None:
    """Make a hash that has pages."""
    run(store, "hset", key, *(word for n in range(members) for word in (f"field{n:06}", n)), **options)


def page_rows(store: Store) -> dict[bytes, bytes]:
    """Return all rows of pages and owners."""

    def read(txn: Any, environment: Any) -> dict[bytes, bytes]:
        return {row: data for row, data in txn.cursor(environment.deadlines) if row >= pages.OWNERS}

    return store.read_transaction("test", read)


def check_pages(store: Store) -> int:
    """Assert that the trees are valid and use every stored page. Returns the depth of the deepest."""
    rows, depths = page_rows(store), [0]

    def walk(node: list[Any], prefix: bytes, depth: int, sizes: list[int]) -> list[bytes]:
        assert node[0], "no node is empty"
        if len(node) == 2:
            depths.append(depth)
            return node[0]
        keys: list[bytes] = []
        for separator, number, count in zip(*node, strict=True):
            packed = checked_page(rows.pop(prefix + number.to_bytes(8)))
            sizes.append(len(packed))
            below = walk(unpackb(packed), prefix, depth + 1, sizes)
            assert len(below) == count
            assert not keys or not separator or keys[-1] < separator <= below[0]
            keys += below
        return keys

    def check(txn: Any, environment: Any) -> None:
        for database, handle in environment.databases.items():
            for key, record in txn.cursor(handle):
                if record[0] not in COLLECTION_TYPES:
                    continue
                address, sizes = pages.address_of(database, pages.id_of(record)), []
                for root in filter(None, roots_of(record)):
                    keys = walk(unpackb(root), pages.PAGES + address, 1, sizes)
                    assert len(keys) == length_of(record)
                    assert record[0] == LIST or keys == sorted(set(keys))
                assert size_of(record) == len(record) + sum(sizes)
                assert bool(sizes) == bool(record[1] & Flag.PAGED)
                assert not sizes or rows.pop(pages.OWNERS + address) == key

    store.read_transaction("test", check)
    assert not rows, "no page has leaked"
    return max(depths)
