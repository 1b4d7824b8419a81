"""Makes a ``kv.atomic()`` block depend on the durable keys that it reads on its alias, as it does on objects.

Values on an evictable alias are not guarded, since packages read their caches anywhere. Neither are sessions and other
values that take effect at once (``direct_writes.py``): the block would conflict with its own write.
"""

from typing import Any, Final

from django_keyspace.backend.direct_writes import (
    ObjectBlock,
    is_written_at_once,
    open_block_on,
    write_guards,
)
from django_keyspace.exceptions import NotSupported
from django_keyspace.operations import Call, changes_data, named_keys, ops
from django_keyspace.operations.steps import Steps, map_calls

_KEY_READS: Final = frozenset({"exists", "length", "ttl", "collection_read", "batch"})
"""The reads of named keys whose results do not have the keys' revisions."""
_LISTINGS: Final = frozenset({"list", "count", "match_regex", "match_similar"})


def block_that_guards(cache: Any, key: object = None) -> ObjectBlock | None:
    """Return the caller's ``kv.atomic()`` block, if it depends on a read of this cache."""
    if not write_guards():
        return None
    block = open_block_on(cache)
    if block is None or cache._alias_state.config.evictable or is_written_at_once(key):
        return None
    return block


def guarding_reads[R](cache: Any, steps: Steps[R], key: object = None) -> Steps[R]:
    """Return the steps of a call of the cache. Inside ``kv.atomic()``, they guard each key that they read."""
    block = block_that_guards(cache, key)
    if block is None:
        return steps

    def guard(call: Call) -> Steps[Any]:
        read = call
        if call[0] == "at":
            _, level, _, _, read = call
            if level == "dirty":  # the caller has asked for a value that may be outdated
                return (yield call)
        name = read[0]
        if name in _LISTINGS:
            raise _listing_error()
        if call[0] in ("get", "get_many"):
            result = yield call
            block.guard_keys(_keys_of(call), [result] if name == "get" else result)
            return result
        if name in ("get", "get_many") or (name in _KEY_READS and not changes_data(read)):
            # The revisions are read first. If they still hold at the commit, they have held for the read too.
            keys = _keys_of(read)
            records = yield from ops.get_many(cache._database, keys)
            block.guard_keys(keys, records)
        return (yield call)

    return map_calls(steps, guard)


def refuse_listing(cache: Any) -> None:
    """Raise NotSupported if the caller's block would have to guard a listing of this cache."""
    if block_that_guards(cache) is not None:
        raise _listing_error()


def _keys_of(read: Call) -> list[bytes]:
    keys = named_keys(read)
    if keys is None:  # a batch that counts
        raise _listing_error()
    return keys


def _listing_error() -> NotSupported:
    return NotSupported(
        "The keys of a durable alias cannot be listed or counted inside its kv.atomic() block, which would not notice "
        "if they changed. Read them by name, or before the block. If the result may be outdated, use dirty_list_keys() "
        "or dirty_count()."
    )
