"""Reads what is left of a damaged LMDB file, without mapping it.

The *catalogue* is LMDB's unnamed database. It has the store's meta record, and an entry with the root of each other database's
B-tree. A *node* is an entry of a page: ``(key, flags, position of the value, size of the value)``. A large value is in
*overflow* pages, and its node has a link to them. A *gap* is a range of keys whose pages could not be read.

After a power cut, a page can be *stale* (from an earlier commit) or *torn* (with sectors from different commits). A record's
checksum does not cover its key, so an intact value may still be another key's: a stale leaf can point to an overflow page that
was reused, and a torn leaf can join one version's key to another version's value.
"""

import contextlib
import re
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

import lmdb

from django_keyspace._platform import LMDB_PAGE_BYTES
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.environment.environment import _KEPT_KEYS
from django_keyspace.store.files.page_check import (
    _DATABASE,
    _IN_OVERFLOW,
    _KINDS,
    _LEAF,
    _MAGIC,
    _META,
    _METAS,
    _NO_PAGE,
    LmdbFile,
    Node,
)
from django_keyspace.store.records.record import META_KEY

type Row = tuple[bytes, bytes | None]
"""A key and its value; None if the value cannot be read."""
type KeyRange = tuple[bytes, bytes]
"""The first key, and the key after the last."""
ALL_KEYS: Final[KeyRange] = (b"", b"\xff" * 2048)
_ENTRIES: Final = struct.Struct("=32xQ8x")
_DATABASE_NAME: Final = re.compile(rb"(database|models)([0-9]{1,4})\0?").fullmatch
_DEPTH_MAX: Final = 32
_OVERFLOW_LINK: Final = struct.Struct("=QQ")
"""Page number and transaction. In format 3, both a leaf's link and the header of its overflow page begin with them."""
_SECTOR_BYTES: Final = 512
_CHECKSUM_END: Final = 6


