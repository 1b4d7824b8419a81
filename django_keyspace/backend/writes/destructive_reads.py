"""Keeps ``pop``, ``lpop``, ``rpop`` and ``lmove`` from removing what this process cannot load.

Only the client can tell whether a value loads. So it reads the value first, and removes nothing if it does not load. The method
then gets that value as its answer, and reports the failure when it decodes it.

The removal is not conditional on that read, since a busy list would never stay unchanged. If it yields another value that does
not load, the value is put back.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.tagging.checking import checked, latest_records
from django_keyspace.backend.values.codec import Codec, Unreadable
from django_keyspace.backend.values.collection_items import record_in
from django_keyspace.exceptions import KeyspaceError, WrongType
from django_keyspace.operations import BLOCKS, Call, changes_data, named_keys, safe_read
from django_keyspace.operations.collections import MEMBERS_PER_CALL_MAX, collection_call
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol.frames import OK
from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, HEADER_BYTES, TYPE_AT, Flag, deadline_of
from django_keyspace.store.records.tag_records import PLACEHOLDER, UNCOUNTED_KEY, Current, inner_record

logger = logging.getLogger("django_keyspace.backend")

_LEFT: Final = b"left"
_RIGHT: Final = b"right"
_WHOLE: Final = b""
_DIGITS_MAX: Final = 18

_Source = tuple[bytes, bytes]
"""A key, and the end of its list or ``_WHOLE`` for its value."""


class _Pop(NamedTuple):
    """What a call removes.

    Attributes:
        number: None if the answer is one value, and not a list of them.
        target: where ``lmove`` puts the item.
    """

    key: bytes
    end: bytes
    number: int | None = None
    target: _Source | None = None


def _pop_of(call: Call) -> _Pop | None:
    """Return what a call removes and answers. Returns None for other calls, and for those that the store will refuse."""
    match call:
        case "remove", _, key:
            return _Pop(key, _WHOLE)
        case "collection_write", _, ("lpop" | "rpop") as name, [key, *count], *_:
            end = _LEFT if name == "lpop" else _RIGHT
            if not count:
                return _Pop(key, end)
            if count[0].isdigit() and int(count[0][:_DIGITS_MAX]):
                return _Pop(key, end, int(count[0][:_DIGITS_MAX]))
        case "collection_write", _, "lmove", [key, target, end, target_end], *_:
            if {end.lower(), target_end.lower()} <= {_LEFT, _RIGHT}:
                return _Pop(key, end.lower(), target=(target, target_end.lower()))
    return None


def _calls_of(call: Call) -> Sequence[Call]:
    calls: Sequence[Call] = call[-1] if call[0] in BLOCKS else (call,)
    return calls


def has_pops(call: Call) -> bool:
    """Return whether a call, or a call in its block, removes what it answers."""
    return any(map(_pop_of, _calls_of(call)))


def is_durable_value(record: bytes) -> bool:
    """Return whether ``pop`` raises if it cannot load a record. Otherwise the record counts as missing."""
    return not record[FLAGS_AT] & Flag.EVICTABLE and record[TYPE_AT] not in COLLECTION_TYPES


def cannot_load(key: object, *, is_item: bool) -> WrongType:
    """Return the error for a value, or an item of a list, that was kept."""
    what, discard = ("An item of the list", "one call of ltrim()") if is_item else ("The value of", "delete()")
    return WrongType(
        f"{what} {shown(key, 80)} cannot be loaded, so it was kept. It was written under another SECRET_KEY or serializer, "
        f"or its class is missing. Retry with the writer's settings and code, or discard it with {discard}."
    )


class DestructiveReads:
    """Runs one call or block for which :func:`has_pops` is true.

    Arguments:
        plan: returns the steps that run a call.
    """

    def __init__(self, codec: Codec, database: int, plan: Callable[[Call], Steps[Any]]) -> None:
        self._codec = codec
        self._database = database
        self._plan = plan
        self._loadable: set[bytes] = set()

    def steps(self, call: Call) -> Steps[Any]:
        """Return the call's answer. Raises WrongType if an atomic block would remove what cannot be loaded."""
        calls = list(_calls_of(call))
        pops = {index: pop for index, pop in enumerate(map(_pop_of, calls)) if pop}
        foreseeable = dict(_foreseeable(calls, pops))
        found = yield from self._peek(list(foreseeable.values()))
        kept = dict(self._unloadable(foreseeable, found))  # the answers of the pops that must remove nothing
        if call[0] in BLOCKS:
            return (yield from self._block(call, pops, kept))
        if kept:
            return kept[0]
        if [] in found.values():  # there is nothing to remove
            return None
        answer = yield from self._plan(call)
        if call[0] == "remove":  # the planner checks tags only in blocks
            answer = yield from checked(self._database, call, answer)
        yield from self._put_back(pops[0], answer)
        return answer

    def _block(self, block: Call, pops: dict[int, _Pop], kept: dict[int, Any]) -> Steps[Any]:
        """Run a batch or an atomic block, and return its answer.

        Arguments:
            pops: what its calls remove, by their index.
            kept: the answers of the calls that must not run, by their index.
        """
        is_atomic = block[0] == "atomic"
        calls = list(_calls_of(block))
        for index, data in kept.items():
            pop = pops[index]
            is_item = pop.end != _WHOLE
            # The method would raise only after the block's other calls had been applied.
            if is_atomic and (is_item or is_durable_value(data)):
                raise cannot_load(pop.key.decode(errors="replace"), is_item=is_item)
            calls[index] = ("remove", self._database, UNCOUNTED_KEY)  # changes nothing
        answer = yield from self._plan((*block[:-1], calls))
        if is_atomic:
            done, results = answer
            if not done:
                return answer
            replies = [(OK, result) for result in results]
        else:
            replies = list(answer)
        for index in reversed(pops):  # undoing the last pop first restores a list's order
            status, result = replies[index]
            if index in kept:
                replies[index] = OK, kept[index]
            elif status == OK:
                yield from self._put_back(pops[index], result)
        if is_atomic:
            return True, [result for _, result in replies]
        return replies

    def _peek(self, pops: Sequence[_Pop]) -> Steps[dict[_Source, list[bytes]]]:
        """Read what the calls would remove, in that order. A list that cannot be read is left out: its call will fail too."""
        counts = Counter[_Source]()
        for pop in pops:
            counts[pop.key, pop.end] += pop.number or 1
        keys = [key for key, end in counts if not end]
        records = yield from latest_records(self._database, keys)
        found = {(key, _WHOLE): [record] if record else [] for key, record in zip(keys, records, strict=True)}
        list_ends = [source for source in counts if source not in found]
        if not list_ends:
            return found
        reads = [self._range(key, end, counts[key, end]) for key, end in list_ends]
        replies, *_ = yield safe_read(("batch", reads))
        for (key, end), (status, items) in zip(list_ends, replies, strict=True):
            if status == OK:
                found[key, end] = list(items if end == _LEFT else reversed(items))
        return found

    def _range(self, key: bytes, end: bytes, count: int) -> Call:
        first, last = (0, count - 1) if end == _LEFT else (-count, -1)
        return collection_call(self._database, "lrange", [key, b"%d" % first, b"%d" % last])

    def _unloadable(self, pops: dict[int, _Pop], found: dict[_Source, list[bytes]]) -> Iterator[tuple[int, Any]]:
        """Yield the index and the answer of each call that must not run."""
        taken = Counter[_Source]()
        for index, pop in pops.items():
            source = (pop.key, pop.end)
            start = taken[source]
            rows = found.get(source, [])[start : start + (pop.number or 1)]
            if self._can_load(pop, rows):
                taken[source] += len(rows)
            else:
                yield index, rows if pop.number else rows[0]

    def _can_load(self, pop: _Pop, rows: Sequence[bytes]) -> bool:
        for data in rows:
            record = record_in(data) if pop.end else _value_in(data)
            if record is not None and data not in self._loadable:
                try:
                    self._codec.decode(record)
                except Unreadable:
                    return False
                self._loadable.add(data)
        return True

    def _put_back(self, pop: _Pop, answer: Any) -> Steps[None]:
        """Undo a removal if its answer cannot be loaded."""
        if answer is None:
            return
        rows = list(answer) if pop.number else [answer]
        if self._can_load(pop, rows):
            return
        try:
            if not pop.end:  # pop(): restore the record with its deadline, unless the key has a new value
                (deadline_ms,) = deadline_of(answer)
                value = (answer[TYPE_AT], answer[FLAGS_AT] & ~int(Flag.OVERLAID), answer[HEADER_BYTES:])
                yield "set", self._database, pop.key, value, ("at", deadline_ms) if deadline_ms else None, "absent"
            elif pop.target:  # lmove(): move the item back
                calls = [self._drop(*pop.target, answer), self._push(pop, rows)]
                _, (was_there, _) = yield "atomic", [], calls
                if not was_there:  # another client has taken it from the second list
                    yield self._drop(pop.key, pop.end, answer)
            else:  # lpop() or rpop(): push the items back, the last one first
                rows.reverse()
                for start in range(0, len(rows), MEMBERS_PER_CALL_MAX):
                    yield self._push(pop, rows[start : start + MEMBERS_PER_CALL_MAX])
        except KeyspaceError as error:  # the block's other calls still need their answers
            logger.error(
                "Data of %s cannot be loaded, and may be lost: putting it back failed. %s", shown(pop.key), error
            )

    def _push(self, pop: _Pop, items: Sequence[bytes]) -> Call:
        name = "lpush" if pop.end == _LEFT else "rpush"
        return collection_call(self._database, name, [pop.key, *items], self._codec.flags)

    def _drop(self, key: bytes, end: bytes, item: bytes) -> Call:
        return collection_call(self._database, "lrem", [key, b"1" if end == _LEFT else b"-1", item])


def _foreseeable(calls: Sequence[Call], pops: dict[int, _Pop]) -> Iterator[tuple[int, _Pop]]:
    """Yield the calls whose result shows before the block runs, because no earlier call has replaced it."""
    changed: set[bytes] = set()
    for index, call in enumerate(calls):
        if pop := pops.get(index):
            if pop.key not in changed:
                yield index, pop
            if pop.target:
                changed.add(pop.target[0])
        elif changes_data(call):
            if (keys := named_keys(call)) is None:
                return
            changed.update(keys)


def _value_in(record: bytes) -> bytes | None:
    """Return the record to load; None for a placeholder, an invalidated value or a collection, which ``pop`` just deletes."""
    if type(record) is Current:
        return inner_record(record)
    return None if record[TYPE_AT] == PLACEHOLDER or record[TYPE_AT] in COLLECTION_TYPES else record
