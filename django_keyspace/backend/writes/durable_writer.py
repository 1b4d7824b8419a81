"""Makes a record non-evictable before a durable alias changes it.

Writes such as ``incr``, ``touch`` and those of collections keep a record's flags. A record that a cache has left would therefore
stay evictable. The store cannot change that rule, since the members of a cluster must apply a write alike, whatever their
release. So the alias reads the records first, and rewrites the evictable ones with a ``cas`` that every release knows.

On nodes, that read would cost a round trip. So the write goes first, and the node refuses it if a record needs a rewrite.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.backend.values.codec import signing_key_index
from django_keyspace.client.embedded import Engine
from django_keyspace.exceptions import ConditionFailed, KeyspaceError, UnknownOutcome
from django_keyspace.operations import BLOCKS, KEEP, Call, collections, created_keys, named_keys, safe_read
from django_keyspace.operations.steps import Steppable, Steps
from django_keyspace.store.records.record import (
    FLAGS_AT,
    REDIS_KEY,
    TYPE_AT,
    Flag,
    inflate,
    is_auto_compressed_text,
    is_signed,
    payload_of,
    unchanged,
)
from django_keyspace.store.records.tag_records import RESERVED_PREFIX, UNCOUNTED_KEY, is_tagged

if TYPE_CHECKING:
    from django_keyspace.client.remote import RemoteEngine
    from django_keyspace.protocol.link import NameWithExtra

_KEEP_FLAGS: Final = frozenset(
    {"incr", "incr_float", "append", "touch", "rename", "set_expiry", "remove_expiry", "collection_write"}
)
"""The writes that leave the flags of an existing record as they are."""
_MAY_KEEP_FLAGS: Final = _KEEP_FLAGS | BLOCKS
_AUTO_COMPRESSED: Final = int(Flag.COMPRESSED | Flag.AUTOMATIC)
_INFLATED_BYTES_MAX: Final = 2**30
"""Bounds the memory. The store checks its own limit for values."""
_ATTEMPTS: Final = 5
"""How often a record is rewritten while others keep changing it."""
_GUARDED_KEYS_MAX: Final = 1000
"""A node looks the keys up on its event loop."""

_are_known_durable: Final = ContextVar("django_keyspace_records_are_durable", default=False)


@contextlib.contextmanager
def records_known_durable() -> Iterator[None]:
    """Spare the writes in the block their extra read. Only durable aliases may ever have written their keys."""
    token = _are_known_durable.set(True)
    try:
        yield
    finally:
        _are_known_durable.reset(token)


def should_become_durable(key: bytes, record: bytes) -> bool:
    """Return whether a record is evictable, and is neither a lock, nor part of the tags, nor unreadable for this site."""
    flags = record[FLAGS_AT]
    if not flags & Flag.EVICTABLE or flags & Flag.LEASE:
        return False
    if key.startswith(RESERVED_PREFIX) or is_tagged(record):
        return False
    # An unreadable value is a miss while it is evictable, and would become an error.
    return not is_signed(record) or signing_key_index(record) is not None


def durable_flags(record: bytes) -> int:
    """Return the flags of an evictable record once it is non-evictable."""
    flags = record[FLAGS_AT] & ~int(Flag.EVICTABLE)
    if not flags & Flag.COMPRESSED:
        flags &= ~REDIS_KEY  # an append has left this bit of a compressed value, which would now read as that mark
    return flags


def make_durable_call(database: int, key: bytes, record: bytes) -> Call:
    """Return the write that makes a record non-evictable, unless it has changed since it was read.

    Only its header changes, so a large collection keeps its pages.
    """
    flags = durable_flags(record) & ~int(Flag.OVERLAID)
    value = (record[TYPE_AT], flags, payload_of(record))
    return ("cas", database, unchanged(key, record), value, KEEP)


def _rewrite_before_change(database: int, key: bytes, record: bytes) -> Call | None:
    """Return the write that a record needs before a durable alias changes it, if any."""
    flags = record[FLAGS_AT]
    if flags & Flag.EVICTABLE and not should_become_durable(key, record):
        return None
    # An append decompresses a value, but leaves the flag AUTOMATIC, which would then read as the mark REDIS_KEY.
    if is_auto_compressed_text(record):
        plain_flags = flags & ~(_AUTO_COMPRESSED | int(Flag.EVICTABLE | Flag.OVERLAID))
        payload = inflate(payload_of(record), _INFLATED_BYTES_MAX)
        return ("cas", database, unchanged(key, record), (record[TYPE_AT], plain_flags, payload), KEEP)
    return make_durable_call(database, key, record) if flags & Flag.EVICTABLE else None


class DurableWriterEngine(Steppable):
    """Wraps the engine of an alias that is not evictable.

    Arguments:
        database: that of the alias. The counter of fencing tokens, for example, is in another one.
        remote: the lowest engine, unless the alias has a folder.
    """

    def __init__(self, engine: Engine, database: int, remote: RemoteEngine | None) -> None:
        self._remote = remote
        self._engine = engine
        self._database = database
        self.reads_inline = engine.reads_inline
        self.read = engine.read
        self.close = engine.close

    def write(self, name: str, *arguments: Any) -> Any:
        """Run a write. Raises KeyspaceError."""
        return self.execute(name, *arguments) if name in _MAY_KEEP_FLAGS else self._engine.write(name, *arguments)

    def execute(self, name: str, *arguments: Any) -> Any:
        """Run an operation. Raises KeyspaceError."""
        if name in _MAY_KEEP_FLAGS:
            return self._run(self._write_durably((name, *arguments)))
        return self._engine.execute(name, *arguments)

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """Async version of :meth:`execute`."""
        if name in _MAY_KEEP_FLAGS:
            return await self._arun(self._write_durably((name, *arguments)))
        return await self._engine.aexecute(name, *arguments)

    def _execute(self, call: Call) -> Any:
        return self._engine.execute(*call)

    async def _aexecute(self, call: Call) -> Any:
        return await self._engine.aexecute(*call)

    def _write_durably(self, call: Call) -> Steps[Any]:
        """Make the records of a write non-evictable, run it, and return its result."""
        if _are_known_durable.get():
            return (yield call)
        keys = list(dict.fromkeys(self._keys_that_keep_flags(call)))
        if not keys:
            return (yield call)
        guarded_name = self._name_with_guard(call[0], keys)
        if guarded_name is None:
            return (yield from self._rewrite_first(call, keys))
        try:
            result = yield (guarded_name, *call[1:])
        except ConditionFailed:
            if not guarded_name.reply:
                raise
            return (yield from self._rewrite_first(call, keys))
        if not guarded_name.has_succeeded:
            yield from self._rewrite_afterwards(call)
        return result

    def _name_with_guard(self, name: str, keys: list[bytes]) -> NameWithExtra | None:
        """Return a write's name with the extra that has the node check its keys, or None if the node cannot do that."""
        if self._remote is None or len(keys) > _GUARDED_KEYS_MAX:
            return None
        # A site with a folder does not pay for these imports.
        from django_keyspace.protocol.frames import DURABLE_EXTRA
        from django_keyspace.protocol.link import NameWithExtra

        if not self._remote.knows(DURABLE_EXTRA):
            return None
        guarded_name = NameWithExtra(name)
        guarded_name.call = (DURABLE_EXTRA, self._database, keys)
        return guarded_name

    def _rewrite_afterwards(self, call: Call) -> Steps[None]:
        """Make the records of a write non-evictable after an attempt without the guard, such as a retry, has applied it."""
        keys = list(dict.fromkeys(self._keys_that_keep_flags(call, is_applied=True)))
        try:
            yield from self._rewrite(keys)
        except KeyspaceError as error:
            raise UnknownOutcome(
                "The write was applied, but its record may still be evictable. Check its effect before you repeat it. "
                f"{error}"
            ) from error

    def _rewrite_first(self, call: Call, keys: list[bytes]) -> Steps[Any]:
        """Read and rewrite the records of a write, run it, and return its result."""
        if call[0] != "atomic":
            yield from self._rewrite(keys)
            return (yield call)
        # The block's conditions may name the records' revisions, so the rewrites have to follow them.
        _, conditions, calls = call
        rewrites = yield from self._rewrites_for(keys)
        is_applied, results = yield ("atomic", conditions, [*rewrites, *calls])
        return is_applied, results[len(rewrites) :] if is_applied else results

    def _rewrite(self, keys: list[bytes]) -> Steps[None]:
        for _ in range(_ATTEMPTS):
            rewrites = yield from self._rewrites_for(keys)
            if not rewrites:
                return
            # The next round finds those that another writer has changed meanwhile.
            yield ("batch", rewrites)

    def _rewrites_for(self, keys: list[bytes]) -> Steps[list[Call]]:
        """Read some keys, and return the writes that make their records non-evictable."""
        records, _, _, _ = yield safe_read(("get_many", self._database, [*keys, UNCOUNTED_KEY]))
        rewrites = [
            _rewrite_before_change(self._database, key, record)
            for key, record in zip(keys, records, strict=False)
            if record is not None
        ]
        return [rewrite for rewrite in rewrites if rewrite is not None]

    def _keys_that_keep_flags(self, call: Call, *, is_applied: bool = False) -> Iterator[bytes]:
        """Yield the keys of the records that a write may change without replacing their flags, before or after that write."""
        name = call[0]
        if name in BLOCKS:
            for inner_call in call[-1]:
                yield from self._keys_that_keep_flags(inner_call, is_applied=is_applied)
        elif name not in _KEEP_FLAGS or call[1] != self._database:
            return
        elif name == "rename":
            _, _, old_key, new_key = call
            yield new_key if is_applied else old_key  # the record under the new key is replaced
        elif name == "collection_write" and call[2] in collections.COMBINING:
            yield from created_keys(call)  # the other keys are only read
        else:
            yield from named_keys(call) or ()
