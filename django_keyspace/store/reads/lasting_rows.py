"""Reads the rows that a continuous backup keeps, or only those near a change.

The *lasting rows* are the non-evictable records, the pages of their collections, and the expiry overlay. A restore
rebuilds the deadline index, and needs nothing else.

All tables form one sequence here, in which a *row key* is the table's number (2 bytes, big-endian) and the key in that
table. The table of a database has that database's number. The result is a series of *ranges*, each of which says
"from this row key up to that one, there are exactly these rows". That also reveals the rows that were deleted.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.errors import RetiredFile
from django_keyspace.store.files.changed_leaves import EVERYTHING, ChangedLeaves
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.files.page_check import Node
from django_keyspace.store.records.record import FLAGS_AT, HEADER_BYTES, Flag
from django_keyspace.store.tables import pages

TABLE_BYTES: Final = 2
PAGES_TABLE: Final = b"\xff\xf0"
OVERLAY_TABLE: Final = b"\xff\xf1"
END: Final = b"\xff\xff"
"""Sorts after every row key."""
SLICE_BYTES = 2**20
"""How much of the file one slice of a whole pass reads. It is not Final, because tests lower it."""
_RANGE_BYTES: Final = 2**16
_EVICTABLE: Final = int(Flag.EVICTABLE)
_PAGED: Final = int(Flag.PAGED)

type Row = tuple[bytes, bytes | None]
"""A row key and its value. A large value that has not changed is given as None."""
type Range = tuple[bytes, bytes, list[Row]]
"""The first row key, the one after the last, and the rows."""


class _Table(NamedTuple):
    """A table's place in the sequence of rows, which ends where the next table begins, and its name and handle in LMDB."""

    prefix: bytes
    end: bytes
    name: bytes
    handle: Any


def kept_count(txn: Any, environment: Environment) -> int:
    """Return the number of non-evictable records. Raises ConfigurationError if this process cannot read them all."""
    unopened = range(environment.options.databases, MODELS_BASE)
    for number in unopened:
        if txn.get(b"database%d\0" % number) is None:
            break
        if environment.kept_records(txn, number) or environment.kept_records(txn, MODELS_BASE + number):
            raise ConfigurationError(
                f"The store {environment.folder.path} has records in database {number}, which the archive would lack. "
                f"Raise the option databases above {number}."
            )
    return sum(environment.kept_records(txn, number) for number in environment.databases)


def changed_ranges(txn: Any, environment: Environment, after: int) -> Iterator[Range]:
    """Yield ranges that cover every change since the transaction ``after``. Raises ``lmdb.Error``."""
    if after == txn.id():
        return
    with _open_file(txn, environment, after) as file:
        yield from _RangeReader(txn, environment, file).ranges(b"")


def slice_from(txn: Any, environment: Environment, start: bytes) -> Iterator[Range]:
    """Yield ranges without a gap from the row key ``start`` on, until the slice is full or reaches :data:`END`."""
    with _open_file(txn, environment, EVERYTHING) as file:
        reader = _RangeReader(txn, environment, file)
        for low, high, rows in reader.ranges(start):
            yield low, high, rows
            if reader.read_bytes >= SLICE_BYTES and high > start:
                return


@contextmanager
def _open_file(txn: Any, environment: Environment, after: int) -> Iterator[ChangedLeaves]:
    with ChangedLeaves(environment.folder.file(DATA_FILE), txn.id(), after) as file:
        if environment.folder.identity() != environment.identity:
            raise RetiredFile("the file was replaced")
        yield file


def _tables(environment: Environment) -> list[_Table]:
    tables = [
        (number.to_bytes(TABLE_BYTES), name, environment.databases[number])
        for number, name in sorted(environment._database_names().items())
    ]
    tables.append((PAGES_TABLE, b"deadlines", environment.pages))
    tables.append((OVERLAY_TABLE, b"overlay", environment.overlay))
    ends = [prefix for prefix, _, _ in tables[1:]] + [END]
    return [_Table(prefix, end, name, handle) for (prefix, name, handle), end in zip(tables, ends, strict=True)]


