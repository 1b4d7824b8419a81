"""The commands on sorted sets.

A function with a Redis command's name implements that command. ``words`` are the command's arguments. The ``count_`` methods
of a scope add up the command's work, and raise an error at its limits.

A sorted set has two trees. ``tree`` maps each member to its score. A key of ``by_score`` is a score in eight bytes that sort
like the numbers, followed by the member. A member's *rank* is its position in ``by_score``, and a *span* is a range of ranks,
as the bounds of a slice.
"""

import struct
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from math import isnan
from operator import add, itemgetter
from typing import Any, Final

from django_keyspace.exceptions import CommandError
from django_keyspace.operations.collections import MEMBERS_VISITED_MAX
from django_keyspace.store.collections.collection import SET, ZSET, Collection, Scope, validate_member
from django_keyspace.store.collections.hashes import Words, random_members
from django_keyspace.store.collections.scans import scan
from django_keyspace.store.collections.sets import difference, intersection
from django_keyspace.store.collections.words import (
    count_of,
    integer_of,
    limit_of,
    parse_multiple_pop,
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
type _Aggregate = Callable[[float, float], float]
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {b"sum": add, b"min": min, b"max": max}
_REBUILD_RATIO: Final = 2
"""Removing this many members takes longer than indexing one again."""
_RUN_ITEMS: Final = 50_000

type Span = tuple[int, int]
"""Ranks, as the bounds of a slice."""


def sort_key(score: float, after: int = 0) -> bytes:
    """Return the sortable bytes of a score. With ``after`` 1, they sort after all members with that score."""
    bits = int.from_bytes(_DOUBLE.pack(score))
    # Flip all bits of a negative number, and only the sign of a positive one.
    return ((bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)) + after).to_bytes(_SCORE_BYTES)


def _score_in(key: bytes) -> float:
    """Return the score at the start of a key of ``by_score``. This reverses :func:`sort_key`."""
    bits = int.from_bytes(key[:_SCORE_BYTES])
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(_SCORE_BYTES))[0]
    return score


def _set_score(members: Collection, member: bytes, score: float) -> None:
    old = members.tree.put(validate_member(member), score)
    if old is not None:
        members.by_score.remove(sort_key(old) + member)
    members.by_score.put(sort_key(score) + member)
    members.mark_changed(old is None)


