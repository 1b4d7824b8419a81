"""The commands on lists."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby, islice
from typing import Any, Final

from django_keyspace.exceptions import CommandError
from django_keyspace.store.collections.collection import LIST, Collection, Scope
from django_keyspace.store.collections.hashes import Words
from django_keyspace.store.collections.words import (
    arity_error,
    count_of,
    integer_of,
    multiple_pop_of,
    span_of,
    syntax_error,
)

_IS_LEFT: Final = {b"left": True, b"right": False}


def _insert(items: Collection, position: int, new: Words) -> int:
    items.tree.insert(position, list(new))
    items.changed(len(new))
    return items.length


def _cut(items: Collection, start: int, stop: int) -> None:
    if start < stop:
        items.tree.cut(start, stop)
        items.changed(start - stop)


def _take(scope: Scope, items: Collection, count: int, is_left: bool) -> list[bytes]:
    start, stop = (0, min(count, items.length)) if is_left else (max(items.length - count, 0), items.length)
    taken, _ = scope.collect(items.tree.chunks(start, stop, backward=not is_left))
    _cut(items, start, stop)
    return taken


def _positions(items: Collection, wanted: bytes, backward: bool, searched: int = 0) -> Iterator[int]:
    """Yield the positions of an item, among the first ``searched`` from either end; 0 means all."""
    length = items.length
    passed = 0
    searched = min(searched or length, length)
    start = length - searched if backward else 0
    for chunk, _ in items.tree.chunks(start, start + searched, backward=backward):
        if wanted in chunk:
            found = [at for at, item in enumerate(chunk, passed) if item == wanted]
            yield from (length - 1 - at if backward else at for at in found)
        passed += len(chunk)


def _position(items: Collection, word: bytes) -> int | None:
    index = integer_of(word)
    return index % items.length if -items.length <= index < items.length else None


def push(is_left: bool, creates: bool, scope: Scope, words: Words) -> int:
    items = scope.open(words[0], LIST)
    if not creates and not items.length:
        return 0
    return _insert(items, 0, words[:0:-1]) if is_left else _insert(items, items.length, words[1:])


def pop(is_left: bool, scope: Scope, words: Words) -> list[bytes] | bytes | None:
    if len(words) > 2:
        raise arity_error("lpop" if is_left else "rpop")
    count = count_of(words[1]) if len(words) > 1 else 1
    items = scope.open(words[0], LIST)
    if not items.length:
        return None
    taken = _take(scope, items, count, is_left)
    return taken if len(words) > 1 else taken[0]


def lmpop(scope: Scope, words: Words) -> list[Any] | None:
    keys, is_left, count = multiple_pop_of(words, (b"left", b"right"))
    for key in keys:
        if (items := scope.open(key, LIST)).length:
            return [key, _take(scope, items, count, is_left)]
    return None


def lmove(scope: Scope, words: Words) -> bytes | None:
    from_left = _IS_LEFT.get(words[2].lower())
    to_left = _IS_LEFT.get(words[3].lower())
    if from_left is None or to_left is None:
        raise syntax_error()
    source = scope.open(words[0], LIST)
    if not source.length:
        return None
    (item,) = _take(scope, source, 1, from_left)
    push(to_left, True, scope, (words[1], item))
    return item


def lindex(scope: Scope, words: Words) -> bytes | None:
    items = scope.open(words[0], LIST)
    position = _position(items, words[1]) if items.length else None
    return None if position is None else items.tree.entry(position)[0]


def lrange(scope: Scope, words: Words) -> list[bytes]:
    first = integer_of(words[1])
    last = integer_of(words[2])
    items = scope.open(words[0], LIST)
    return scope.collect(items.tree.chunks(*span_of(first, last, items.length)))[0]


def lset(scope: Scope, words: Words) -> bool:
    items = scope.open(words[0], LIST)
    if not items.length:
        raise CommandError("no such key")
    position = _position(items, words[1])
    if position is None:
        raise CommandError("index out of range")
    _insert(items, position, words[2:])
    _cut(items, position + 1, position + 2)
    return True


def ltrim(scope: Scope, words: Words) -> bool:
    first = integer_of(words[1])
    last = integer_of(words[2])
    items = scope.open(words[0], LIST)
    start, stop = span_of(first, last, items.length)
    _cut(items, stop, items.length)
    _cut(items, 0, start)
    return True


def lrem(scope: Scope, words: Words) -> int:
    count = integer_of(words[1])
    items = scope.open(words[0], LIST)
    most = min(abs(count), items.length + 1) or None
    positions = scope.visit_each(islice(_positions(items, words[2], count < 0), most))
    descending = positions if count < 0 else reversed(positions)
    for _, group in groupby(enumerate(descending), sum):  # delete adjacent items together
        run = [position for _, position in group]
        _cut(items, run[-1], run[0] + 1)
    return len(positions)


def linsert(scope: Scope, words: Words) -> int:
    side = words[1].lower()
    if side not in (b"before", b"after"):
        raise syntax_error()
    items = scope.open(words[0], LIST)
    if not items.length:
        return 0
    position = next(_positions(items, words[2], False), None)
    if position is None:
        return -1
    if side == b"after":
        position += 1
    return _insert(items, position, words[3:])


def _lpos_options(words: Words) -> dict[bytes, int]:
    """Parse the options that follow the key and the item of ``LPOS``."""
    options = {}
    for at in range(2, len(words), 2):
        name = words[at].lower()
        if name not in (b"rank", b"count", b"maxlen") or at + 1 == len(words):
            raise syntax_error()
        if name == b"rank":
            number = integer_of(words[at + 1])
            if not number:
                raise CommandError("RANK can't be zero: use 1 to start from the first match, or -1 from the last")
        else:
            message = f"{name.decode().upper()} can't be negative"
            number = integer_of(words[at + 1], message)
            if number < 0:
                raise CommandError(message)
        options[name] = number
    return options


def lpos(scope: Scope, words: Words) -> list[int] | int | None:
    options = _lpos_options(words)
    items = scope.open(words[0], LIST)
    rank = options.get(b"rank", 1)  # the first match to return; a negative rank counts from the end
    count = options.get(b"count", 1)  # 0 means all matches
    skipped = abs(rank) - 1
    stop = min(skipped + count, items.length + 1) if count else None
    positions = _positions(items, words[1], rank < 0, options.get(b"maxlen", 0))
    found = scope.visit_each(islice(positions, stop))[skipped:]
    scope.count_reply(len(found), 0)
    if b"count" in options:
        return list(found)
    return found[0] if found else None


FUNCTIONS: Final[dict[str, Callable[[Scope, Words], Any]]] = {
    "lpush": partial(push, True, True),
    "rpush": partial(push, False, True),
    "lpushx": partial(push, True, False),
    "rpushx": partial(push, False, False),
    "lpop": partial(pop, True),
    "rpop": partial(pop, False),
    "lmpop": lmpop,
    "lmove": lmove,
    "rpoplpush": lambda scope, words: lmove(scope, (*words, b"right", b"left")),
    "llen": lambda scope, words: scope.open(words[0], LIST).length,
    "lindex": lindex,
    "lrange": lrange,
    "lset": lset,
    "ltrim": ltrim,
    "lrem": lrem,
    "linsert": linsert,
    "lpos": lpos,
}
