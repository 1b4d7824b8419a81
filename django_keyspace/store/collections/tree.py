"""A B-tree whose branches count the entries below them, so that it finds an entry by its key or by its position.

A node is a list, stored as MessagePack::

    leaf      [keys, values or None]
    branch    [separators, page numbers, counts]      the first separator is not used

A command changes nodes in memory, without regard to their size. :meth:`Tree.pack` then splits the large ones and merges the
sparse ones. The result depends only on the stored bytes and the command, so all members of a cluster store the same pages.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Any, Final

from msgpack import Packer, unpackb

PAGE_BYTES: Final = 1700
"""With its key, a page this large still shares an LMDB page with another."""
_SPARSE_BYTES: Final = PAGE_BYTES // 4
_BRANCH: Final = 3
"""The length of a branch node."""
_BRANCH_HEADER: Final = 0x90 + _BRANCH
"""The first byte of a list of that length in MessagePack."""

Node = list[Any]
Chunk = tuple[list[bytes], Any]
"""Consecutive keys, and their values or None."""
_Piece = tuple[bytes, int, bytes]
"""A node that fits into a page: its separator, its number of entries and its bytes."""

_Path = list[tuple[Node, int]]
"""The branches from the root to a leaf, each with the index of the next node."""

_FEW_CHANGES: Final = 2
"""A member's new score is two changes in the tree by score."""
_DECODED_MAX: Final = 256
_decoded: Final[dict[bytes, tuple[Node, bytes]]] = {}
"""Cache of decoded roots and branches by their bytes, since most commands need the same ones.

Commands change copies. The second item is empty, or the packed branch without its counts.
"""


def _decode(packed: bytes, is_root: bool = False) -> Node:
    """Return the node in packed bytes, which the caller may change. Roots and branches go through the cache."""
    is_often_read = is_root or packed[0] == _BRANCH_HEADER
    if not is_often_read or len(packed) > PAGE_BYTES:
        node: Node = unpackb(packed)
        return node
    known = _decoded.get(packed)
    if known is not None:
        return _copy(known[0])
    node = unpackb(packed)
    _remember(packed, node)
    return node


def _remember(packed: bytes, node: Node) -> None:
    if len(_decoded) >= _DECODED_MAX:
        _decoded.clear()
    _decoded[packed] = _copy(node), b""


def _copy(node: Node) -> Node:
    return [None if column is None else column[:] for column in node]


class Pages:
    """The pages of one collection, with the changes of one command.

    Arguments:
        read: returns the bytes of a stored page. Its second argument is False if the page is only being freed.
        next_number: the number of the next new page.
        size_bytes: the total size of the pages.

    Attributes:
        nodes: the pages that were read, by number.
        branches: the bytes of the branches among them.
        dirty: the numbers of the pages that were changed and are not packed yet.
        writes: the new bytes of pages, or None for freed ones.
    """

    __slots__ = ("branches", "dirty", "next_number", "nodes", "read", "size_bytes", "sizes", "writes")

    def __init__(self, read: Callable[[int, bool], bytes], next_number: int, size_bytes: int) -> None:
        self.read = read
        self.next_number = next_number
        self.size_bytes = size_bytes
        self.nodes: dict[int, Node] = {}
        self.branches: dict[int, bytes] = {}
        self.sizes: dict[int, int] = {}
        self.dirty: set[int] = set()
        self.writes: dict[int, bytes | None] = {}

    def load(self, number: int) -> Node:
        """Return the node of a page."""
        node = self.nodes.get(number)
        if node is None:
            packed = self.writes.get(number) or self.read(number, True)
            self.sizes[number] = len(packed)
            node = self.nodes[number] = _decode(packed)
            if len(node) == _BRANCH:
                self.branches[number] = packed
        return node

    def write(self, number: int, packed: bytes | None) -> None:
        """Replace a page that was loaded, or free it."""
        if packed != self.branches.pop(number, b""):
            size_bytes = len(packed or b"")
            self.size_bytes += size_bytes - self.sizes.get(number, 0)
            self.sizes[number] = size_bytes
            self.writes[number] = packed
        self.nodes.pop(number, None)
        self.dirty.discard(number)

    def add(self, packed: bytes) -> int:
        """Add a page, and return its number."""
        self.next_number += 1
        self.write(self.next_number - 1, packed)
        return self.next_number - 1

    def free_subtree(self, number: int) -> None:
        """Free a page and all below it, without decoding leaves."""
        node = self.nodes.get(number)
        if node is None:
            packed = self.read(number, False)
            self.sizes[number] = len(packed)
            node = unpackb(packed) if packed[0] == _BRANCH_HEADER else []
        for child in node[1] if len(node) == _BRANCH else ():
            self.free_subtree(child)
        self.write(number, None)


