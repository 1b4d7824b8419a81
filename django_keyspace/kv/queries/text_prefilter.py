"""Drops the records that cannot meet a text condition, without decoding them.

Fast path for searches, in which decoding takes most of the time. A record holds text as UTF-8, so it can match only if
its bytes contain the wanted text. If that cannot be assumed, all records are kept.
"""

from __future__ import annotations

import functools
import re
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgpack

from django_keyspace.kv.queries.lookups import TEXT_LOOKUPS, Condition, operands
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Found

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

FOLD_TO_ASCII: Final = (
    "\xdf\u0130\u0149\u017f\u01f0\u1e96\u1e97\u1e98\u1e99\u1e9a\u1e9e\u212a\ufb00\ufb01\ufb02\ufb03\ufb04\ufb05\ufb06"
)
"""The characters outside ASCII whose case folding has an ASCII letter."""
_NOT_TEXT: Final = rb"(?![\xa0-\xc0\xd9-\xdb])"
"""Matches before a msgpack value that is neither text nor None."""


def candidates(storage: Storage, condition: Term, found: list[Found]) -> list[Found]:
    """Return the records that may meet a condition."""
    if storage.meta.version != 1 or storage.schema.fields.has_renames:
        return found
    for required in operands(condition):
        alternatives = operands(required, any_of=True)
        searches = [each for each in alternatives if isinstance(each, Condition) and _is_search(storage, each)]
        if len(searches) == len(alternatives):
            found = _containing(searches, found)
    return found


def _is_search(storage: Storage, condition: Condition) -> bool:
    """Return True if a condition needs certain text in a field, and an object that lacks the field does not meet it."""
    plan = storage.meta.plans[condition.field]
    if plan.plain is not str or plan.is_volatile or condition.lookup not in TEXT_LOOKUPS or "regex" in condition.lookup:
        return False
    return isinstance(condition.value, str) and not condition.evaluate({plan.name: storage.default(plan)})


def _containing(searches: list[Condition], found: list[Found]) -> list[Found]:
    """Return the records whose bytes may contain a wanted text; all of them after more hits than half their number."""
    records = list(map(itemgetter(1), found))
    page = b"".join(records)
    most = len(found) // 2
    positions = list(islice(_positions(searches, page), most + 1))
    if len(positions) > most:
        return found
    ends = list(accumulate(map(len, records)))
    return [found[number] for number in sorted({bisect_right(ends, position) for position in positions})]


def _positions(searches: list[Condition], page: bytes) -> Iterator[int]:
    """Yield a position in each record that may match."""
    lowered = page.lower()
    for text in {search.value.casefold() for search in searches}:
        part = max(re.split(r"[^\x00-\x7f]", text), key=len)
        yield from _occurrences(lowered, part.encode())
        for character in _folding_into(part):
            yield from _occurrences(page, character)
    for name in {search.field for search in searches}:  # values that were stored when the field had another type
        yield from (match.start() for match in re.finditer(re.escape(msgpack.packb(name)) + _NOT_TEXT, page))


@functools.lru_cache
def _folding_into(part: str) -> list[bytes]:
    """Return the characters outside ASCII whose case folding can overlap some ASCII text, as that of "ß" does "sa"."""
    return [character.encode() for character in FOLD_TO_ASCII if _can_overlap(character.casefold(), part)]


def _can_overlap(folded: str, part: str) -> bool:
    """Return True if one text contains the other, or if one ends as the other begins."""
    if folded in part or part in folded:
        return True
    for cut in range(1, len(folded)):
        head = folded[:cut]
        tail = folded[cut:]
        if part.startswith(tail) or part.endswith(head):
            return True
    return False


def _occurrences(page: bytes, part: bytes) -> Iterator[int]:
    position = -1
    while 0 <= (position := page.find(part, position + 1)) < len(page):
        yield position
