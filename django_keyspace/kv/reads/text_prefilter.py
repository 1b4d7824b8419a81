"""Drops the records that cannot meet a text condition, without decoding them.

Fast path for searches, in which decoding takes most of the time. A record holds text as UTF-8, so it can match only if
its bytes contain the wanted text. If that cannot be assumed, all records are kept.
"""

import functools
import re
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, islice
from operator import itemgetter
from typing import Final

import msgpack

from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.queries.lookups import TEXT_LOOKUPS, Condition, operands
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Found

FOLD_TO_ASCII: Final = (
    "\xdf\u0130\u0149\u017f\u01f0\u1e96\u1e97\u1e98\u1e99\u1e9a\u1e9e\u212a\ufb00\ufb01\ufb02\ufb03\ufb04\ufb05\ufb06"
)
"""The characters outside ASCII whose case folding has an ASCII letter."""
_NOT_TEXT: Final = rb"(?![\xa0-\xc0\xd9-\xdb])"
"""Matches before a msgpack value that is neither text nor None."""


def candidates(codec: Codec, condition: Term, records: list[Found]) -> list[Found]:
    """Return the records that may meet a condition."""
    # Upgrades and renames change the data after it is decoded, so the stored bytes may not show a field's value.
    if codec.meta.version != 1 or codec.fields.has_renames:
        return records
    for required in operands(condition):
        alternatives = operands(required, any_of=True)
        searches = [term for term in alternatives if isinstance(term, Condition) and _is_text_search(codec, term)]
        if len(searches) == len(alternatives):
            records = _records_containing(searches, records)
    return records


def _is_text_search(codec: Codec, condition: Condition) -> bool:
    """Return True if a condition needs certain text in a field, and an object that lacks the field does not meet it."""
    plan = codec.meta.plans[condition.field]
    if plan.plain is not str or plan.is_volatile or condition.lookup not in TEXT_LOOKUPS or "regex" in condition.lookup:
        return False
    return isinstance(condition.value, str) and not condition.evaluate({plan.name: codec.default(plan)})


def _records_containing(searches: list[Condition], records: list[Found]) -> list[Found]:
    """Return the records whose bytes may contain a searched text; all if the hits exceed half their number."""
    record_bytes = list(map(itemgetter(1), records))
    page = b"".join(record_bytes)
    hits_max = len(records) // 2
    offsets = list(islice(_possible_match_offsets(searches, page), hits_max + 1))
    if len(offsets) > hits_max:
        return records
    record_ends = list(accumulate(map(len, record_bytes)))
    return [records[index] for index in sorted({bisect_right(record_ends, offset) for offset in offsets})]


def _possible_match_offsets(searches: list[Condition], page: bytes) -> Iterator[int]:
    """Yield at least one offset within each record that may match. ``page`` is the records' bytes, joined."""
    lowered = page.lower()
    for text in {search.value.casefold() for search in searches}:
        # bytes.lower() changes only ASCII letters, so look for the longest ASCII stretch of the text.
        ascii_part = max(re.split(r"[^\x00-\x7f]", text), key=len)
        yield from _occurrences(lowered, ascii_part.encode())
        for character in _folding_into(ascii_part):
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
