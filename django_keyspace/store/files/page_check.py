"""Checks the pages of an LMDB data file without mapping it.

LMDB trusts its file: a page that is missing kills the process with SIGBUS, and a damaged one can be mistaken for a race
with a writer forever. The checks here read the file with ``pread`` and raise ``lmdb.CorruptedError``, as LMDB does.

The file begins with two *meta pages*, which commits overwrite in turn. Their content, called the *roots* here, leads to two
B-trees: the list of free pages, and the unnamed *main* database, whose records lead to the trees of all other databases.
An entry of a branch or leaf page is a *node*. A large value lies in adjacent *overflow* pages, to which its node refers.
LMDB 0.9 writes version 1 of the format, and LMDB 1.0 version 3.

A file may be shorter than its last page number says. LMDB never writes a page that is allocated and freed within one
transaction, so only a page that the trees use has to be there.
"""

import math
import mmap
import os
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple, Self

import lmdb

from django_keyspace._platform import LMDB_PAGE_BYTES, SYNC_ACCESS, open_file, pread, pwrite, sync_file
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.store.clock import steady_s
from django_keyspace.store.files.file_ownership import create_file

# Integers are in the host's byte order: LMDB's files do not move between architectures.
_MAGIC: Final = 0xBEEFC0DE
_META = struct.Struct("=II8x8x48s48sQQ")
"""Magic, version, records of the free list and of the unnamed database, last page, transaction."""
ROOTS_BYTES: Final = _META.size
_DATABASE = struct.Struct("=IHH8x8x8x8xQ")
"""Page size (in the free list's record only), flags, depth, root."""
_NODE = struct.Struct("=IHH")
type Node = tuple[bytes, int, int, int]
"""A key, and the flags, position and size of its value. In a branch page, size and flags hold the number of a child."""
_NUMBER = struct.Struct("=Q")
_NO_PAGE: Final = 2**64 - 1
_METAS: Final = 2
_CHECKED_PAGES_MIN: Final = 256
_OVERFLOW_PAGES_AND_ROOT = struct.Struct("=24xQ8xQ")

_BRANCH = 0x01
_LEAF = 0x02
_OVERFLOW = 0x04
_META_PAGE = 0x08
_INTEGER_KEYS: Final = 0x08
_KINDS: Final = 0x6F
"""The bits of a page's flags that give its type."""
_IN_OVERFLOW = 0x01
"""The flag of a leaf node whose value is in overflow pages."""
_IS_DATABASE = 0x02
"""The flag of a leaf node that is a database's record."""


class _Layout(NamedTuple):
    """How a version of the format lays out its pages.

    Attributes:
        header: number, transaction (format 3), padding, flags, and both ends of the free space.
        offset: added to each position that is stored in a page.
        has_transactions: whether pages say which transaction wrote them.
    """

    header: struct.Struct
    offset: int
    has_transactions: bool


_LAYOUTS: Final = {
    1: _Layout(struct.Struct("=QHHHH"), 0, False),
    3: _Layout(struct.Struct("=QQHHHH"), 24, True),
}


def preset_page_size(path: str) -> None:
    """Create an empty data file if LMDB would choose another page size than ``LMDB_PAGE_BYTES``. Raises OSError.

    LMDB 1.0 supports any page size, but its Python binding has no argument for it. It obeys an existing file, though, so this
    writes the two meta pages of a database without trees. An existing file keeps its own page size.
    """
    if LMDB_PAGE_BYTES == mmap.PAGESIZE:
        return
    free_list_record = _DATABASE.pack(LMDB_PAGE_BYTES, _INTEGER_KEYS, 0, _NO_PAGE)
    main_record = _DATABASE.pack(0, 0, 0, _NO_PAGE)
    roots = _META.pack(_MAGIC, 3, free_list_record, main_record, _METAS - 1, 0)
    pages = (_LAYOUTS[3].header.pack(number, 0, 0, _META_PAGE, 0, 0) + roots for number in range(_METAS))
    with open(create_file(path), "wb") as file:
        if not os.fstat(file.fileno()).st_size:
            file.write(b"".join(page.ljust(LMDB_PAGE_BYTES, b"\0") for page in pages))


