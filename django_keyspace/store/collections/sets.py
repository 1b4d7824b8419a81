"""The commands on sets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from django_keyspace.exceptions import CommandError
from django_keyspace.store.collections.collection import SET, Collection, Scope, checked_member
from django_keyspace.store.collections.hashes import Words, random_members, remove_members
from django_keyspace.store.collections.scans import scan
from django_keyspace.store.collections.words import count_of, key_count_of, limit_of, syntax_error

_LOOKUP_COST: Final = 16
"""Looking up one member takes about as long as reading this many in order."""


def _add(members: Collection, new: Words) -> int:
    added = sum(old is None for old in map(members.tree.put, map(checked_member, new)))
    if added:
        members.changed(added)
    return added


def _all(scope: Scope, members: Collection) -> list[bytes]:
    return scope.collect(members.tree.chunks(0, members.length))[0]


def smismember(scope: Scope, words: Words) -> list[int]:
    members = scope.open(words[0], SET).tree
    return [int(members.get(member) is not None) for member in words[1:]]


def spop(scope: Scope, words: Words) -> list[bytes] | bytes | None:
    if len(words) > 2:
        raise syntax_error()
    count = count_of(words[1]) if len(words) > 1 else 1
    members = scope.open(words[0], SET)
    if count >= members.length > 0:
        drawn = _all(scope, members)
        members.changed(-members.length)
    else:
        drawn = random_members(SET, None, scope, (words[0], b"%d" % count))
        remove_members(members, drawn)
    return drawn if len(words) > 1 else next(iter(drawn), None)


def smove(scope: Scope, words: Words) -> int:
    source = scope.open(words[0], SET)
    if not source.length:
        return 0
    target = scope.open(words[1], SET)
    if source is target:
        return int(source.tree.get(words[2]) is not None)
    if not remove_members(source, words[2:]):
        return 0
    _add(target, words[2:])
    return 1


def _filtered(scope: Scope, sources: Sequence[Collection], is_wanted: bool) -> list[bytes]:
    """Return the members of the first source that are in all the others, or in none. They are sorted."""
    scope.count_combined(sources, sources[0].length)
    members = dict.fromkeys(scope.read_source(sources[0]))
    for other in sources[1:]:
        if other.length < _LOOKUP_COST * len(members):
            common = dict.fromkeys(member for member in scope.read_source(other) if member in members)
        else:
            scope.visit(len(members))
            common = dict.fromkeys(member for member in members if other.tree.get(member) is not None)
        if is_wanted:
            members = common
        else:
            for member in common:
                del members[member]
    return list(members)


def intersection(scope: Scope, sources: Sequence[Collection]) -> list[bytes]:
    """Return the members that are in all of these sets or sorted sets."""
    return _filtered(scope, sorted(sources, key=lambda source: source.length), True)


def difference(scope: Scope, sources: Sequence[Collection]) -> list[bytes]:
    """Return the members that are only in the first of these sets or sorted sets."""
    return _filtered(scope, sources, False)


def sinter(scope: Scope, words: Words) -> list[bytes]:
    return scope.count_result(intersection(scope, [scope.open(key, SET) for key in words]))


def sintercard(scope: Scope, words: Words) -> int:
    end = key_count_of(words[0]) + 1
    if end > len(words):
        raise CommandError("Number of keys can't be greater than number of args")
    limit = limit_of(words[end:])
    return len(intersection(scope, [scope.open(key, SET) for key in words[1:end]])[:limit])


def sdiff(scope: Scope, words: Words) -> list[bytes]:
    return scope.count_result(difference(scope, [scope.open(key, SET) for key in words]))


def sunion(scope: Scope, words: Words) -> list[bytes]:
    members: dict[bytes, None] = {}  # unlike a set, it keeps the sorted runs, which makes sorting quick
    for key in words:
        scope.count_combined([source := scope.open(key, SET)])
        members.update((member, None) for member in scope.read_source(source))
    return sorted(scope.count_result(list(members)))


def _store(combine: Callable[[Scope, Words], list[bytes]], scope: Scope, words: Words) -> int:
    members = combine(scope, words[1:])
    scope.visit(len(members))
    scope.overwrite(words[0], SET, len(members)).tree.insert(0, members)
    return len(members)


FUNCTIONS: Final[dict[str, Callable[[Scope, Words], Any]]] = {
    "sadd": lambda scope, words: _add(scope.open(words[0], SET), words[1:]),
    "srem": lambda scope, words: remove_members(scope.open(words[0], SET), words[1:]),
    "scard": lambda scope, words: scope.open(words[0], SET).length,
    "smembers": lambda scope, words: _all(scope, scope.open(words[0], SET)),
    "sismember": lambda scope, words: smismember(scope, words)[0],
    "smismember": smismember,
    "srandmember": partial(random_members, SET, None),
    "spop": spop,
    "smove": smove,
    "sinter": sinter,
    "sintercard": sintercard,
    "sunion": sunion,
    "sdiff": sdiff,
    "sinterstore": partial(_store, sinter),
    "sunionstore": partial(_store, sunion),
    "sdiffstore": partial(_store, sdiff),
    "sscan": partial(scan, SET),
}
