"""Copies the pages of salvaged collections, and drops the collections that are incomplete."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from msgpack import unpackb

from django_keyspace.store.collections import pages
from django_keyspace.store.collections.collection import LIST, ZSET, checked_page, length_of, roots_of, size_of
from django_keyspace.store.collections.sorted_sets import sort_key
from django_keyspace.store.collections.tree import Node, is_branch
from django_keyspace.store.records.record import FLAGS_AT, TYPE_AT, Flag

if TYPE_CHECKING:
    from django_keyspace.store.writes.write_transaction import WriteContext


class SalvagedCollections:
    """The collections with pages among the records of a salvage."""

    def __init__(self) -> None:
        self._keys: dict[bytes, tuple[int, bytes]] = {}

    def __bool__(self) -> bool:
        return bool(self._keys)

    def note(self, database: int, key: bytes, record: bytes) -> None:
        """Note a record that was copied to the new store."""
        if record[FLAGS_AT] & Flag.PAGED:
            self._keys[pages.address_of(database, pages.id_of(record)) + key] = database, key

    def intact_pages(self, rows: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of the old store's table that are undamaged pages of these collections."""
        wanted = {pages.PAGES + name[: pages.ADDRESS_BYTES] for name in self._keys}
        prefix_bytes = len(pages.PAGES) + pages.ADDRESS_BYTES
        for row, data in rows:
            if data and row[:prefix_bytes] in wanted and checked_page(data):
                yield row, data

    def settle(self, context: WriteContext) -> int:
        """Attach complete collections to their pages, and delete the others. Returns the number of deleted records."""
        dropped = 0
        owned = set()
        for name, (database, key) in self._keys.items():
            address = name[: pages.ADDRESS_BYTES]
            record = context.txn.get(key, None, context.databases[database])
            if record is None or not record[FLAGS_AT] & Flag.PAGED:
                continue  # a later record has replaced it
            if not address.endswith(pages.id_of(record)):
                continue  # a later collection has replaced it
            if address not in owned and _is_whole(context, address, record):
                pages.set_owner(context, database, pages.id_of(record), key)
                owned.add(address)
            else:
                context.drop(database, key, record)
                dropped += 1
        for name, (database, _) in self._keys.items():
            address = name[: pages.ADDRESS_BYTES]
            if address not in owned:
                pages.free(context, database, address[-pages.ID_BYTES :])
        return dropped


def _is_whole(context: WriteContext, address: bytes, record: bytes) -> bool:
    """Return whether all pages exist and are consistent. After a power cut, they may come from different commits."""
    sizes: dict[int, int] = {}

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
        bounds = separators[1:]
        for start, end, number, below in zip([low, *bounds], [*bounds, high], children, counts, strict=True):
            packed = checked_page(context.txn.get(pages.row_of(address, number), None, context.environment.pages))
            if packed is None or number in sizes:
                raise LookupError
            sizes[number] = len(packed)
            yield from leaves(unpackb(packed), below, start, end)

    trees = [leaves(unpackb(root), length_of(record), b"", None) for root in roots_of(record) if root]
    is_sorted_set = record[TYPE_AT] == ZSET
    sums = set()  # both trees of a sorted set must hold the same members and scores
    try:
        for tree in trees:
            # The walk checks the pages, so it is needed for the other types too.
            sums.add(sum(_fingerprint(leaf) if is_sorted_set else 0 for leaf in tree))
    except LookupError:
        return False
    size_bytes = len(record) + sum(sizes.values())
    return len(sums) == 1 and size_bytes == size_of(record)


def _fingerprint(leaf: Node) -> int:
    """Return a number whose sum over all leaves is the same for both trees of a sorted set."""
    keys, scores = leaf
    return sum(map(hash, keys if scores is None else map(bytes.__add__, map(sort_key, scores), keys)))
