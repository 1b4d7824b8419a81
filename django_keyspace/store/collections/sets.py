"""The commands on sets.

A function with a Redis command's name implements that command. ``words`` are the command's arguments. The ``count_`` methods
of a scope add up the command's work, and raise an error at its limits.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from django_keyspace.exceptions import CommandError
from django_keyspace.store.collections.collection import SET, Collection, Scope, validate_member
from django_keyspace.store.collections.hashes import Words, random_members, remove_members
from django_keyspace.store.collections.scans import scan
from django_keyspace.store.collections.words import count_of, key_count_of, limit_of, syntax_error

_LOOKUP_COST: Final = 16
"""Looking up one member takes about as long as reading this many in order."""


def _add_members(members: Collection, new_members: Words) -> int:
    added = sum(old is None for old in map(members.tree.put, map(validate_member, new_members)))
    if added:
        members.mark_changed(added)
    return added


def _read_all(scope: Scope, members: Collection) -> list[bytes]:
    return scope.collect(members.tree.chunks(0, members.length))[0]


def smismember(scope: Scope, words: Words) -> list[int]:
    members = scope.open(words[0], SET).tree
    return [int(members.get(member) is not None) for member in words[1:]]


def spop(scope: Scope, words: Words) -> list[bytes] | bytes | None:
    """Run ``SPOP key [count]``, which removes random members. Returns a list with a count, and otherwise a member or None."""
    if len(words) > 2:
        raise syntax_error()
    count = count_of(words[1]) if len(words) > 1 else 1
    members = scope.open(words[0], SET)
    if count >= members.length > 0:
        drawn = _read_all(scope, members)
        # A collection of length 0 is deleted, so its tree need not be emptied.
        members.mark_changed(-members.length)
    else:
        drawn = random_members(SET, None, scope, (words[0], b"%d" % count))
        remove_members(members, drawn)
    return drawn if len(words) > 1 else next(iter(drawn), None)


def smove(scope: Scope, words: Words) -> int:
    """Run ``SMOVE source destination member``. Returns 1 if the source had the member, and otherwise 0."""
    source = scope.open(words[0], SET)
    if not source.length:
        return 0
    target = scope.open(words[1], SET)
    if source is target:
        return int(source.tree.get(words[2]) is not None)
    if not remove_members(source, words[2:]):
        return 0
    _add_members(target, words[2:])
    return 1


def _filter_first_source(scope: Scope, sources: Sequence[Collection], keeps_common: bool) -> list[bytes]:
    """Return the sorted members of the first source that are in all the others (``keeps_common``), or else in none."""
    scope.count_combined(sources, sources[0].length)
    members = dict.fromkeys(scope.read_source(sources[0]))
    for other in sources[1:]:
        # Read all of the other source, or look up each remaining member in it, whichever is quicker.
        if other.length < _LOOKUP_COST * len(members):
            common = dict.fromkeys(member for member in scope.read_source(other) if member in members)
        else:
            scope.count_visits(len(members))
            common = dict.fromkeys(member for member in members if other.tree.get(member) is not None)
        if keeps_common:
            members = common
        else:
            for member in common:
                del members[member]
    return list(members)


def intersection(scope: Scope, sources: Sequence[Collection]) -> list[bytes]:
    """Return the members that are in all of these sets or sorted sets."""
    return _filter_first_source(scope, sorted(sources, key=lambda source: source.length), True)


def difference(scope: Scope, sources: Sequence[Collection]) -> list[bytes]:
    """Return the members that are only in the first of these sets or sorted sets."""
    return _filter_first_source(scope, sources, False)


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


def _store_result(combine: Callable[[Scope, Words], list[bytes]], scope: Scope, words: Words) -> int:
    """Run ``SINTERSTORE``, ``SUNIONSTORE`` or ``SDIFFSTORE``: replace the first key with the combination of the others."""
    members = combine(scope, words[1:])
    scope.count_visits(len(members))
    scope.overwrite(words[0], SET, len(members)).tree.insert(0, members)
    return len(members)


FUNCTIONS: Final[dict[str, Callable[[Scope, Words], Any]]] = {
    "sadd": lambda scope, words: _add_members(scope.open(words[0], SET), words[1:]),
    "srem": lambda scope, words: remove_members(scope.open(words[0], SET), words[1:]),
    "scard": lambda scope, words: scope.open(words[0], SET).length,
    "smembers": lambda scope, words: _read_all(scope, scope.open(words[0], SET)),
    "sismember": lambda scope, words: smismember(scope, words)[0],
    "smismember": smismember,
    "srandmember": partial(random_members, SET, None),
    "spop": spop,
    "smove": smove,
    "sinter": sinter,
    "sintercard": sintercard,
    "sunion": sunion,
    "sdiff": sdiff,
    "sinterstore": partial(_store_result, sinter),
    "sunionstore": partial(_store_result, sunion),
    "sdiffstore": partial(_store_result, sdiff),
    "sscan": partial(scan, SET),
}
