"""A queue in a database, for any number of producers and consumers. Modelled on kt's ``Queue``.

The key itself holds the number of the last item added. Each item is a record under ``key TAB number``, padded to twelve
digits so that keys sort in item order. Each call changes the queue in one atomic block, on condition that what it has
read is unchanged. After a conflict, it retries.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._utils.units import checked_integer
from django_keyspace.dialects.kyoto.records import Row
from django_keyspace.exceptions import KeyTooLong, NotANumber
from django_keyspace.kyoto.arguments import check_positive, encode_key
from django_keyspace.kyoto.errors import as_kt_error
from django_keyspace.kyoto.serializers import stored_form
from django_keyspace.operations import KEY_BYTES_MAX, Call
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.store.records.record import ValueType, unchanged, unpack_header

if TYPE_CHECKING:
    from django_keyspace.kyoto.tycoon import KyotoTycoon

_INTEGER: Final = int(ValueType.INTEGER)
_SUFFIX_BYTES: Final = 13
_SEARCH_ROWS: Final = 200
_POP_ITEMS_MAX: Final = 10_000
"""The most items that one atomic operation pops."""


class Queue:
    """A queue under a key.

    Arguments:
        client: the client, whose serializer encodes the items.
        key: the queue's name.
        db: the number of the database; None for the client's default.
    """

    def __init__(self, client: KyotoTycoon, key: Any, db: int | None = None) -> None:
        self._client = client
        self._key = encode_key(key)
        if len(self._key) + _SUFFIX_BYTES > KEY_BYTES_MAX:
            raise KeyTooLong(
                f"The name of a queue can have at most {KEY_BYTES_MAX - _SUFFIX_BYTES:,} bytes, not {len(self._key):,}."
            )
        self._prefix = self._key + b"\t"
        self._database = client._resolve_database(db)

    def _apply_if(self, conditions: Sequence[Sequence[Any]], calls: Sequence[Call]) -> bool:
        """Apply calls atomically if the conditions hold. Returns True if they did."""
        database_conditions = [(self._database, condition) for condition in conditions]
        return bool(self._client._run_write("atomic", database_conditions, list(calls))[0])

    # ------------------------------------------------------------------------------------------- adding

    def add(self, item: Any) -> int:
        """Append an item. Returns its sequence number."""
        return self._add([item])

    def extend(self, items: Iterable[Any]) -> int:
        """Append items atomically. Returns how many."""
        new_items = list(items)
        if new_items:
            self._add(new_items)
        return len(new_items)

    def _add(self, items: list[Any]) -> int:
        """Append items, and advance the counter in the same atomic block. Returns the sequence number of the last item.

        If another producer has changed the counter meanwhile, number the items again and retry.
        """
        encoded_items = self._client._serializer.encode_many(items)
        while True:
            counter_record = self._client._run_read("get", self._database, self._key)
            last_number, counter_is_unchanged = self._parse_counter(counter_record)
            pairs = [
                (self._prefix + b"%012d" % number, value) for number, value in enumerate(encoded_items, last_number + 1)
            ]
            new_last_number = last_number + len(pairs)
            flags = 0
            expire = None
            value = (_INTEGER, flags, b"%d" % new_last_number)
            set_counter = ("set", self._database, self._key, value, expire, "always")
            set_items = ("set_many", self._database, pairs, expire)
            if self._apply_if([counter_is_unchanged], [set_counter, set_items]):
                return new_last_number

    def _parse_counter(self, record: bytes | None) -> tuple[int, tuple[Any, ...]]:
        """Return the number of the last item, and the condition that no item is added meanwhile."""
        if record is None:
            return 0, ("absent", self._key)
        payload = stored_form(record, self._client._serializer.limit_bytes)[1]
        if unpack_header(record)[0] != _INTEGER:
            raise as_kt_error(NotANumber(f"Key {self._key!r:.80} does not hold a queue. Nothing was changed."))
        return int(payload), ("value", self._key, _INTEGER, payload)

    # ------------------------------------------------------------------------------------------- taking

    def pop(self, n: int = 1) -> Any:
        """Remove and return the first item, or None. If ``n`` is above 1, return a list of up to ``n`` items."""
        return self._pop(n, forward=True)

    def rpop(self, n: int = 1) -> Any:
        """Like :meth:`pop`, but from the end, last item first."""
        return self._pop(n, forward=False)

    def peek(self, n: int = 1) -> Any:
        """Return the item that :meth:`pop` would return, and leave it in the queue."""
        rows = self._read_rows(check_positive("n", n), forward=True)
        return self._one_or_list(n, self._decode_items(rows))

    def rpeek(self, n: int = 1) -> Any:
        """Return the item that :meth:`rpop` would return, and leave it in the queue."""
        rows = self._read_rows(check_positive("n", n), forward=False)
        return self._one_or_list(n, self._decode_items(rows))

    def _pop(self, n: int, forward: bool) -> Any:
        """Remove and return up to ``n`` items from the front, or from the end if ``forward`` is false.

        If another consumer takes one of the items first, nothing is deleted, and the items are read again.
        """
        remaining = check_positive("n", n)
        popped: list[Any] = []
        while remaining:
            rows = self._read_rows(min(remaining, _POP_ITEMS_MAX), forward)
            items = self._decode_items(rows)  # decode before deleting, so that an unreadable item stays
            if not rows:
                break
            if self._delete_if_unchanged(rows):
                popped += items
                remaining -= len(rows)
        return self._one_or_list(n, popped)

    def _delete_if_unchanged(self, rows: list[Row]) -> bool:
        """Delete items, if all of them are still there."""
        conditions = [unchanged(key, record) for key, record in rows]
        return self._apply_if(conditions, [("delete_many", self._database, [key for key, _ in rows])])

    def _one_or_list(self, n: int, items: list[Any]) -> Any:
        """Return the list of items if the caller asked for several. Otherwise return the only item, or None."""
        if n > 1:
            return items
        return items[0] if items else None

    def _decode_items(self, rows: list[Row]) -> list[Any]:
        return [self._client._decode(record) for _, record in rows]

    def _read_rows(self, limit: int, forward: bool) -> list[Row]:
        """Return the keys and records of the first or last items."""
        pages = self._client._pages(self._database, self._prefix, limit=limit, with_values=True, forward=forward)
        return [row for page in pages for row in page]

    # ------------------------------------------------------------------------------------------- the whole queue

    def count(self) -> int:
        """Return the number of items."""
        return self._client._count(self._database, self._prefix)

    __len__ = count

    def __bool__(self) -> bool:
        """Return True if there are items."""
        return bool(self._read_rows(1, forward=True))

    def remove(self, data: Any, n: int | None = None) -> int:
        """Delete the first ``n`` items that equal ``data``, or all of them. Returns how many."""
        return self._remove(data, n, forward=True)

    def rremove(self, data: Any, n: int | None = None) -> int:
        """Remove items as :meth:`remove` does, beginning with the last one."""
        return self._remove(data, n, forward=False)

    def _remove(self, data: Any, n: int | None, forward: bool) -> int:
        """Delete up to ``n`` items that equal ``data``; all if ``n`` is None or -1. Returns how many were deleted."""
        removes_all = n is None or checked_integer("n", n, least=-1) == -1
        limit = None if removes_all else n
        removed = 0
        scan = RangeScan(self._database, self._prefix, forward=forward, with_values=True, page_rows=_SEARCH_ROWS)
        for call in scan:
            # The scan yields the operation for each page, and take() turns its result into rows of (key, record).
            page = scan.take(self._client._run_read(*call))
            matches = (row for row in page if self._client._holds_value(row[1], data))
            # Take only as many matches as are still needed. If another consumer removes some of them first, the next
            # round makes up the number with later matches of this page.
            while True:
                remaining = None if limit is None else limit - removed
                rows = list(islice(matches, remaining))
                if not rows:
                    break
                if self._delete_if_unchanged(rows):
                    removed += len(rows)
                else:  # another consumer has taken one of them, so delete the others one by one
                    removed += sum(self._delete_if_unchanged([row]) for row in rows)
            if removed == limit:
                break
        return removed

    def clear(self) -> int:
        """Delete all items, and restart the numbering. Returns how many items there were."""
        # Retry if a producer changes the counter between the read and the write.
        while True:
            record = self._client._run_read("get", self._database, self._key)
            _, condition = self._parse_counter(record)
            was_cleared, results = self._client._run_write(
                "atomic",
                [(self._database, condition)],
                [("prune", self._database, self._prefix), ("delete", self._database, self._key)],
            )
            if was_cleared:
                pruned, _ = results
                return int(pruned)