class DamagedFile(LmdbFile):
    """A data file whose readers skip damaged pages. Takes the arguments of :class:`LmdbFile`.

    Attributes:
        may_be_stale: pages may be of different commits. LMDB 0.9's format then cannot tell whose an overflow value is.
        may_be_torn: the sectors of one page may be of different commits.
        unattributed: the keys whose values were withheld, because they may be those of other keys.
    """

    def __init__(self, path: str, roots: bytes | None = None) -> None:
        super().__init__(path, roots)
        self._reachable_pages: set[int] = set()
        self.may_be_stale = self.may_be_torn = False
        self.unattributed: set[bytes] = set()

    def _latest_roots(self) -> bytes:
        """Like the inherited method, but if the meta pages are unreadable, return roots without trees, so that a scan works."""
        try:
            return super()._latest_roots()
        except lmdb.CorruptedError:
            empty = _DATABASE.pack(LMDB_PAGE_BYTES, 0, 0, _NO_PAGE)
            # The layout of the files that this package creates.
            return _META.pack(_MAGIC, 3, empty, empty, _NO_PAGE, _NO_PAGE)

    def catalogue(self) -> tuple[dict[bytes, bytes], bool]:
        """Return the records of the catalogue, and whether the meta page has led to them.

        If it has not, the file is scanned for versions of the catalogue, and the one with the highest revision is returned.
        """
        with contextlib.suppress(lmdb.CorruptedError):
            records = dict(self.main_records())
            if META_KEY in records:
                return records, True
        self._distrust_meta_page()
        return max(self.catalogues(), key=lambda records: records[META_KEY][11:3:-1], default={}), False  # by revision

    def catalogues(self) -> Iterator[dict[bytes, bytes]]:
        """Yield each version of the unnamed database that is still in the file."""
        for page in self._all_leaves(set()):
            with contextlib.suppress(lmdb.CorruptedError):
                if META_KEY in page:
                    records = {key: page[position : position + size] for key, _, position, size in self._nodes(page)}
                    if META_KEY in records:
                        yield records

    def rows(self, database: bytes, gaps: list[KeyRange]) -> Iterator[Row]:
        """Yield the rows of a database that are still reachable from its root.

        Arguments:
            database: its record in the catalogue.
            gaps: receives the key ranges whose pages are damaged.
        """
        _, _, depth, root = _DATABASE.unpack(database)
        if root != _NO_PAGE:
            yield from chain.from_iterable(self._walk(root, min(depth, _DEPTH_MAX), ALL_KEYS, gaps, set()))

    def _walk(
        self, number: int, depth: int, key_range: KeyRange, gaps: list[KeyRange], visited: set[int]
    ) -> Iterator[list[Row]]:
        """Yield the rows of each intact leaf at or below page ``number``.

        Arguments:
            depth: the number of levels that the parent expects from here down; 1 for a leaf.
            key_range: the keys that the parent assigns to this page, as (first, after the last).
            gaps: receives the key range of each page that is damaged, or does not fit these expectations.
            visited: the pages of this walk so far, which guards against cycles.
        """
        try:
            kind, page = self._page(number)
            nodes = self._nodes(page)
            page_keys = [node[0] for node in nodes]
            if kind != _LEAF:
                page_keys[:1] = key_range[:1]  # a branch page does not store its first key
            bounds = [key_range[0], *page_keys, key_range[1]]
            # A page that was reused for something else rarely has both the expected kind and the expected keys.
            is_expected_kind = depth == 1 if kind == _LEAF else depth > 1
            is_plausible = is_expected_kind and bounds == sorted(bounds)
        except lmdb.CorruptedError:
            is_plausible = False
        if not is_plausible or number in visited:
            gaps.append(key_range)
            return
        visited.add(number)
        self._reachable_pages.add(number)
        if kind == _LEAF:
            yield self._rows(page, nodes)
        else:
            # A child's range begins at its own key, and ends at the next child's, or where this page's range ends.
            for child, low, high in zip(self._children(page), page_keys, bounds[2:], strict=False):
                yield from self._walk(child, depth - 1, (low, high), gaps, visited)

    def scan(self, *, skips_free: bool) -> Iterator[list[Row]]:
        """Yield the rows of each leaf page in the file, reachable or not.

        Arguments:
            skips_free: skip free pages, which hold deleted and outdated rows, and pages that :meth:`rows` has read.
        """
        skipped = set()
        if skips_free:
            skipped |= self._reachable_pages
            with contextlib.suppress(lmdb.CorruptedError, struct.error):
                skipped.update(self._free_pages())
        self._distrust_meta_page()
        for page in self._all_leaves(skipped):
            with contextlib.suppress(lmdb.CorruptedError):
                yield self._rows(page, self._nodes(page))

    def _distrust_meta_page(self) -> None:
        """Accept pages of any number and any transaction from now on, because the meta page may be older than they are."""
        self.last_page = self._pages_in_file
        self.transaction = _NO_PAGE

    def _all_leaves(self, skipped: set[int]) -> Iterator[bytes]:
        for number in range(_METAS, self._pages_in_file):
            if number not in skipped:
                with contextlib.suppress(lmdb.CorruptedError):
                    page = self._read(number * self.page_bytes, self.page_bytes)
                    stored_number, *_, flags, _, _ = self._layout.header.unpack_from(page)
                    if stored_number == number and flags & _KINDS == _LEAF:
                        yield page

    def _rows(self, page: bytes, nodes: list[Node]) -> list[Row]:
        """Return the keys and values of a leaf page. A value is None if it cannot be read, or may be another key's.

        That is suspected if the key is out of order with its neighbors, or fails :meth:`_belongs_to_key`. Such keys are
        added to :attr:`unattributed`.
        """
        # The lowest and the highest possible key serve as neighbors at both ends.
        keys = [ALL_KEYS[0], *[node[0] for node in nodes], ALL_KEYS[1]]
        rows: list[Row] = []
        trusted_bytes = 0 if self.may_be_torn else len(page)
        for previous_key, (key, flags, position, size), next_key in zip(keys, nodes, keys[2:], strict=False):
            if not flags and position + size <= trusted_bytes and previous_key < key < next_key:
                # Fast path: a small value whose key is in order needs no other check, unless the page may be torn.
                rows.append((key, page[position : position + size]))
                continue
            try:
                value: bytes | None = self._value(page, flags, position, size)
                if not (previous_key < key < next_key and self._belongs_to_key(page, key, flags, position)):
                    self.unattributed.add(key)
                    value = None
            except lmdb.CorruptedError:
                value = None
            rows.append((key, value))
        return rows

    def _belongs_to_key(self, page: bytes, key: bytes, flags: int, position: int) -> bool:
        """Return whether the value at ``position`` in a leaf page can be trusted to be this key's."""
        # A disk writes each sector atomically. So in a torn page, one sector must hold both the key and what identifies the
        # value: its checksum, or its link to overflow pages.
        first_byte = position - len(key) - 1
        last_byte = position + (_OVERFLOW_LINK.size if flags & _IN_OVERFLOW else _CHECKSUM_END) - 1
        if self.may_be_torn and first_byte // _SECTOR_BYTES != last_byte // _SECTOR_BYTES:
            return False
        if not flags & _IN_OVERFLOW:
            return True
        if not self._layout.has_transactions:
            # LMDB 0.9 does not record when an overflow page was written, so a reused one would go unnoticed.
            return not self.may_be_stale
        # The link and the overflow page both begin with the page number and the transaction. They differ after a reuse.
        link = self._slice_of(page, position, _OVERFLOW_LINK.size)
        return link == self._read(_OVERFLOW_LINK.unpack(link)[0] * self.page_bytes, len(link))

    def is_of_one_commit(self, databases: Iterable[bytes]) -> bool:
        """Return whether nothing suggests that a write was lost. Call this before :meth:`scan`.

        The trees of ``databases``, which are entries of the catalogue, must be complete. So must those of the commit before,
        whose pages LMDB has not reused yet.
        """
        try:
            # The two meta pages alternate, so the next commit's page still has the previous commit.
            with DamagedFile(self._path, self.read_roots(self.transaction + 1)) as earlier:
                if not earlier._is_complete(record_trees(dict(earlier.main_records())).values()):
                    return False
            return self._is_complete(databases)
        except lmdb.CorruptedError, struct.error, KeyError:
            return False

    def _is_complete(self, databases: Iterable[bytes]) -> bool:
        """Return whether the trees of ``databases``, which are entries of the catalogue, look like those of one whole commit.

        Each must have as many readable rows as its entry says, and share no page with another tree or the free list. Where
        pages record their transaction, LMDB's two roots must be from this commit. Raises ``lmdb.CorruptedError``.
        """
        self.check_all()
        gaps: list[KeyRange] = []
        claimed_pages = set(self._free_pages())
        for database in databases:
            *_, depth, root = _DATABASE.unpack(database)
            tree_pages: set[int] = set()
            rows = chain.from_iterable(self._walk(root, min(depth, _DEPTH_MAX), ALL_KEYS, gaps, tree_pages))
            readable_rows = sum(value is not None for _, value in rows)  # this also fills tree_pages and gaps
            if readable_rows != entries_of(database) or not claimed_pages.isdisjoint(tree_pages):
                return False
            claimed_pages |= tree_pages
        for root in (self._main_root, self._free_root):  # each commit writes both
            if self._layout.has_transactions and root != _NO_PAGE:
                _, page = self._page(root)
                _, written_in = _OVERFLOW_LINK.unpack_from(page)
                if written_in != self.transaction:
                    return False
        return not gaps

    def has_torn_leaf(self, is_intact: Callable[[bytes, bytes], bool]) -> bool:
        """Return whether any leaf with records looks torn: its keys are out of order, or only some of its records are intact.

        ``is_intact`` takes a key and a record. Values in overflow pages are not checked, since they are outside the leaf.
        """
        for page in self._all_leaves(set()):
            with contextlib.suppress(lmdb.CorruptedError):
                nodes = self._nodes(page)
                keys = [node[0] for node in nodes]
                intact_results = set()
                for key, flags, position, size in nodes:
                    if not flags & _IN_OVERFLOW:
                        intact_results.add(is_intact(key, page[position : position + size]))
                if True not in intact_results:
                    continue  # it may be a leaf of an index, whose rows are no records
                if False in intact_results or keys != sorted(set(keys)):
                    return True
        return False

    def _read(self, position: int, size: int) -> bytes:
        try:
            return super()._read(position, size)
        except (OSError, OverflowError) as error:  # a bad sector, or a page number that is garbage
            raise lmdb.CorruptedError(f"byte {position:,} cannot be read") from error


