"""The commands on sorted sets.

A key of the tree ``by_score`` is a score in eight bytes that sort like the numbers, followed by the member.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from math import isnan
from operator import add, itemgetter
from typing import Any, Final

from django_keyspace.exceptions import CommandError
from django_keyspace.operations.collections import MEMBERS_VISITED_MAX
from django_keyspace.store.collections.collection import SET, ZSET, Collection, Scope, checked_member
from django_keyspace.store.collections.hashes import Words, random_members
from django_keyspace.store.collections.scans import scan
from django_keyspace.store.collections.sets import difference, intersection
from django_keyspace.store.collections.words import (
    count_of,
    integer_of,
    limit_of,
    multiple_pop_of,
    score_of,
    span_of,
    syntax_error,
)
from django_keyspace.store.records.record import TYPE_AT

_DOUBLE: Final = struct.Struct(">d")
_SCORE_BYTES: Final = _DOUBLE.size
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
_ADD_OPTIONS: Final = frozenset({b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"})
_Aggregate = Callable[[float, float], float]
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {b"sum": add, b"min": min, b"max": max}
_REBUILD_RATIO: Final = 2
"""Removing this many members takes longer than indexing one again."""
_RUN_ITEMS: Final = 50_000

Span = tuple[int, int]
"""Ranks, as the bounds of a slice."""


def sort_key(score: float, after: int = 0) -> bytes:
    """Return the sortable bytes of a score. With ``after`` 1, they sort after all members with that score."""
    bits = int.from_bytes(_DOUBLE.pack(score))
    return ((bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)) + after).to_bytes(_SCORE_BYTES)


def _score_in(key: bytes) -> float:
    bits = int.from_bytes(key[:_SCORE_BYTES])
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(_SCORE_BYTES))[0]
    return score


def _set_score(members: Collection, member: bytes, score: float) -> None:
    old = members.tree.put(checked_member(member), score)
    if old is not None:
        members.by_score.remove(sort_key(old) + member)
    members.by_score.put(sort_key(score) + member)
    members.changed(old is None)


def zadd(scope: Scope, words: Words) -> int | float | None:
    at = 1
    while at < len(words) and words[at].lower() in _ADD_OPTIONS:
        at += 1
    options = {word.lower() for word in words[1:at]}
    if at == len(words) or (len(words) - at) % 2:
        raise syntax_error()
    if b"nx" in options and b"xx" in options:
        raise CommandError("XX and NX options at the same time are not compatible")
    if len(options & {b"nx", b"gt", b"lt"}) > 1:
        raise CommandError("GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in options and len(words) - at > 2:
        raise CommandError("INCR option supports a single increment-element pair")
    scores = list(map(score_of, words[at::2]))
    members = scope.open(words[0], ZSET)
    counted = 0
    result = None
    for member, score in zip(words[at + 1 :: 2], scores, strict=True):
        old = members.tree.get(member)
        if old is None:
            if b"xx" in options:
                continue
        else:
            if b"nx" in options:
                continue
            if b"incr" in options:
                score += old
                if isnan(score):
                    raise CommandError("resulting score is not a number (NaN)")
            if b"gt" in options and score <= old:
                continue
            if b"lt" in options and score >= old:
                continue
        result = score
        if score != old:
            _set_score(members, member, score)
            if old is None or b"ch" in options:  # CH also counts the members whose score has changed
                counted += 1
    return result if b"incr" in options else counted


def zrem(scope: Scope, words: Words) -> int:
    members = scope.open(words[0], ZSET)
    length = members.length
    for member in words[1:]:
        if (score := members.tree.remove(member)) is not None:
            members.by_score.remove(sort_key(score) + member)
            members.changed(-1)
    return length - members.length


def zrank(backward: bool, scope: Scope, words: Words) -> int | None:
    members = scope.open(words[0], ZSET)
    score = members.tree.get(words[1])
    if score is None:
        return None
    rank = members.by_score.rank(sort_key(score) + words[1])
    return members.length - 1 - rank if backward else rank


# ----------------------------------------------------------------------------------------------------- ranges


def _by_rank(scope: Scope, key: bytes, low: bytes, high: bytes) -> Span:
    return span_of(integer_of(low), integer_of(high), scope.open(key, ZSET).length)


def _by_score(scope: Scope, key: bytes, low: bytes, high: bytes) -> Span:
    least, most = (score_of(word.removeprefix(b"("), "min or max is not a float") for word in (low, high))
    rank = scope.open(key, ZSET).by_score.rank
    start = rank(sort_key(least, low.startswith(b"(")))
    return start, max(start, rank(sort_key(most, not high.startswith(b"("))))


def _by_lex(scope: Scope, key: bytes, low: bytes, high: bytes) -> Span:
    """As in Redis, the result makes sense only if all members have the same score."""
    if not all(word in (b"-", b"+") or word.startswith((b"(", b"[")) for word in (low, high)):
        raise CommandError("min or max not valid string range item")
    members = scope.open(key, ZSET)

    def rank(word: bytes, follows: bytes) -> int:
        if word in (b"-", b"+"):
            return 0 if word == b"-" else members.length
        return members.tree.rank(word[1:] + b"\0" if word.startswith(follows) else word[1:])

    start = rank(low, b"(")
    return start, max(start, rank(high, b"["))


_Finder = Callable[[Scope, bytes, bytes, bytes], Span]
_FINDERS: Final[dict[bytes, _Finder]] = {b"byscore": _by_score, b"bylex": _by_lex}


def _read(scope: Scope, members: Collection, span: Span, backward: bool, with_scores: bool) -> list[Any]:
    keys, _ = scope.collect(members.by_score.chunks(*span, backward=backward))
    if with_scores:
        return [(key[_SCORE_BYTES:], _score_in(key)) for key in keys]
    return [key[_SCORE_BYTES:] for key in keys]


def _limited(span: Span, offset: int, count: int, backward: bool) -> Span:
    """Apply ``LIMIT`` to a span. As in Redis, a negative offset selects nothing, and a negative count all the rest.

    An offset past the end gives an inverted span, whose start is above its stop. Reads treat such a span as empty.
    """
    start, stop = span
    size = stop - start - offset
    if offset < 0:
        size = 0
    elif count >= 0:
        size = min(size, count)
    first = stop - offset - size if backward else start + offset
    return first, first + size


def zrange(
    find: _Finder | None, backward: bool | None, scope: Scope, words: Words, *, stores: bool = False
) -> list[Any]:
    """Run any command that reads a range. ``find`` and ``backward`` are None if the command's options decide them."""
    with_scores = stores
    offset = 0
    count = -1
    at = 3
    while at < len(words):
        option = words[at].lower()
        at += 1
        if option == b"withscores" and not stores:
            with_scores = True
        elif option == b"limit" and at + 2 <= len(words):
            offset = integer_of(words[at])
            count = integer_of(words[at + 1])
            at += 2
        elif option == b"rev" and backward is None:
            backward = True
        elif option in _FINDERS and find is None:
            find = _FINDERS[option]
        else:
            raise syntax_error()
    if find is None or find is _by_rank:
        if count != -1:
            raise CommandError("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        start, stop = _by_rank(scope, *words[:3])
        members = scope.open(words[0], ZSET)
        span = (members.length - stop, members.length - start) if backward else (start, stop)
    elif with_scores and not stores and find is _by_lex:
        raise CommandError("syntax error, WITHSCORES not supported in combination with BYLEX")
    else:
        key, low, high = words[:3]
        if backward:  # a reversed range names its upper end first
            low, high = high, low
        span = _limited(find(scope, key, low, high), offset, count, bool(backward))
    if stores:
        scope.visit(span[1] - span[0])
    return _read(scope, scope.open(words[0], ZSET), span, bool(backward), with_scores)


def zrangestore(scope: Scope, words: Words) -> int:
    return _store(scope, words[0], dict(zrange(None, None, scope, words[1:], stores=True)))


def zcount(find: _Finder, scope: Scope, words: Words) -> int:
    start, stop = find(scope, *words)
    return stop - start


def _remove(scope: Scope, members: Collection, start: int, stop: int) -> int:
    if start == stop:
        return 0
    if stop - start < members.length:
        scope.visit(stop - start)
        if stop - start > max(_REBUILD_RATIO * (members.length - stop + start), MEMBERS_VISITED_MAX):
            # Fast path: frees the pages without decoding them. Older entries never get here, so their pages stay equal.
            members.by_score.cut(start, stop)
            members.tree.cut(0, members.length)
            rest = [key for keys, _ in members.by_score.chunks(0, members.length - stop + start) for key in keys]
            _fill(members, {key[_SCORE_BYTES:]: _score_in(key) for key in rest})
        else:
            for keys, _ in members.by_score.chunks(start, stop):
                for key in keys:
                    members.tree.remove(key[_SCORE_BYTES:])
            members.by_score.cut(start, stop)
    members.changed(start - stop)
    return stop - start


def zremrange(find: _Finder, scope: Scope, words: Words) -> int:
    span = find(scope, *words)
    return _remove(scope, scope.open(words[0], ZSET), *span)


def zpop(backward: bool, scope: Scope, words: Words) -> list[Any]:
    if len(words) > 2:
        raise syntax_error()
    has_count = len(words) > 1
    count = count_of(words[1]) if has_count else 1
    pairs = _pop(scope, scope.open(words[0], ZSET), count, backward)
    if has_count or not pairs:
        return pairs
    return list(pairs[0])  # without a count, the reply is the one pair itself


def zmpop(scope: Scope, words: Words) -> list[Any] | None:
    keys, backward, count = multiple_pop_of(words, (b"max", b"min"))
    for key in keys:
        if (members := scope.open(key, ZSET)).length:
            return [key, _pop(scope, members, count, backward)]
    return None


def _pop(scope: Scope, members: Collection, count: int, backward: bool) -> list[Any]:
    span = (max(members.length - count, 0), members.length) if backward else (0, min(count, members.length))
    pairs = _read(scope, members, span, backward, True)
    _remove(scope, members, *span)
    return pairs


# ----------------------------------------------------------------------------------------------------- several keys


def _sources(name: str, scope: Scope, words: Words) -> list[Collection]:
    """Open the keys that follow their number. A plain set counts as a sorted set whose scores are 1."""
    number = integer_of(words[0])
    if number < 1:
        raise CommandError(f"at least 1 input key is needed for '{name}' command")
    if number >= len(words):
        raise syntax_error()
    records = [(key, scope.live_record(key)) for key in words[1 : 1 + number]]
    return [scope.open(key, SET if record and record[TYPE_AT] == SET else ZSET) for key, record in records]


def zintercard(scope: Scope, words: Words) -> int:
    sources = _sources("zintercard", scope, words)
    limit = limit_of(words[1 + len(sources) :])
    return len(intersection(scope, sources)[:limit])


def _combine(name: str, scope: Scope, words: Words) -> int | list[Any]:
    """Run ``ZUNION``, ``ZINTER``, ``ZDIFF`` or one of their forms that store the result."""
    stores = name.endswith("store")
    sources = _sources(name, scope, words[stores:])
    weights, aggregate, with_scores = _combining_options(name, words[stores + 1 + len(sources) :], len(sources))
    if name.startswith("zdiff"):
        first = sources[0]
        members = difference(scope, sources)
        scope.visit(len(members))
        scores = {member: 1.0 if first.value_type == SET else first.tree.get(member) for member in members}
    else:
        # Smallest first, as in Redis: the order of additions can change a sum.
        weighted = sorted(zip(sources, weights, strict=True), key=lambda pair: pair[0].length)
        scores = _aggregated(scope, weighted, aggregate, name.startswith("zunion"))
    scope.count_reply(len(scores), sum(map(len, scores)))
    if stores:
        return _store(scope, words[0], scores)
    pairs = _sorted([(member, scores[member]) for member in sorted(scores)], itemgetter(1))
    return pairs if with_scores else [member for member, _ in pairs]


def _aggregated(
    scope: Scope, weighted: list[tuple[Collection, float]], aggregate: _Aggregate, is_union: bool
) -> dict[bytes, float]:
    sources = [source for source, _ in weighted]
    scope.count_combined(sources, None if is_union else sources[0].length)
    scores: dict[bytes, float] = {}
    for turn, (source, weight) in enumerate(weighted):
        rows: Iterable[Any]
        if turn and not is_union:
            scope.visit(len(scores))
            rows = [(member, value) for member in scores if (value := source.tree.get(member)) is not None]
            scores = {member: scores[member] for member, _ in rows}
        else:
            scope.visit(source.length)
            chunks = source.tree.chunks(0, source.length)
            rows = chain.from_iterable(zip(keys, values or keys, strict=True) for keys, values in chunks)
        for member, value in rows:
            score = weight if source.value_type == SET else weight * value
            if is_union and isnan(score):
                score = 0.0
            score = aggregate(scores[member], score) if member in scores else score
            scores[member] = 0.0 if isnan(score) else score + 0.0
    return scores


def _combining_options(name: str, words: Words, number: int) -> tuple[list[float], _Aggregate, bool]:
    weights = [1.0] * number
    aggregate = _AGGREGATES[b"sum"]
    with_scores = False
    at = 0
    while at < len(words):
        option = words[at].lower()
        at += 1
        if option == b"withscores" and not name.endswith("store"):
            with_scores = True
        elif name.startswith("zdiff"):
            raise syntax_error()
        elif option == b"weights" and at + number <= len(words):
            weights = [score_of(word, "weight value is not a float") for word in words[at : at + number]]
            at += number
        elif option == b"aggregate" and at < len(words):
            function_name = words[at].lower()
            if function_name not in _AGGREGATES:
                raise syntax_error()
            aggregate = _AGGREGATES[function_name]
            at += 1
        else:
            raise syntax_error()
    return weights, aggregate, with_scores


def _store(scope: Scope, key: bytes, scores: dict[bytes, float]) -> int:
    target = scope.overwrite(key, ZSET, len(scores))
    _fill(target, scores)
    target.by_score.insert(0, _sorted([sort_key(score) + member for member, score in scores.items()]))
    return len(scores)


def _sorted(items: list[Any], key: Callable[[Any], float] | None = None) -> list[Any]:
    """Sort in runs first. One long sort would hold the GIL, and so stop a node's heartbeats."""
    for start in range(0, len(items), _RUN_ITEMS):
        items[start : start + _RUN_ITEMS] = sorted(items[start : start + _RUN_ITEMS], key=key)
    return sorted(items, key=key)


def _fill(members: Collection, scores: dict[bytes, float]) -> None:
    """Fill the empty tree of scores by member."""
    for member in sorted(scores):
        members.tree.put(member, scores[member])


FUNCTIONS: Final[dict[str, Callable[[Scope, Words], Any]]] = {
    "zadd": zadd,
    "zincrby": lambda scope, words: zadd(scope, (words[0], b"incr", *words[1:])),
    "zrem": zrem,
    "zcard": lambda scope, words: scope.open(words[0], ZSET).length,
    "zscore": lambda scope, words: scope.open(words[0], ZSET).tree.get(words[1]),
    "zmscore": lambda scope, words: list(map(scope.open(words[0], ZSET).tree.get, words[1:])),
    "zrank": partial(zrank, False),
    "zrevrank": partial(zrank, True),
    "zcount": partial(zcount, _by_score),
    "zlexcount": partial(zcount, _by_lex),
    "zrange": partial(zrange, None, None),
    "zrevrange": partial(zrange, _by_rank, True),
    "zrangebyscore": partial(zrange, _by_score, False),
    "zrevrangebyscore": partial(zrange, _by_score, True),
    "zrangebylex": partial(zrange, _by_lex, False),
    "zrevrangebylex": partial(zrange, _by_lex, True),
    "zremrangebyrank": partial(zremrange, _by_rank),
    "zremrangebyscore": partial(zremrange, _by_score),
    "zremrangebylex": partial(zremrange, _by_lex),
    "zpopmin": partial(zpop, False),
    "zpopmax": partial(zpop, True),
    "zrandmember": partial(random_members, ZSET, b"withscores"),
    "zscan": partial(scan, ZSET),
    "zmpop": zmpop,
    "zrangestore": zrangestore,
    "zintercard": zintercard,
    **{name: partial(_combine, name) for name in ("zunion", "zinter", "zdiff")},
    **{name: partial(_combine, name) for name in ("zunionstore", "zinterstore", "zdiffstore")},
}