def _split(low: bytes, high: bytes, rows: Iterator[Row]) -> Iterator[Range]:
    """Yield a leaf's range in parts, since one leaf can lead to more large values than fit into memory."""
    part: list[Row] = []
    part_bytes = 0
    for key, value in rows:
        part.append((key, value))
        part_bytes += len(value or b"")
        if part_bytes >= _RANGE_BYTES:
            yield low, key + b"\0", part
            low = key + b"\0"
            part = []
            part_bytes = 0
    yield low, high, part


class _RangeReader:
    """Turns the changed leaves of one transaction into ranges.

    Attributes:
        read_bytes: about how much of the file it has read.
    """

    def __init__(self, txn: Any, environment: Environment, file: ChangedLeaves) -> None:
        self._txn = txn
        self._environment = environment
        self._file = file
        self._latest_address = b""
        self._is_latest_address_lasting = False
        self.read_bytes = 0

    def ranges(self, start: bytes) -> Iterator[Range]:
        """Yield the ranges of all tables, beginning with one that reaches back to ``start``."""
        for table in _tables(self._environment):
            if table.end <= start:
                continue
            if not self._may_have_lasting_rows(table):
                yield table.prefix, table.end, []
                continue
            first_key = start[TABLE_BYTES:] if start.startswith(table.prefix) else b""
            if table.prefix == PAGES_TABLE:
                first_key = max(first_key, pages.OWNERS)  # the deadline index comes before
            cursor = self._txn.cursor(table.handle)
            for page, nodes in self._file.leaves(self._txn.get(table.name + b"\0"), first_key):
                self.read_bytes += len(page)
                low, high = self._bounds(table, cursor, nodes[0][0], nodes[-1][0])
                if nodes[0][0] < first_key:
                    low = table.prefix + first_key
                    nodes = [node for node in nodes if node[0] >= first_key]
                yield from _split(low, high, self._rows(table, page, nodes))

    def _may_have_lasting_rows(self, table: _Table) -> bool:
        if table.prefix < PAGES_TABLE:
            return self._environment.kept_records(self._txn, int.from_bytes(table.prefix)) > 0
        first_key = pages.OWNERS if table.prefix == PAGES_TABLE else b"\0"
        return bool(self._txn.cursor(table.handle).set_range(first_key))

    @staticmethod
    def _bounds(table: _Table, cursor: Any, first_key: bytes, last_key: bytes) -> tuple[bytes, bytes]:
        """Return the bounds of a leaf's range, which reaches to the keys of its neighbours.

        A deleted row may lie outside the keys of every leaf. But LMDB merges an emptied leaf into a neighbour, so the
        gap always borders on a changed one.
        """
        cursor.set_key(first_key)
        low = table.prefix + cursor.key() + b"\0" if cursor.prev() else table.prefix
        cursor.set_key(last_key)
        high = table.prefix + cursor.key() if cursor.next() else table.end
        return low, high

    def _rows(self, table: _Table, page: bytes, nodes: list[Node]) -> Iterator[Row]:
        file = self._file
        holds_records = table.prefix < PAGES_TABLE
        for node in nodes:
            key = node[0]
            if table.prefix == PAGES_TABLE and not self._is_lasting_page(key):
                continue
            if file.has_unchanged_value(page, node):
                yield table.prefix + key, None
            elif not holds_records or not file.value(page, node, HEADER_BYTES)[FLAGS_AT] & _EVICTABLE:
                value = file.value(page, node)
                self.read_bytes += len(value)
                yield table.prefix + key, value

    def _is_lasting_page(self, key: bytes) -> bool:
        """Return whether a row of the shared table is the owner row or a page of a non-evictable collection."""
        if key < pages.OWNERS:
            return False
        address = key[len(pages.OWNERS) :][: pages.ADDRESS_BYTES]
        if address != self._latest_address:
            self._latest_address = address
            self._is_latest_address_lasting = self._has_lasting_owner(address)
        return self._is_latest_address_lasting

    def _has_lasting_owner(self, address: bytes) -> bool:
        # The notes of leftovers name a database that does not exist.
        handle = self._environment.databases.get(int.from_bytes(address[:TABLE_BYTES]))
        owner_key = self._txn.get(pages.OWNERS + address, None, self._environment.pages)
        if handle is None or not owner_key:
            return False
        record = self._txn.get(owner_key, None, handle)
        if record is None or record[FLAGS_AT] & (_EVICTABLE | _PAGED) != _PAGED:
            return False
        return pages.id_of(record) == address[TABLE_BYTES:]