def record_trees(catalogue: dict[bytes, bytes]) -> dict[int, bytes]:
    """Return the catalogue's entry for each database that has records, by its number."""
    trees = {}
    for name, record in catalogue.items():
        match = _DATABASE_NAME(name)
        if match and entries_of(record):
            kind, digits = match.groups()
            base = MODELS_BASE if kind == b"models" else 0
            trees[base + int(digits) % MODELS_BASE] = record
    return trees


def kept_counts(catalogue: dict[bytes, bytes]) -> Counter[int]:
    """Return the number of non-evictable records of each database that has any."""
    counts = Counter[int]()
    # The catalogue has two arrays of 64-bit counts: one for the ordinary databases, and one for those of models.
    for base, name in zip((0, MODELS_BASE), _KEPT_KEYS, strict=True):
        data = catalogue.get(name, b"")
        for index in range(len(data) // 8):
            start = 8 * index
            counts[base + index] = int.from_bytes(data[start : start + 8], "little")
    return +counts


def pages_tree(catalogue: dict[bytes, bytes]) -> bytes:
    """Return the catalogue's entry for the table that holds the pages of collections."""
    return catalogue.get(b"deadlines\0") or catalogue.get(b"deadlines", b"")


def entries_of(database: bytes) -> int:
    """Return how many rows a database has, by its record in the catalogue; 0 if the record is invalid."""
    return int(_ENTRIES.unpack(database)[0]) if len(database) == _ENTRIES.size else 0
