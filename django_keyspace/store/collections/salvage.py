"""Copies the pages of salvaged collections, and drops the collections that are incomplete.

A large collection is a record with the roots of its B-trees, and *pages* with the other nodes. The pages are stored under its
*address*, which is its database and id. They count as the collection's only once an owner row names its key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from msgpack import unpackb

from django_keyspace.store.collections.collection import LIST, ZSET, checked_page
from django_keyspace.store.collections.sorted_sets import sort_key
from django_keyspace.store.collections.tree import Node, is_branch
from django_keyspace.store.records.collection_head import length_of, roots_of, size_of
from django_keyspace.store.records.record import FLAGS_AT, TYPE_AT, Flag
from django_keyspace.store.tables import pages

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext


class SalvagedCollections:
    """The collections with pages among the records of a salvage."""

    def __init__(self) -> None:
        # The database and key of each collection, by its address followed by its key. Several keys may name one address.
        self._owners: dict[bytes, tuple[int, bytes]] = {}

    def __bool__(self) -> bool:
        return bool(self._owners)

    def add_record(self, database: int, key: bytes, record: bytes) -> None:
        """Note a record that was copied to the new store."""
        if record[FLAGS_AT] & Flag.PAGED:
            self._owners[pages.address_of(database, pages.id_of(record)) + key] = database, key

    def intact_pages(self, rows: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of the old store's table that are undamaged pages of these collections."""
        prefixes = {pages.PAGES + address_and_key[: pages.ADDRESS_BYTES] for address_and_key in self._owners}
        prefix_bytes = len(pages.PAGES) + pages.ADDRESS_BYTES
        for row_key, data in rows:
            if data and row_key[:prefix_bytes] in prefixes and checked_page(data):
                yield row_key, data

    def keep_complete(self, context: WriteContext) -> int:
        """Make each complete collection the owner of its pages, and delete the others. Returns the number of deleted records.

        Called after all records and all intact pages have been copied into the new store. If several keys name the same
        pages, only the first complete one keeps them.
        """
        dropped = 0
        owned_addresses = set()
        for address_and_key, (database, key) in self._owners.items():
            address = address_and_key[: pages.ADDRESS_BYTES]
            record = context.txn.get(key, None, context.databases[database])
            if record is None or not record[FLAGS_AT] & Flag.PAGED:
                continue  # a later record has replaced it
            if not address.endswith(pages.id_of(record)):
                continue  # a later collection has replaced it
            if address not in owned_addresses and _is_complete(context, address, record):
                pages.set_owner(context, database, pages.id_of(record), key)
                owned_addresses.add(address)
            else:
                context.drop(database, key, record)
                dropped += 1
        # Free the copied pages that no collection has claimed.
        for address_and_key, (database, _) in self._owners.items():
            address = address_and_key[: pages.ADDRESS_BYTES]
            if address not in owned_addresses:
                pages.free(context, database, address[-pages.ID_BYTES :])
        return dropped


def _is_complete(context: WriteContext, address: bytes, record: bytes) -> bool:
    """Return whether all pages of a collection exist and are consistent.

    After a power cut, intact pages may come from different commits. So the counts and key ranges must agree with those in
    the branches above, no page may occur twice, and the sizes must add up to the size in the record.
    """
    page_sizes: dict[int, int] = {}

    def leaves(node: Node, count: int, low: bytes, high: bytes | None) -> Iterator[Node]:
        """Yield the leaves below a node. Raises LookupError unless they hold ``count`` entries from ``low`` to ``high``."""
        if not is_branch(node):
            keys = node[0]
            if record[TYPE_AT] != LIST:  # the items of a list are not sorted
                is_in_range = low <= keys[0] and (high is None or keys[-1] < high)
                if not is_in_range:
                    raise LookupError
            if len(keys) != count:
                raise LookupError
            yield node
            return
        separators, children, counts = node
        if sum(counts) != count:
            raise LookupError
        # Each separator after the first, which is unused, ends one child's range of keys and begins the next one's.
        bounds = separators[1:]
        for child_low, child_high, number, child_count in zip(
            [low, *bounds], [*bounds, high], children, counts, strict=True
        ):
            packed = checked_page(context.txn.get(pages.row_of(address, number), None, context.environment.pages))
            if packed is None or number in page_sizes:
                raise LookupError
            page_sizes[number] = len(packed)
            yield from leaves(unpackb(packed), child_count, child_low, child_high)

    leaves_per_tree = [leaves(unpackb(root), length_of(record), b"", None) for root in roots_of(record) if root]
    is_sorted_set = record[TYPE_AT] == ZSET
    fingerprints = set()  # both trees of a sorted set must hold the same members and scores
    try:
        for tree_leaves in leaves_per_tree:
            # The walk checks the pages, so it is needed for the other types too.
            fingerprints.add(sum(_fingerprint(leaf) if is_sorted_set else 0 for leaf in tree_leaves))
    except LookupError:
        return False
    size_bytes = len(record) + sum(page_sizes.values())
    return len(fingerprints) == 1 and size_bytes == size_of(record)


def _fingerprint(leaf: Node) -> int:
    """Return a number whose sum over all leaves is the same for both trees of a sorted set."""
    keys, scores = leaf
    return sum(map(hash, keys if scores is None else map(bytes.__add__, map(sort_key, scores), keys)))
