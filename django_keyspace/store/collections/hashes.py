"""The commands on hashes.

A function with a Redis command's name implements that command. ``words`` are the command's arguments, beginning with the key.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import isinf
from typing import Any, Final

from django_keyspace.exceptions import CommandError
from django_keyspace.operations import INT64_MAX, INT64_MIN
from django_keyspace.store.collections.collection import HASH, Collection, Scope, validate_member
from django_keyspace.store.collections.scans import scan
from django_keyspace.store.collections.words import (
    NOT_A_FLOAT,
    add_floats,
    arity_error,
    integer_of,
    is_float,
    syntax_error,
)

type Words = Sequence[bytes]


def _set_field(fields: Collection, field: bytes, value: bytes) -> int:
    """Set a field of a hash. Returns 1 if the field is new, and otherwise 0."""
    added = int(fields.tree.put(validate_member(field), value) is None)
    fields.mark_changed(added)
    return added


def hset(scope: Scope, words: Words, name: str = "hset") -> int:
    if len(words) % 2 == 0:
        raise arity_error(name)
    fields = scope.open(words[0], HASH)
    return sum(map(partial(_set_field, fields), words[1::2], words[2::2]))


def hmset(scope: Scope, words: Words) -> bool:
    hset(scope, words, "hmset")
    return True


def hsetnx(scope: Scope, words: Words) -> int:
    if hexists(scope, words):
        return 0
    key, field, value = words
    return _set_field(scope.open(key, HASH), field, value)


def hget(scope: Scope, words: Words) -> bytes | None:
    value: bytes | None = scope.open(words[0], HASH).tree.get(words[1])
    return value


def hmget(scope: Scope, words: Words) -> list[bytes | None]:
    values = []
    for value in map(scope.open(words[0], HASH).tree.get, words[1:]):
        scope.count_reply(1, len(value or b""))
        values.append(value)
    return values


def hexists(scope: Scope, words: Words) -> int:
    return int(hget(scope, words) is not None)


def _read_all(scope: Scope, words: Words, *, values: bool) -> tuple[list[bytes], list[bytes]]:
    fields = scope.open(words[0], HASH)
    return scope.collect(fields.tree.chunks(0, fields.length), values=values)


def hdel(scope: Scope, words: Words) -> int:
    return remove_members(scope.open(words[0], HASH), words[1:])


def remove_members(collection: Collection, members: Words) -> int:
    """Remove fields of a hash or members of a set. Returns how many were there."""
    removed = sum(old is not None for old in map(collection.tree.remove, members))
    if removed:
        collection.mark_changed(-removed)
    return removed


def hincrby(scope: Scope, words: Words) -> int:
    delta = integer_of(words[2])
    fields = scope.open(words[0], HASH)
    old = fields.tree.get(words[1])
    total = delta if old is None else delta + integer_of(old, "hash value is not an integer")
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError("increment or decrement would overflow")
    _set_field(fields, words[1], b"%d" % total)
    return total


def hincrbyfloat(scope: Scope, words: Words) -> bytes:
    """Run ``HINCRBYFLOAT key field increment``, and return the new value. A missing field counts as 0."""
    if not is_float(words[2]):
        raise CommandError(NOT_A_FLOAT)
    if isinf(float(words[2])):
        raise CommandError("value is NaN or Infinity")
    fields = scope.open(words[0], HASH)
    old_value = fields.tree.get(words[1])
    if old_value is not None and not is_float(old_value):
        raise CommandError("hash value is not a float")
    total = add_floats(old_value or b"0", words[2])
    _set_field(fields, words[1], total)
    return total


def random_members(value_type: int, values_option: bytes | None, scope: Scope, words: Words) -> Any:
    """Run ``HRANDFIELD``, ``SRANDMEMBER`` or ``ZRANDMEMBER``, whose words are ``key [count [option]]``.

    Arguments:
        values_option: the option that asks for pairs, ``b"withvalues"`` or ``b"withscores"``. None for a set, which has none.
    Returns:
        With a count, a list of members or pairs. Without one, a single member, or None if the collection is empty.
    """
    if values_option is None and len(words) > 2:
        raise syntax_error()
    has_count = len(words) > 1
    count = integer_of(words[1]) if has_count else 1
    options = [word.lower() for word in words[2:]]
    if options not in ([], [values_option]):
        raise syntax_error()
    wants_values = bool(options)
    collection = scope.open(words[0], value_type)
    drawn: list[Any] = []
    for member, value in map(collection.tree.entry, scope.draw(collection.length, count)):
        size_bytes = len(member)
        if wants_values and value_type == HASH:  # a score has no length
            size_bytes += len(value)
        scope.count_reply(1, size_bytes)
        drawn.append((member, value) if wants_values else member)
    if has_count:
        return drawn
    return drawn[0] if drawn else None


FUNCTIONS: Final[dict[str, Callable[[Scope, Words], Any]]] = {
    "hset": hset,
    "hmset": hmset,
    "hsetnx": hsetnx,
    "hget": hget,
    "hmget": hmget,
    "hexists": hexists,
    "hstrlen": lambda scope, words: len(hget(scope, words) or b""),
    "hlen": lambda scope, words: scope.open(words[0], HASH).length,
    "hkeys": lambda scope, words: _read_all(scope, words, values=False)[0],
    "hvals": lambda scope, words: _read_all(scope, words, values=True)[1],
    "hgetall": lambda scope, words: list(zip(*_read_all(scope, words, values=True), strict=True)),
    "hdel": hdel,
    "hincrby": hincrby,
    "hincrbyfloat": hincrbyfloat,
    "hrandfield": partial(random_members, HASH, b"withvalues"),
    "hscan": partial(scan, HASH),
}
