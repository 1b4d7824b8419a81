"""``SORT`` and ``SORT_RO``. Their patterns name keys that depend on stored data, so they always run in isolation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from django_keyspace.dialects.redis.table import ONE_KEY, Context, command, syntax_error
from django_keyspace.dialects.redis.values import integer_of
from django_keyspace.exceptions import WrongType
from django_keyspace.operations import ops
from django_keyspace.operations.collections import MEMBERS_PER_CALL_MAX, collection_call
from django_keyspace.operations.long_keys import stored_key
from django_keyspace.operations.steps import Steps
from django_keyspace.store.collections.words import score_of
from django_keyspace.store.records.record import COLLECTION_TYPES, TYPE_AT

_READ_ALL: Final = {"list": ("lrange", [b"0", b"-1"]), "zset": ("zrange", [b"0", b"-1"]), "set": ("smembers", [])}
_NOT_A_NUMBER: Final = "One or more scores can't be converted into double"


@dataclass(slots=True)
class _Options:
    by: bytes = b""
    get: list[bytes] = field(default_factory=list)
    store: bytes | None = None
    limit: slice = field(default_factory=lambda: slice(None))
    is_sorted: bool = True
    is_alpha: bool = False
    is_descending: bool = False


def _options_of(words: Sequence[bytes], may_store: bool) -> _Options:
    options = _Options()
    rest = list(reversed(words))
    while rest:
        word = rest.pop().upper()
        if word in (b"ASC", b"DESC"):
            options.is_descending = word == b"DESC"
        elif word == b"ALPHA":
            options.is_alpha = True
        elif word == b"LIMIT" and len(rest) > 1:
            start = max(integer_of(rest.pop()), 0)
            count = integer_of(rest.pop())
            options.limit = slice(start, None if count < 0 else start + count)
        elif word == b"STORE" and rest and may_store:
            options.store = stored_key(rest.pop())
        elif word == b"BY" and rest:
            options.by = rest.pop()
            options.is_sorted &= b"*" in options.by
        elif word == b"GET" and rest:
            options.get.append(rest.pop())
        else:
            raise syntax_error()
    return options


def _sort(may_store: bool, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key = arguments[0]
    options = _options_of(arguments[1:], may_store)
    record = yield from context.read_for_update(key)
    type_name = "list" if record is None else COLLECTION_TYPES.get(record[TYPE_AT])
    if type_name not in _READ_ALL:
        raise WrongType("The value under the key is not a list, set or sorted set.")
    name, words = _READ_ALL[type_name]
    members = list((yield collection_call(context.database, name, [key, *words])))
    if options.is_sorted:
        members = yield from _sorted(context, members, options)
    if options.is_descending:
        members.reverse()
    values = []
    budget = context.reply_budget()
    for member in members[options.limit]:
        for pattern in options.get or [b"#"]:
            value = member if pattern == b"#" else (yield from _look_up(context, pattern, member))
            values.append(budget.spend(value))
    if options.store is None:
        return values
    yield from ops.delete(context.database, options.store)
    for start in range(0, len(values), MEMBERS_PER_CALL_MAX):
        items = [value or b"" for value in values[start : start + MEMBERS_PER_CALL_MAX]]
        yield collection_call(context.database, "rpush", [options.store, *items], context.flags)
    return len(values)


def _sorted(context: Context, members: list[bytes], options: _Options) -> Steps[list[bytes]]:
    rows: list[tuple[object, bytes]] = []
    budget = context.reply_budget()
    for member in members:
        weight = budget.spend((yield from _look_up(context, options.by, member))) if options.by else member
        if options.is_alpha:
            rows.append(((weight is not None, weight), member))
        else:
            rows.append((score_of(weight.lstrip(), _NOT_A_NUMBER) if weight else 0.0, member))
    return [member for _, member in sorted(rows)]


def _look_up(context: Context, pattern: bytes, member: bytes) -> Steps[bytes | None]:
    """Return the string that ``prefix*suffix`` names for a member, or the hash field that ``prefix*suffix->field`` does."""
    prefix, star, rest = pattern.partition(b"*")
    suffix, _, name = rest.partition(b"->")
    key = stored_key(prefix + member + (suffix if name else rest))
    if not star or not key:
        return None
    record = yield from ops.get(context.database, key)
    if record is None or COLLECTION_TYPES.get(record[TYPE_AT]) != ("hash" if name else None):
        return None
    return (yield collection_call(context.database, "hget", [key, name])) if name else context.data_of(record)


command("sort", -2, "change", ONE_KEY)(partial(_sort, True))
command("sort_ro", -2, "multistep", ONE_KEY)(partial(_sort, False))