class Tree:
    """A sequence of entries. If they are sorted by key, the methods that take a key work too.

    In a tree without values, an entry's key is returned as its value.
    """

    __slots__ = ("_is_sorted", "_pages", "_paths", "_root", "_stored_root")

    def __init__(self, pages: Pages, root: bytes, *, is_sorted: bool, has_values: bool) -> None:
        self._pages = pages
        self._stored_root = root
        self._is_sorted = is_sorted
        self._paths: list[_Path] | None = []  # of the changed entries, while they are few
        self._root = _decode(root, True) if root else [[], [] if has_values else None]

    # ------------------------------------------------------------------------------------------------- by key

    def get(self, key: bytes) -> Any:
        """Return the value of a key, or None."""
        node = self._root
        load = self._pages.load
        while len(node) == _BRANCH:
            separators, children, _ = node
            node = load(children[bisect_right(separators, key, 1) - 1])
        keys, values = node
        at = bisect_left(keys, key)
        if at == len(keys) or keys[at] != key:
            return None
        return values[at] if values else keys[at]  # a tree without values returns the key itself

    def rank(self, key: bytes) -> int:
        """Return the number of smaller keys."""
        node = self._root
        before = 0
        while len(node) == _BRANCH:
            at = bisect_right(node[0], key, 1) - 1
            before += sum(node[2][:at])
            node = self._pages.load(node[1][at])
        return before + bisect_left(node[0], key)

    def put(self, key: bytes, value: Any = None) -> Any:
        """Add or replace an entry. Returns its old value, or None."""
        (keys, values), path = self._descend(key)
        at = bisect_left(keys, key)
        if at == len(keys) or keys[at] != key:
            keys.insert(at, key)
            if values is not None:
                values.insert(at, value)
            self._note(path, 1)
            return None
        if values is None:
            return key
        old, values[at] = values[at], value
        if old != value:
            self._note(path, 0)
        return old

    def remove(self, key: bytes) -> Any:
        """Remove an entry. Returns its value, or None."""
        (keys, values), path = self._descend(key)
        at = bisect_left(keys, key)
        if at == len(keys) or keys[at] != key:
            return None
        del keys[at]
        self._note(path, -1)
        return key if values is None else values.pop(at)

    def _descend(self, key: bytes) -> tuple[Node, _Path]:
        node = self._root
        path = []
        load = self._pages.load
        while len(node) == _BRANCH:
            at = bisect_right(node[0], key, 1) - 1
            path.append((node, at))
            node = load(node[1][at])
        return node, path

    def _note(self, path: _Path, added: int) -> None:
        if self._paths is not None:
            self._paths = [*self._paths, path] if len(self._paths) < _FEW_CHANGES else None
        for branch, at in path:
            branch[2][at] += added
            self._pages.dirty.add(branch[1][at])

    # ------------------------------------------------------------------------------------------------- by position

    def chunks(self, start: int, stop: int, *, backward: bool = False) -> Iterator[Chunk]:
        """Yield the entries from ``start`` up to ``stop``, leaf by leaf. Backward, each leaf's entries are reversed too."""
        while start < stop:
            (keys, values), at, _ = self._seek(stop - 1 if backward else start)
            if backward:
                wanted = stop - start
                # A slice that runs backward through the first entry must end with None, since -1 means the last.
                end = at - wanted if at >= wanted else None
                part = slice(at, end, -1)
                stop -= at + 1
            else:
                part = slice(at, at + stop - start)
                start += len(keys) - at
            yield keys[part], values and values[part]

    def entry(self, position: int) -> tuple[bytes, Any]:
        """Return the key and value at a position."""
        (keys, values), at, _ = self._seek(position)
        return keys[at], (values or keys)[at]

    def insert(self, position: int, keys: list[bytes]) -> None:
        """Insert entries without values."""
        leaf, at, path = self._seek(position)
        leaf[0][at:at] = keys
        self._note(path, len(keys))

    def cut(self, start: int, stop: int) -> None:
        """Remove the entries from ``start`` up to ``stop``."""
        if start < stop:
            self._paths = None
            self._cut(self._root, start, stop)

    def _cut(self, node: Node, start: int, stop: int) -> None:
        if len(node) != _BRANCH:
            for column in filter(None, node):
                del column[start:stop]
            return
        _, children, counts = node
        ends = list(accumulate(counts))
        for at in range(bisect_left(ends, stop), bisect_right(ends, start) - 1, -1):
            # From the right, so that deleting a child does not move those that are still to come.
            begin = ends[at] - counts[at]
            low = max(start - begin, 0)
            high = min(stop - begin, counts[at])
            if high - low == counts[at] and len(children) > 1:
                self._pages.free_subtree(children[at])
                for column in node:
                    del column[at]
            elif low < high:
                self._cut(self._pages.load(children[at]), low, high)
                self._note([(node, at)], low - high)

    def _seek(self, position: int) -> tuple[Node, int, _Path]:
        """Return the leaf that holds a position, the index in it, and the path to it.

        The end position is in the last leaf.
        """
        node = self._root
        path = []
        while len(node) == _BRANCH:
            at = 0
            _, children, counts = node
            if position >= counts[0]:
                ends = list(accumulate(counts))
                at = bisect_right(ends, position, 0, len(ends) - 1)
                position -= ends[at] - counts[at]
            path.append((node, at))
            node = self._pages.load(children[at])
        return node, position, path

    # ------------------------------------------------------------------------------------------------- storing

    def pack(self) -> bytes:
        """Hand the changed nodes to :class:`Pages`, and return the bytes of the root. The tree must not be empty."""
        pages = self._pages
        root = self._root
        pack = Packer(buf_size=4 * PAGE_BYTES).pack
        stored = self._stored_root
        if self._paths and is_branch(root) and (packed_root := self._pack_paths(self._paths, pack)):
            return packed_root
        while True:
            pieces = self._pieces(root, pack, stored)
            stored = b""
            if len(pieces) > 1:
                separators, counts, packed = zip(*pieces, strict=True)
                root = [list(separators), list(map(pages.add, packed)), list(counts)]
            elif len(root) == _BRANCH and len(root[1]) == 1:
                (number,) = root[1]
                root = pages.load(number)
                pages.write(number, None)
            else:
                _, _, root_page = pieces[0]
                if not is_branch(root) and len(root_page) <= PAGE_BYTES:
                    _remember(root_page, root)
                return root_page

    def _pack_paths(self, paths: list[_Path], pack: Callable[[Node], bytes]) -> bytes | None:
        """Fast path: do what :meth:`pack` does without searching the branches. Returns None if a page must split or merge."""
        pages = self._pages
        writes = {}
        for path in paths:
            for branch, at in path:
                if (number := branch[1][at]) not in writes:
                    node = pages.nodes[number]
                    packed = _recounted(node, pages.branches[number], pack) if len(node) == _BRANCH else pack(node)
                    if not min(_SPARSE_BYTES, pages.sizes[number]) <= len(packed) <= PAGE_BYTES:
                        return None
                    writes[number] = packed
        root = _recounted(self._root, self._stored_root, pack)
        if len(root) > PAGE_BYTES:
            return None
        for number, packed in writes.items():
            pages.write(number, packed)
        return root

    def _pieces(self, node: Node, pack: Callable[[Node], bytes], stored: bytes = b"") -> list[_Piece]:
        """Store the changed nodes below a node, and return the node itself in pieces that fit into pages.

        ``stored`` are the bytes that the node had, which it keeps if only its children have changed.
        """
        if len(node) == _BRANCH:
            for number in sorted(self._pages.dirty.intersection(node[1])):
                if number in self._pages.dirty:  # not merged into its neighbour meanwhile
                    self._store_child(node, number, pack)
        if len(stored) <= PAGE_BYTES and stored in _decoded:
            if (known := _decoded.get(stored)) and known[0] == node:
                return [(b"", _count(node), stored)]
            _decoded.pop(stored, None)
        return self._split(node, b"", pack) if node[0] else []

    def _store_child(self, branch: Node, number: int, pack: Callable[[Node], bytes]) -> None:
        """Pack a changed child. Splits it if it is too large, merges it if it is sparse, and frees it if it is empty."""
        pages = self._pages
        separators, children, counts = branch
        at = children.index(number)
        node = pages.nodes[number]
        pieces = self._pieces(node, pack, pages.branches.get(number, b""))
        is_sparse = False
        if len(pieces) == 1:
            _, _, packed = pieces[0]
            is_sparse = len(packed) < min(_SPARSE_BYTES, pages.sizes[number])
        if is_sparse and len(children) > 1:
            at = max(at - 1, 0)  # merge with the left neighbor; the first child has only a right one
            left = pages.load(children[at])
            right = pages.load(children[at + 1])
            if len(right) == _BRANCH:
                # A branch's first separator is unused, but in the middle of the merged branch it must be right.
                right_separators, _, _ = right
                right_separators[0] = separators[at + 1]
            pages.write(children[at + 1], None)
            del separators[at + 1], children[at + 1], counts[at + 1]
            joined = [None if one is None else one + other for one, other in zip(left, right, strict=True)]
            pieces = self._pieces(joined, pack)
        if not pieces:
            pages.write(children[at], None)
            del separators[at], children[at], counts[at]
            return
        _, counts[at], packed = pieces[0]
        pages.write(children[at], packed)
        for separator, count, packed in pieces[1:]:
            at += 1
            separators.insert(at, separator)
            children.insert(at, pages.add(packed))
            counts.insert(at, count)

    def _split(self, node: Node, separator: bytes, pack: Callable[[Node], bytes]) -> list[_Piece]:
        """Halve a node until each piece fits into a page, or cannot be divided."""
        packed = pack(node)
        keys = node[0]
        divisible_from = 4 if is_branch(node) else 2  # each half of a branch keeps two children
        if len(packed) <= PAGE_BYTES or len(keys) < divisible_from:
            if is_branch(node) and len(packed) <= PAGE_BYTES:
                _remember(packed, node)
            return [(separator, _count(node), packed)]
        del packed
        half = len(keys) // 2
        middle = keys[half] if self._is_sorted else b""
        if self._is_sorted and not is_branch(node):
            middle = separator_between(keys[half - 1], middle)
        left = [column and column[:half] for column in node]
        right = [column and column[half:] for column in node]
        return self._split(left, separator, pack) + self._split(right, middle, pack)


def _recounted(branch: Node, stored: bytes, pack: Callable[[Node], bytes]) -> bytes:
    """Pack a branch in which only the counts may differ from its stored bytes."""
    known = _decoded.get(stored)
    if known is None:
        return pack(branch)
    (separators, children, old_counts), head = known
    if old_counts == branch[2]:
        return stored
    counts = pack(branch[2])
    head = head or pack(branch)[: -len(counts)]
    _decoded.pop(stored, None)
    _decoded[packed := head + counts] = [separators, children, branch[2][:]], head
    return packed


def separator_between(low: bytes, high: bytes) -> bytes:
    """Return the shortest prefix of ``high`` that sorts after ``low``."""
    for index, (low_byte, high_byte) in enumerate(zip(low, high, strict=False)):
        if low_byte != high_byte:
            return high[: index + 1]
    return high[: len(low) + 1]


def is_branch(node: Node) -> bool:
    """Return whether a node has children."""
    return len(node) == _BRANCH


def _count(node: Node) -> int:
    """Return the number of entries in and below a node."""
    if len(node) == _BRANCH:
        _, _, counts = node
        return sum(counts)
    keys, _ = node
    return len(keys)
