"""Checks the tags of the tagged values in an operation's answer, and marks the current ones.

A store in this process does that itself for ``get`` and ``get_many``. The mark does not survive the wire.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any, Final

from django_keyspace.backend.config.options import REQUEST
from django_keyspace.backend.tagging import computations
from django_keyspace.exceptions import OUTAGES
from django_keyspace.operations import WRITES, Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import TYPE_AT
from django_keyspace.store.records.tag_records import TAGGED, UNCOUNTED_KEY, Current, is_current, is_tagged, tag_keys

UNCHECKED_IN_FOLDER: Final = frozenset({"remove", "list", "at"})
UNCHECKED_ON_NODE: Final = UNCHECKED_IN_FOLDER | {"get", "get_many"}
"""The operations whose answers need :func:`checked`. The planner checks those that it runs itself."""
_KEYS_PER_READ: Final = 20_000
_type_of: Final = itemgetter(0)

_Replace = Callable[[bytes], bytes]


def has_tagged_values(call: Call, answer: Any) -> bool:
    """Return whether an answer may need :func:`checked`."""
    if call[0] == "get":
        return bool(answer) and answer[TYPE_AT] == TAGGED
    if call[0] == "get_many":
        return TAGGED in map(_type_of, filter(None, answer))
    found: list[bytes] = []
    _replaced(call, answer, lambda record: found.append(record) or record)  # type: ignore[func-returns-value]
    return bool(found)


def checked(database: int, call: Call, answer: Any, level: str = "safe") -> Steps[Any]:
    """Return an answer in which exactly the current tagged values are ``Current``.

    Arguments:
        level: the level at which the answer was read. A computation gets a safe check, or it could cache a lagging
            node's value.
    """
    if call[0] == "at":
        _, level, *_ = call
    trusts_marks = level in ("safe", REQUEST) or computations.current() is None
    keys: dict[bytes, bytes | None] = {}  # of the tag records to read, with those records once they are read

    def is_doubtful(record: bytes) -> bool:
        return is_tagged(record) and not (trusts_marks and type(record) is Current)

    def collect(record: bytes) -> bytes:
        if is_doubtful(record):
            keys.update(dict.fromkeys(tag_keys(record)))
        return record

    def mark(record: bytes) -> bytes:
        if not is_doubtful(record):
            return record
        tag_records = [keys[key] for key in tag_keys(record)]
        if is_current(record, tag_records):
            return Current(record)
        return bytes(record)  # drops a mark that was not trusted

    _replaced(call, answer, collect)
    if not keys:
        return answer
    try:
        for part in _parts(list(keys)):
            records, *_ = yield from ops.at(level if trusts_marks else "safe", 0, None, ("get_many", database, part))
            keys.update(zip(part, records, strict=True))
    except OUTAGES:
        if call[0] not in WRITES:  # a write has happened, and must not be reported as failed
            raise
    return _replaced(call, answer, mark)


def latest_records(database: int, keys: list[bytes], level: str = "safe") -> Steps[list[bytes | None]]:
    """Read the records that a write depends on. The read is always safe, and does not count in the hit ratio."""
    if not keys:
        return []
    call = ("at", level, 0, None, ("get_many", database, [*keys, UNCOUNTED_KEY]))
    answer = yield call
    found, _, _, _ = yield from checked(database, call, answer)
    records: list[bytes | None] = found[:-1]  # without UNCOUNTED_KEY
    return records


def _parts(keys: list[bytes]) -> Iterator[list[bytes]]:
    return (keys[at : at + _KEYS_PER_READ] for at in range(0, len(keys), _KEYS_PER_READ))


def _replaced(call: Call, answer: Any, replace: _Replace) -> Any:
    """Return an answer with each record of the type ``TAGGED`` replaced."""
    name = call[0]
    if name in ("get", "remove"):
        return replace(answer) if answer and answer[TYPE_AT] == TAGGED else answer
    if name == "get_many":
        return [replace(record) if record and record[TYPE_AT] == TAGGED else record for record in answer]
    if name == "cas":
        swapped, old_record = answer
        return swapped, _replaced(("get",), old_record, replace)
    match call:
        case "list", *_, with_values if with_values:
            rows, more = answer
            return [(key, _replaced(("get",), record, replace)) for key, record in rows], more
        case "at", _, _, _, read:
            result, index, age_ms, node = answer
            return _replaced(read, result, replace), index, age_ms, node
        case "batch", calls:
            return [
                (status, _in_block(inner, result, replace) if status == "ok" else result)
                for inner, (status, result) in zip(calls, answer, strict=True)
            ]
        case "atomic", _, calls:
            done, results = answer
            if done:
                return True, [_in_block(inner, result, replace) for inner, result in zip(calls, results, strict=True)]
    return answer


def _in_block(call: Call, answer: Any, replace: _Replace) -> Any:
    return _replaced(call, answer, replace) if call[0] in ("get", "get_many", "remove") else answer
