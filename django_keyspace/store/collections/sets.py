"""The commands on sets."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from django_keyspace.store.collections.collection import SET, Collection, Scope, checked_member
from django_keyspace.store.collections.hashes import Words, random_members, remove_members
from django_keyspace.store.collections.scans import scan
from django_keyspace.store.collections.words import count_of, syntax_error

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
    return [int(found is not None) for found in map(scope.open(words[0], SET).tree.get, words[1:])]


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


def _filtered(scope: Scope, members: list[bytes], others: list[Collection], is_wanted: bool) -> list[bytes]:
    """Return the members that are in all the other sets, or in none."""
    for other in others:
        if other.length < _LOOKUP_COST * len(members):
            present = set(_all(scope, other))
        else:
            scope.visit(len(members))
            present = set(map(other.tree.get, members))
        members = [member for member in members if (member in present) == is_wanted]
    return members


def sinter(scope: Scope, words: Words) -> list[bytes]:
    smallest, *others = sorted((scope.open(key, SET) for key in words), key=lambda members: members.length)
    return _filtered(scope, _all(scope, smallest), others, True)


def sdiff(scope: Scope, words: Words) -> list[bytes]:
    first, *others = (scope.open(key, SET) for key in words)
    return _filtered(scope, _all(scope, first), others, False)


def sunion(scope: Scope, words: Words) -> list[bytes]:
    return sorted({member for key in words for member in _all(scope, scope.open(key, SET))})


def _store(combine: Callable[[Scope, Words], list[bytes]], scope: Scope, words: Words) -> int:
    members = combine(scope, words[1:])
    scope.visit(len(members))
    target = scope.overwrite(words[0], SET)
    target.tree.insert(0, members)
    target.changed(len(members))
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
    "sunion": sunion,
    "sdiff": sdiff,
    "sinterstore": partial(_store, sinter),
    "sunionstore": partial(_store, sunion),
    "sdiffstore": partial(_store, sdiff),
    "sscan": partial(scan, SET),
}