def write_roots(path: str, roots: bytes) -> None:
    """Durably roll back a data file that no process has open to an earlier state. Raises OSError."""
    _, version, free, *_ = _META.unpack(roots)
    page_bytes, *_ = _DATABASE.unpack(free)
    header_bytes = _LAYOUTS[version].header.size
    with open(path, "r+b", buffering=0) as file:
        for number in range(_METAS):
            pwrite(file.fileno(), roots, number * page_bytes + header_bytes)
        sync_file(file.fileno())


def _has_magic(first_page: bytes, layout: _Layout) -> bool:
    return first_page.startswith(struct.pack("=I", _MAGIC), layout.header.size)


class LmdbFile:
    """Context manager that reads a data file. Either no process writes to it, or a read transaction protects its pages.

    Arguments:
        path: the ``data.mdb``.
        roots: the state to read, from :meth:`read_roots`; default: the last commit.
    Raises:
        lmdb.CorruptedError: its meta pages cannot be read.
        OSError: it cannot be opened.

    Attributes:
        page_bytes: the size of a page.
        last_page: number of the last page that was ever allocated.
        transaction: number of the last commit.
    """

    def __init__(self, path: str, roots: bytes | None = None) -> None:
        self._path = path
        self._file = open_file(path, os.O_RDONLY)
        try:
            self._load_roots(roots or self._latest_roots())
        except BaseException:
            os.close(self._file)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._file)

    def _latest_roots(self) -> bytes:
        """Return the roots in the newer of the two meta pages, after checking both.

        This also sets ``_layout`` and ``page_bytes`` from the first meta page, since they are needed to find the second.
        """
        file_start = self._read(0, 64)
        # The versions have page headers of different sizes, so the position of the magic number tells them apart.
        version = next((version for version, layout in _LAYOUTS.items() if _has_magic(file_start, layout)), None)
        if version is None:
            raise lmdb.CorruptedError("the first page is not LMDB's")
        self._layout = _LAYOUTS[version]
        first_roots = self._read(self._layout.header.size, _META.size)
        _, _, free_list_record, *_ = _META.unpack(first_roots)
        # LMDB keeps the page size in the first field of the free list's record.
        self.page_bytes: int = _DATABASE.unpack(free_list_record)[0]
        by_transaction: dict[int, bytes] = {}
        for roots in (first_roots, self.read_roots(1)):
            magic, roots_version, *_, transaction = _META.unpack(roots)
            if magic != _MAGIC or roots_version != version or self.page_bytes < 256:
                raise lmdb.CorruptedError("the meta pages are not LMDB's")
            by_transaction.setdefault(transaction, roots)
        return by_transaction[max(by_transaction)]

    def _load_roots(self, roots: bytes) -> None:
        _, version, free, main, self.last_page, self.transaction = _META.unpack(roots)
        self._layout = _LAYOUTS[version]
        self.page_bytes, _, _, self._free_root = _DATABASE.unpack(free)
        self._main_root = _DATABASE.unpack(main)[3]
        self._pages_in_file = self._file_size() // self.page_bytes

    @property
    def engine(self) -> int:
        """The major version of the LMDB that has written the file."""
        return 1 if self._layout.has_transactions else 0

    @property
    def size_bytes(self) -> int:
        """The size of the pages that were ever allocated."""
        return int(self.last_page + 1) * self.page_bytes

    def read_roots(self, transaction: int) -> bytes:
        """Return the content of the meta page that a commit has written. The second commit after it overwrites it."""
        return self._read(self.roots_offset(transaction), _META.size)

    def roots_offset(self, transaction: int) -> int:
        """Return where in the file a commit writes its roots."""
        return transaction % _METAS * self.page_bytes + self._layout.header.size

    # ------------------------------------------------------------------------------------------------ the checks

    def check_length(self) -> None:
        """Check that the file has every page that is in use. Raises ``lmdb.CorruptedError`` if it was cut short."""
        missing_pages = self.last_page + 1 - self._pages_in_file
        if missing_pages <= 0:
            return
        missing_free_pages = sum(number >= self._pages_in_file for number in self._free_pages())
        if (
            missing_free_pages != missing_pages
        ):  # a page that is neither free nor in use is harmless, so check the trees
            self.check_all()

    def check_roots(self) -> None:
        """Check the path to the first leaf of each database. Raises ``lmdb.CorruptedError``."""
        for page in self._leaves(self._main_root):
            for root, _ in self._databases(page):
                next(self._leaves(root), None)

    def check_all(self, limit_s: float = math.inf) -> None:
        """Check every page that is in use, level by level from the roots. Raises ``lmdb.CorruptedError``.

        Arguments:
            limit_s: stop after this many seconds. Each commit replaces the upper pages, so these show best whether a
                state is still intact.
        """
        deadline_s = steady_s() + limit_s
        examined = 0
        # The number of each page, and whether its tree has overflow pages.
        level = [(root, True) for root in (self._free_root, self._main_root) if root != _NO_PAGE]
        while level:
            next_level: list[tuple[int, bool]] = []
            for number, has_overflow in sorted(level):  # in file order
                examined += 1
                # More visits than pages means a cycle.
                if examined > self.last_page:
                    raise lmdb.CorruptedError("a page leads back to itself")
                if examined > _CHECKED_PAGES_MIN and steady_s() > deadline_s:
                    return
                kind, page = self._page(number)
                if kind == _BRANCH:
                    next_level += [(child, has_overflow) for child in self._children(page)]
                elif has_overflow:
                    # The main database is marked as having overflow pages, so that its leaves lead on to the other trees.
                    self._check_overflow(page)
                    next_level += self._databases(page)
                else:
                    # Reading the positions checks them.
                    self._node_positions(page)
            level = next_level

    def sync(self) -> None:
        """Sync the file to disk. Raises ``lmdb.Error``."""
        try:
            with open(open_file(self._path, SYNC_ACCESS), "rb", buffering=0) as file:
                sync_file(file.fileno())
        except OSError as error:
            reraise_interrupt(error)
            raise lmdb.Error(f"fsync: {error.strerror}") from error

    def main_records(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the keys and values of the unnamed database. For an overflow value, return its location instead.

        Raises:
            lmdb.CorruptedError: a page is missing or damaged.
        """
        for page in self._leaves(self._main_root):
            for key, _, position, size in self._nodes(page):
                yield key, page[position : position + size]

    # ------------------------------------------------------------------------------------------------ pages

    def _file_size(self) -> int:
        return os.fstat(self._file).st_size

    def _read(self, position: int, size: int) -> bytes:
        data = pread(self._file, size, position)
        if len(data) != size:
            raise lmdb.CorruptedError(f"the file ends before byte {position + size:,}, which is in use")
        return data

    def _page(self, number: int, kinds: int = _BRANCH | _LEAF) -> tuple[int, bytes]:
        """Return the type and content of a page that is in use, after checking its header.

        ``kinds`` has the bits of the types that the caller expects. Raises ``lmdb.CorruptedError``.
        """
        if not _METAS <= number <= self.last_page:
            raise lmdb.CorruptedError(f"there is no page {number}")
        page = self._read(number * self.page_bytes, self.page_bytes)
        # Only version 3 of the header has a transaction, so that list has one item or none.
        stored_number, *transaction, _, flags, _, _ = self._layout.header.unpack_from(page)
        kind = flags & _KINDS
        if stored_number != number or kind not in (_BRANCH, _LEAF, _OVERFLOW) or not kind & kinds:
            raise lmdb.CorruptedError(f"page {number} is damaged")
        if self._layout.has_transactions and transaction[0] > self.transaction:
            raise lmdb.CorruptedError(f"page {number} is of a later transaction than the file")
        return kind, page

    def _leaves(self, root: int) -> Iterator[bytes]:
        """Yield the leaf pages of a tree, in key order."""
        stack = [root] if root != _NO_PAGE else []
        examined = 0
        while stack:
            examined += 1
            if examined > self.last_page:
                raise lmdb.CorruptedError("a page leads back to itself")
            kind, page = self._page(stack.pop())
            if kind == _LEAF:
                yield page
            else:
                stack += reversed(self._children(page))

    def _children(self, page: bytes) -> list[int]:
        """Return the page numbers of a branch's children. A branch node keeps the number in its size and its flags."""
        return [low | high << 32 for _, high, _, low in self._nodes(page)]

    def _value(self, page: bytes, flags: int, position: int, size: int) -> bytes:
        if flags & _IN_OVERFLOW:
            return self._read(
                self._first_overflow_page(page, position, size) * self.page_bytes + self._layout.header.size, size
            )
        return self._slice_of(page, position, size)

    def _node_positions(self, page: bytes) -> tuple[int, ...]:
        """Return the stored position of each node of a branch or leaf page, after checking that they lie within the page.

        The array of positions follows the header. Then comes free space, from ``lower`` to ``upper``, and then the nodes. All
        stored positions are relative to the layout's ``offset``.
        """
        *_, lower, upper = self._layout.header.unpack_from(page)
        header_bytes = self._layout.header.size
        offset = self._layout.offset
        count = (lower + offset - header_bytes) // 2  # two bytes for each position, from the header to the free space
        has_valid_free_space = lower <= upper and upper + offset <= len(page)
        if count < 0 or not has_valid_free_space:
            raise lmdb.CorruptedError("a page's index is damaged")
        positions = struct.unpack_from(f"={count}H", page, header_bytes)
        if max(positions, default=0) + offset + _NODE.size > len(page):
            raise lmdb.CorruptedError("a page's index is damaged")
        return positions

    def _nodes(self, page: bytes) -> list[Node]:
        """Return the nodes of a branch or leaf page, each as ``(key, flags, position of the value, size of the value)``."""
        offset = self._layout.offset
        pads_keys = self._layout.has_transactions
        unpack = _NODE.unpack_from
        header_bytes = _NODE.size
        nodes = []
        for position in self._node_positions(page):
            size, flags, key_bytes = unpack(page, position + offset)
            key_start = position + offset + header_bytes
            key_end = key_start + key_bytes
            # In version 3, a key of odd length is followed by one byte of padding.
            nodes.append((page[key_start:key_end], flags, key_end + (key_bytes & pads_keys), size))
        return nodes

    def _databases(self, page: bytes) -> Iterator[tuple[int, bool]]:
        """Return the root of each database whose record is in a leaf page, and whether it has overflow pages."""
        for _, flags, position, _ in self._nodes(page):
            if flags & _IS_DATABASE:
                overflow_pages, root = _OVERFLOW_PAGES_AND_ROOT.unpack(self._slice_of(page, position, _DATABASE.size))
                if root != _NO_PAGE:
                    yield root, overflow_pages > 0

    def _check_overflow(self, page: bytes) -> None:
        """Check the pages of the values that do not fit into a leaf page."""
        for _, flags, position, size in self._nodes(page):
            if flags & _IN_OVERFLOW:
                self._first_overflow_page(page, position, size)

    def _first_overflow_page(self, page: bytes, position: int, size: int) -> int:
        """Return the first page of an overflow value, after checking that all its pages exist."""
        number = int(_NUMBER.unpack(self._slice_of(page, position, _NUMBER.size))[0])
        *_, low, high = self._layout.header.unpack_from(self._page(number, _OVERFLOW)[1])
        pages = low | high << 16  # a shorter value may have replaced a longer one
        if number + pages > self._pages_in_file or pages * self.page_bytes < size:
            raise lmdb.CorruptedError(f"the file ends within the value that begins at page {number}")
        return number

    def _slice_of(self, page: bytes, position: int, size: int) -> bytes:
        part = page[position : position + size]
        if len(part) != size:
            raise lmdb.CorruptedError("a value reaches over the end of its page")
        return part

    def _free_pages(self) -> Iterator[int]:
        """Return the page numbers in the free list. Each of its values is a count followed by that many numbers."""
        for page in self._leaves(self._free_root):
            for _, flags, position, size in self._nodes(page):
                value = self._value(page, flags, position, size)
                yield from struct.unpack(f"={size // _NUMBER.size}Q", value)[1:]