def zadd(scope: Scope, words: Words) -> int | float | None:
    """Run ``ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]``.

    ``NX`` only adds members, and ``XX`` only updates them. ``GT`` and ``LT`` update a score only to a greater or a lesser one.
    Returns the number of added members. With ``INCR``, the score is added to the old one, and the reply is the new score, or
    None if another option has prevented the change.
    """
    pairs_start = 1
    while pairs_start < len(words) and words[pairs_start].lower() in _ADD_OPTIONS:
        pairs_start += 1
    options = {word.lower() for word in words[1:pairs_start]}
    if pairs_start == len(words) or (len(words) - pairs_start) % 2:
        raise syntax_error()
    if b"nx" in options and b"xx" in options:
        raise CommandError("XX and NX options at the same time are not compatible")
    if len(options & {b"nx", b"gt", b"lt"}) > 1:
        raise CommandError("GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in options and len(words) - pairs_start > 2:
        raise CommandError("INCR option supports a single increment-element pair")
    scores = list(map(score_of, words[pairs_start::2]))
    members = scope.open(words[0], ZSET)
    reply_count = 0
    last_score = None
    for member, score in zip(words[pairs_start + 1 :: 2], scores, strict=True):
        old_score = members.tree.get(member)
        if old_score is None:
            if b"xx" in options:
                continue
        else:
            if b"nx" in options:
                continue
            if b"incr" in options:
                score += old_score
                if isnan(score):
                    raise CommandError("resulting score is not a number (NaN)")
            if b"gt" in options and score <= old_score:
                continue
            if b"lt" in options and score >= old_score:
                continue
        last_score = score
        if score != old_score:
            _set_score(members, member, score)
            if old_score is None or b"ch" in options:  # CH also counts the members whose score has changed
                reply_count += 1
    return last_score if b"incr" in options else reply_count


def zrem(scope: Scope, words: Words) -> int:
    members = scope.open(words[0], ZSET)
    length = members.length
    for member in words[1:]:
        if (score := members.tree.remove(member)) is not None:
            members.by_score.remove(sort_key(score) + member)
            members.mark_changed(-1)
    return length - members.length


def zrank(backward: bool, scope: Scope, words: Words) -> int | None:
    members = scope.open(words[0], ZSET)
    score = members.tree.get(words[1])
    if score is None:
        return None
    rank = members.by_score.rank(sort_key(score) + words[1])
    return members.length - 1 - rank if backward else rank


# ----------------------------------------------------------------------------------------------------- ranges


def _span_by_rank(scope: Scope, key: bytes, low: bytes, high: bytes) -> Span:
    return span_of(integer_of(low), integer_of(high), scope.open(key, ZSET).length)


def _span_by_score(scope: Scope, key: bytes, low: bytes, high: bytes) -> Span:
    """Return the span between two scores. A bound that begins with ``(`` is exclusive."""
    min_score, max_score = (score_of(word.removeprefix(b"("), "min or max is not a float") for word in (low, high))
    rank = scope.open(key, ZSET).by_score.rank
    start = rank(sort_key(min_score, low.startswith(b"(")))
    return start, max(start, rank(sort_key(max_score, not high.startswith(b"("))))


def _span_by_lex(scope: Scope, key: bytes, low: bytes, high: bytes) -> Span:
    """Return the span between two members, in byte order. As in Redis, this makes sense only if all scores are equal.

    A bound is ``[member`` (inclusive), ``(member`` (exclusive), ``-`` (the start) or ``+`` (the end).
    """
    if not all(word in (b"-", b"+") or word.startswith((b"(", b"[")) for word in (low, high)):
        raise CommandError("min or max not valid string range item")
    members = scope.open(key, ZSET)

    def rank(word: bytes, after_prefix: bytes) -> int:
        if word in (b"-", b"+"):
            return 0 if word == b"-" else members.length
        # An exclusive start and an inclusive stop lie just after the member. Adding a zero byte gives the next possible key.
        return members.tree.rank(word[1:] + b"\0" if word.startswith(after_prefix) else word[1:])

    start = rank(low, b"(")
    return start, max(start, rank(high, b"["))


type _Finder = Callable[[Scope, bytes, bytes, bytes], Span]
_FINDERS: Final[dict[bytes, _Finder]] = {b"byscore": _span_by_score, b"bylex": _span_by_lex}


def _read_span(scope: Scope, members: Collection, span: Span, backward: bool, with_scores: bool) -> list[Any]:
    keys, _ = scope.collect(members.by_score.chunks(*span, backward=backward))
    if with_scores:
        return [(key[_SCORE_BYTES:], _score_in(key)) for key in keys]
    return [key[_SCORE_BYTES:] for key in keys]


def _apply_limit(span: Span, offset: int, count: int, backward: bool) -> Span:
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
    find_span: _Finder | None, backward: bool | None, scope: Scope, words: Words, *, stores: bool = False
) -> list[Any]:
    """Run ``ZRANGE key low high [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]``, or one of its older forms.

    Arguments:
        find_span: turns the two bounds into a span. A command such as ``ZRANGEBYSCORE`` fixes it. If None, the options
            choose it, and the bounds are ranks by default.
        backward: whether to read from the highest score down. If None, the option ``REV`` decides.
        stores: True for ``ZRANGESTORE``, which always needs the scores, and has no option ``WITHSCORES``.
    Returns:
        The members, or pairs of a member and its score.
    """
    with_scores = stores
    offset = 0
    # A negative count means no limit. The options follow the key and the two bounds.
    count = -1
    index = 3
    while index < len(words):
        option = words[index].lower()
        index += 1
        if option == b"withscores" and not stores:
            with_scores = True
        elif option == b"limit" and index + 2 <= len(words):
            offset = integer_of(words[index])
            count = integer_of(words[index + 1])
            index += 2
        elif option == b"rev" and backward is None:
            backward = True
        elif option in _FINDERS and find_span is None:
            find_span = _FINDERS[option]
        else:
            raise syntax_error()
    if find_span is None or find_span is _span_by_rank:
        if count != -1:
            raise CommandError("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        start, stop = _span_by_rank(scope, *words[:3])
        members = scope.open(words[0], ZSET)
        # The ranks of a reversed range count from the highest score.
        span = (members.length - stop, members.length - start) if backward else (start, stop)
    elif with_scores and not stores and find_span is _span_by_lex:
        raise CommandError("syntax error, WITHSCORES not supported in combination with BYLEX")
    else:
        key, low, high = words[:3]
        if backward:  # a reversed range names its upper end first
            low, high = high, low
        span = _apply_limit(find_span(scope, key, low, high), offset, count, bool(backward))
    if stores:
        scope.count_visits(span[1] - span[0])
    return _read_span(scope, scope.open(words[0], ZSET), span, bool(backward), with_scores)


def zrangestore(scope: Scope, words: Words) -> int:
    return _store_result(scope, words[0], dict(zrange(None, None, scope, words[1:], stores=True)))


def zcount(find_span: _Finder, scope: Scope, words: Words) -> int:
    start, stop = find_span(scope, *words)
    return stop - start


def _remove_span(scope: Scope, members: Collection, start: int, stop: int) -> int:
    """Remove the members with ranks from ``start`` up to ``stop``, and return their number."""
    if start == stop:
        return 0
    # If all members go, the collection is deleted, and its trees need not be emptied.
    if stop - start < members.length:
        scope.count_visits(stop - start)
        if stop - start > max(_REBUILD_RATIO * (members.length - stop + start), MEMBERS_VISITED_MAX):
            # Fast path: most members go, so free the pages without decoding them, and rebuild the member tree from the rest.
            # Log entries with the old limits never get here, so they store the same pages as earlier releases do.
            members.by_score.cut(start, stop)
            members.tree.cut(0, members.length)
            remaining_keys = [
                key for keys, _ in members.by_score.chunks(0, members.length - stop + start) for key in keys
            ]
            _fill_member_tree(members, {key[_SCORE_BYTES:]: _score_in(key) for key in remaining_keys})
        else:
            for keys, _ in members.by_score.chunks(start, stop):
                for key in keys:
                    members.tree.remove(key[_SCORE_BYTES:])
            members.by_score.cut(start, stop)
    members.mark_changed(start - stop)
    return stop - start


def zremrange(find_span: _Finder, scope: Scope, words: Words) -> int:
    span = find_span(scope, *words)
    return _remove_span(scope, scope.open(words[0], ZSET), *span)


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
    keys, backward, count = parse_multiple_pop(words, (b"max", b"min"))
    for key in keys:
        if (members := scope.open(key, ZSET)).length:
            return [key, _pop(scope, members, count, backward)]
    return None


def _pop(scope: Scope, members: Collection, count: int, backward: bool) -> list[Any]:
    span = (max(members.length - count, 0), members.length) if backward else (0, min(count, members.length))
    pairs = _read_span(scope, members, span, backward, True)
    _remove_span(scope, members, *span)
    return pairs


# ----------------------------------------------------------------------------------------------------- several keys


def _open_sources(name: str, scope: Scope, words: Words) -> list[Collection]:
    """Open the sources in ``numkeys key [key ...]``. A plain set counts as a sorted set whose scores are 1."""
    key_count = integer_of(words[0])
    if key_count < 1:
        raise CommandError(f"at least 1 input key is needed for '{name}' command")
    if key_count >= len(words):
        raise syntax_error()
    records = [(key, scope.live_record(key)) for key in words[1 : 1 + key_count]]
    return [scope.open(key, SET if record and record[TYPE_AT] == SET else ZSET) for key, record in records]


def zintercard(scope: Scope, words: Words) -> int:
    sources = _open_sources("zintercard", scope, words)
    limit = limit_of(words[1 + len(sources) :])
    return len(intersection(scope, sources)[:limit])


def _combine(name: str, scope: Scope, words: Words) -> int | list[Any]:
    """Run ``ZUNION``, ``ZINTER``, ``ZDIFF`` or one of their forms that store the result, such as ``ZUNIONSTORE``.

    The words are ``numkeys key [key ...]`` and options. A form that stores has its destination before them, and returns the
    size of the result. The others return the members in the order of their scores, and by name where those are equal.
    """
    stores = name.endswith("store")
    # As an index, ``stores`` is 1, which skips the destination.
    sources = _open_sources(name, scope, words[stores:])
    weights, aggregate, with_scores = _parse_combining_options(name, words[stores + 1 + len(sources) :], len(sources))
    if name.startswith("zdiff"):
        first = sources[0]
        members = difference(scope, sources)
        scope.count_visits(len(members))
        scores = {member: 1.0 if first.value_type == SET else first.tree.get(member) for member in members}
    else:
        # Smallest first, as in Redis: the order of additions can change a sum.
        weighted = sorted(zip(sources, weights, strict=True), key=lambda pair: pair[0].length)
        scores = _aggregate_scores(scope, weighted, aggregate, name.startswith("zunion"))
    scope.count_reply(len(scores), sum(map(len, scores)))
    if stores:
        return _store_result(scope, words[0], scores)
    pairs = _sort_in_runs([(member, scores[member]) for member in sorted(scores)], itemgetter(1))
    return pairs if with_scores else [member for member, _ in pairs]


def _aggregate_scores(
    scope: Scope, weighted_sources: list[tuple[Collection, float]], aggregate: _Aggregate, is_union: bool
) -> dict[bytes, float]:
    """Return the score of each member in the union, or else the intersection, of the sources.

    Each score is multiplied by the weight of its source, and ``aggregate`` (sum, min or max) combines those of one member.
    A member of a plain set has the score 1. The smallest source must come first. As in Redis, a result of NaN becomes 0.
    """
    sources = [source for source, _ in weighted_sources]
    # This raises if the command would combine too many members. A union reads all of each source, and an intersection
    # at most as many as the smallest has.
    scope.count_combined(sources, None if is_union else sources[0].length)
    scores: dict[bytes, float] = {}
    for source_index, (source, weight) in enumerate(weighted_sources):
        rows: Iterable[Any]
        if source_index and not is_union:
            # An intersection can only shrink, so look up the remaining members instead of reading this source.
            scope.count_visits(len(scores))
            rows = [(member, value) for member in scores if (value := source.tree.get(member)) is not None]
            scores = {member: scores[member] for member, _ in rows}
        else:
            scope.count_visits(source.length)
            chunks = source.tree.chunks(0, source.length)
            # A plain set has no values. Its keys stand in for them, and are ignored below.
            rows = chain.from_iterable(zip(keys, values or keys, strict=True) for keys, values in chunks)
        for member, value in rows:
            score = weight if source.value_type == SET else weight * value
            # NaN can arise twice: above, as infinity times a weight of 0, and below, as a sum of opposite infinities. A
            # union replaces it with 0 after each of these steps, and an intersection only after the second.
            if is_union and isnan(score):
                score = 0.0
            score = aggregate(scores[member], score) if member in scores else score
            # Adding 0.0 turns a negative zero into zero.
            scores[member] = 0.0 if isnan(score) else score + 0.0
    return scores


def _parse_combining_options(name: str, words: Words, source_count: int) -> tuple[list[float], _Aggregate, bool]:
    """Parse the options that follow the keys of a union, an intersection or a difference.

    Returns the weight of each source, the function that combines scores, and whether the reply includes the scores.
    A difference takes neither ``WEIGHTS`` nor ``AGGREGATE``, and a command that stores its result takes no ``WITHSCORES``.
    """
    weights = [1.0] * source_count
    aggregate = _AGGREGATES[b"sum"]
    with_scores = False
    index = 0
    while index < len(words):
        option = words[index].lower()
        index += 1
        if option == b"withscores" and not name.endswith("store"):
            with_scores = True
        elif name.startswith("zdiff"):
            raise syntax_error()
        elif option == b"weights" and index + source_count <= len(words):
            weights = [score_of(word, "weight value is not a float") for word in words[index : index + source_count]]
            index += source_count
        elif option == b"aggregate" and index < len(words):
            function_name = words[index].lower()
            if function_name not in _AGGREGATES:
                raise syntax_error()
            aggregate = _AGGREGATES[function_name]
            index += 1
        else:
            raise syntax_error()
    return weights, aggregate, with_scores


def _store_result(scope: Scope, key: bytes, scores: dict[bytes, float]) -> int:
    """Replace whatever a key holds with a sorted set of these scores, and return its size."""
    target = scope.overwrite(key, ZSET, len(scores))
    _fill_member_tree(target, scores)
    target.by_score.insert(0, _sort_in_runs([sort_key(score) + member for member, score in scores.items()]))
    return len(scores)


def _sort_in_runs(items: list[Any], key: Callable[[Any], float] | None = None) -> list[Any]:
    """Sort in runs first. One long sort would hold the GIL, and so stop a node's heartbeats."""
    for start in range(0, len(items), _RUN_ITEMS):
        items[start : start + _RUN_ITEMS] = sorted(items[start : start + _RUN_ITEMS], key=key)
    return sorted(items, key=key)


def _fill_member_tree(members: Collection, scores: dict[bytes, float]) -> None:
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
    "zcount": partial(zcount, _span_by_score),
    "zlexcount": partial(zcount, _span_by_lex),
    "zrange": partial(zrange, None, None),
    "zrevrange": partial(zrange, _span_by_rank, True),
    "zrangebyscore": partial(zrange, _span_by_score, False),
    "zrevrangebyscore": partial(zrange, _span_by_score, True),
    "zrangebylex": partial(zrange, _span_by_lex, False),
    "zrevrangebylex": partial(zrange, _span_by_lex, True),
    "zremrangebyrank": partial(zremrange, _span_by_rank),
    "zremrangebyscore": partial(zremrange, _span_by_score),
    "zremrangebylex": partial(zremrange, _span_by_lex),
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
