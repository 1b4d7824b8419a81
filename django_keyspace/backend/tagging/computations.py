"""Collects the tags of whatever is being computed: a request, a ``get_or_set``, a template fragment.

Computations nest, and follow the context into threads and tasks. A tag that is added to one belongs to all that enclose
it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Self

from django_keyspace.backend.tagging.names import dependency_names
from django_keyspace.backend.tagging.tables import tracked_tags
from django_keyspace.backend.tagging.transactions import DeferredInvalidation, Invalidate, defer, open_invalidations
from django_keyspace.store.tag_records import TAGS_MAX, tag_names

PAGE_PREFIX: Final = "views.decorators.cache.cache_page."
FRAGMENT_PREFIX: Final = "template.cache."
UNKNOWN_START: Final = b""
_DEPTH_MAX: Final = 100

StoreId = tuple[str, int]
"""A location and a database."""

_current: Final[ContextVar[Computation | None]] = ContextVar("django_keyspace_computation", default=None)
current: Final = _current.get
_is_in_use = False


@dataclass(frozen=True)
class Dependencies:
    """The tags of a value that is about to be stored.

    Attributes:
        key_prefix: the ``KEY_PREFIX`` to which the tags belong.
        start: the store's invalidation log when the computation began. None for a ``set`` outside a computation.
            ``UNKNOWN_START`` keeps the value out of the cache.
    """

    names: Collection[str]
    key_prefix: str
    start: bytes | None


class Computation:
    """A block in which tags are collected.

    Arguments:
        required: the tags that the caller has declared for the result.
        fragment: the key of the template fragment that is being rendered.

    Attributes:
        names: the tags so far.
        starts: each store's invalidation log, as it was before the computation read any data.
        is_storing: the next writes store the computation's result.
        invalidations: the pending invalidations of transactions whose uncommitted data the computation may have read.
    """

    __slots__ = ("_is_over", "_parent", "_required", "fragment", "invalidations", "is_storing", "names", "starts")

    def __init__(self, required: Collection[str] = (), fragment: str | None = None) -> None:
        self._parent = current()
        self._required = required
        self._is_over = self.is_storing = False
        self.fragment = fragment
        self.names: set[str] = set()
        self.starts: dict[StoreId, bytes] = {}
        self.invalidations: set[DeferredInvalidation] = set(open_invalidations())

    def __enter__(self) -> Self:
        _current.set(self)
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_over = True  # for tasks that outlive the block
        _current.set(self._parent)

    def has_required_tags(self) -> bool:
        """Return whether the value that was just read has the declared tags. An earlier release of the site stored none."""
        return self.names.issuperset(self._required)

    def begin(self) -> None:
        """Forget the tags of an old value, and start with the declared ones."""
        self.names = set()
        add(self._required)

    @contextmanager
    def storing(self) -> Iterator[None]:
        """Give the writes of a block the computation's tags. A subclass's ``add`` need not know about tags."""
        _current.set(self)  # a fragment that failed to render was never closed
        self.is_storing = True
        try:
            yield
        finally:
            self.is_storing = False


def enclosing() -> Iterator[Computation]:
    """Yield the running computations, from the innermost outwards."""
    computation = current()
    while computation is not None:
        if not computation._is_over:
            yield computation
        computation = computation._parent


def note_use() -> None:
    """Make every ``get_or_set`` in this process read the invalidation log first.

    Until tags are used, that read is skipped.
    """
    global _is_in_use
    _is_in_use = True


def is_in_use() -> bool:
    """Return whether this process has used tags."""
    return _is_in_use


def depends_on(*tags: object) -> None:
    """Tag everything that is being computed for the cache: values, fragments and the page.

    Arguments:
        tags: text, saved model instances, model classes, or iterables of these.
    Raises:
        InvalidArgument: something is not a tag.
    """
    note_use()
    add(dependency_names(tags))


def add(names: Collection[str]) -> None:
    """Add the names of tags to the running computations."""
    for computation in enclosing():
        if len(computation.names) <= TAGS_MAX:
            computation.names.update(names)


def accept_hit(record: bytes) -> bool:
    """Pass a tagged value's tags to the running computations.

    Returns False if this thread's open transaction has outdated it.
    """
    note_use()
    pending = open_invalidations()
    if pending or current() is not None:
        names = tag_names(record)
        if any(not invalidation.names.isdisjoint(names) for invalidation in pending):
            return False
        add(names)
    return True


def defer_until_commit(names: Collection[str], connections: Iterable[Any], invalidate: Invalidate) -> None:
    """Invalidate tags when the connections' transactions commit. Until then, the running computations are not cached."""
    for connection in connections:
        invalidation = defer(connection, names, invalidate)
        for computation in enclosing():
            computation.invalidations.add(invalidation)


def open_fragment(key: str) -> None:
    """Collect tags for ``{% cache %}``, which renders its fragment between a miss and a ``set``."""
    fragment = Computation(fragment=key)
    # A view loads rows and a fragment renders them, so the fragment depends on the tables that were read so far.
    fragment.names.update(*(outer.names & tracked_tags for outer in enclosing()))
    if sum(1 for _ in enclosing()) >= _DEPTH_MAX:  # fragments whose rendering failed were never closed
        fragment._parent = next((outer for outer in enclosing() if outer.fragment is None), None)
    _current.set(fragment)


def inherits_tags(key: object) -> bool:
    """Return whether a write in a computation stores its result, a page or a fragment. Sessions and the like get no tags."""
    computation = current()
    if computation is not None and computation.is_storing:
        return True
    return type(key) is str and key.startswith((PAGE_PREFIX, FRAGMENT_PREFIX))


def start_of(store: StoreId) -> bytes | None:
    """Return the start of the outermost computation that has one for a store."""
    starts = [computation.starts[store] for computation in enclosing() if store in computation.starts]
    return starts[-1] if starts else None


def dependencies(key: object, tags: Collection[str], key_prefix: str, store: StoreId) -> Dependencies | None:
    """Return what a value that is stored now depends on, or None if it has no tags. Closes the key's fragment."""
    running, names = list(enclosing()), set(tags)
    add(tags)
    fragment = next((each for each in running if each.fragment is not None and each.fragment == key), None)
    while running and running[-1].fragment is not None and running[-1] is not fragment:
        running.pop()  # it may have failed to render long ago
    if fragment is not None:
        _current.set(fragment._parent)
        names |= fragment.names
    elif running and inherits_tags(key):
        names |= running[0 if running[0].is_storing else -1].names
    if not names:
        return None
    seen = [invalidation for computation in running for invalidation in computation.invalidations]
    is_committed = not open_invalidations() and all(invalidation.is_committed() for invalidation in seen)
    return Dependencies(names, key_prefix, start_of(store) if is_committed else UNKNOWN_START)
