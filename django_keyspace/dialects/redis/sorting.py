"""``SORT`` and ``SORT_RO``.

A *pattern*, such as ``weight_*``, names another key for each member: the member replaces the star. Those keys depend on
stored data, so these commands always run in isolation, where all their operations are atomic together. The functions
that need data are generators, which yield operations for the store and receive their results.
"""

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


def _parse_options(words: Sequence[bytes], may_store: bool) -> _Options:
    """Parse ``[BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA] [STORE destination]``.

    ``may_store`` is False for ``SORT_RO``, which has no ``STORE``.
    """
    options = _Options()
    # Reversed, so that pop() takes the next word.
    remaining = list(reversed(words))
    while remaining:
        word = remaining.pop().upper()
        if word in (b"ASC", b"DESC"):
            options.is_descending = word == b"DESC"
        elif word == b"ALPHA":
            options.is_alpha = True
        elif word == b"LIMIT" and len(remaining) > 1:
            start = max(integer_of(remaining.pop()), 0)
            count = integer_of(remaining.pop())
            options.limit = slice(start, None if count < 0 else start + count)
        elif word == b"STORE" and remaining and may_store:
            options.store = stored_key(remaining.pop())
        elif word == b"BY" and remaining:
            options.by = remaining.pop()
            # As in Redis, a pattern without a star, such as BY nosort, turns sorting off.
            options.is_sorted &= b"*" in options.by
        elif word == b"GET" and remaining:
            options.get.append(remaining.pop())
        else:
            raise syntax_error()
    return options


def _sort(may_store: bool, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``SORT key [options]``: return the sorted values. With ``STORE``, save them as a list and return its length."""
    key = arguments[0]
    options = _parse_options(arguments[1:], may_store)
    record = yield from context.read_for_update(key)
    # A missing key counts as an empty list.
    type_name = "list" if record is None else COLLECTION_TYPES.get(record[TYPE_AT])
    if type_name not in _READ_ALL:
        raise WrongType("The value under the key is not a list, set or sorted set.")
    read_command, read_arguments = _READ_ALL[type_name]
    members = list((yield collection_call(context.database, read_command, [key, *read_arguments])))
    if options.is_sorted:
        members = yield from _sort_members(context, members, options)
    if options.is_descending:
        members.reverse()
    values = []
    budget = context.reply_budget()
    for member in members[options.limit]:
        # Each GET adds one value per member. The pattern "#" stands for the member itself.
        for pattern in options.get or [b"#"]:
            value = member if pattern == b"#" else (yield from _look_up(context, pattern, member))
            values.append(budget.spend(value))
    if options.store is None:
        return values
    yield from ops.delete(context.database, options.store)
    for start in range(0, len(values), MEMBERS_PER_CALL_MAX):
        # A list cannot hold null, so a missing value is stored as an empty string.
        items = [value or b"" for value in values[start : start + MEMBERS_PER_CALL_MAX]]
        yield collection_call(context.database, "rpush", [options.store, *items], context.flags)
    return len(values)


def _sort_members(context: Context, members: list[bytes], options: _Options) -> Steps[list[bytes]]:
    """Return the members in ascending order of their weights, and by their own bytes where weights are equal.

    A weight is the value that the ``BY`` pattern names, or else the member. With ``ALPHA``, weights compare as bytes,
    and missing ones come first. Otherwise they compare as numbers, and a missing one is 0.
    """
    weighted_members: list[tuple[object, bytes]] = []
    budget = context.reply_budget()
    for member in members:
        weight = budget.spend((yield from _look_up(context, options.by, member))) if options.by else member
        if options.is_alpha:
            weighted_members.append(((weight is not None, weight), member))
        else:
            weighted_members.append((score_of(weight.lstrip(), _NOT_A_NUMBER) if weight else 0.0, member))
    return [member for _, member in sorted(weighted_members)]


def _look_up(context: Context, pattern: bytes, member: bytes) -> Steps[bytes | None]:
    """Return the value that a pattern names for a member, or None if it is missing or has another type.

    For the member ``7``, ``weight_*`` names the string ``weight_7``. ``user_*->age`` names the field ``age`` of the
    hash ``user_7``.
    """
    prefix, star, rest = pattern.partition(b"*")
    suffix, _, field_name = rest.partition(b"->")
    key = stored_key(prefix + member + (suffix if field_name else rest))
    if not star or not key:
        return None
    record = yield from ops.get(context.database, key)
    if record is None or COLLECTION_TYPES.get(record[TYPE_AT]) != ("hash" if field_name else None):
        return None
    return (
        (yield collection_call(context.database, "hget", [key, field_name])) if field_name else context.data_of(record)
    )


command("sort", -2, "change", ONE_KEY)(partial(_sort, True))
command("sort_ro", -2, "multistep", ONE_KEY)(partial(_sort, False))
