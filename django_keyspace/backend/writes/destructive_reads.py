"""Keeps ``pop``, ``lpop``, ``rpop`` and ``lmove`` from removing what this process cannot load.

Only the client can tell whether a value loads. So it *peeks* at the value first, and removes nothing if it does not load. The
method then gets that value as its result, and reports the failure when it decodes it.

The removal is not conditional on that read, since a busy list would never stay unchanged. If it yields another value that does
not load, the value is put back.

Any of the four calls is a *pop* here. Its *source* is a key and an *end*: the left or right end of a list, or ``_WHOLE``, which
is empty, for the key's whole value. A *block* is a batch or an atomic block.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.tagging.checking import checked, latest_records
from django_keyspace.backend.values.codec import Codec, Unreadable
from django_keyspace.backend.values.collection_items import record_in
from django_keyspace.backend.values.unreadable import cannot_load, cannot_pop_item, is_durable_value
from django_keyspace.exceptions import KeyspaceError, WrongType
from django_keyspace.operations import BLOCKS, Call, changes_data, named_keys, safe_read
from django_keyspace.operations.collections import MEMBERS_PER_CALL_MAX, collection_call
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol.frames import OK
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, HEADER_BYTES, TYPE_AT, Flag, deadline_of
from django_keyspace.store.records.tag_records import PLACEHOLDER, UNCOUNTED_KEY, Current, inner_record

logger = logging.getLogger("django_keyspace.backend")

_LEFT: Final = b"left"
_RIGHT: Final = b"right"
_WHOLE: Final = b""
_DIGITS_MAX: Final = 18

type _Source = tuple[bytes, bytes]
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
    """Return what a call removes and returns. Returns None for other calls, and for those that the store will refuse."""
    match call:
        case "remove", _, key:
            return _Pop(key, _WHOLE)
        case "collection_write", _, ("lpop" | "rpop") as name, [key, *count], *_:
            end = _LEFT if name == "lpop" else _RIGHT
            if not count:
                return _Pop(key, end)
            # The count is ASCII digits, as Redis takes it. A count of 0 removes nothing. The slice bounds the work of int().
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
    """Return whether a call, or a call in its block, removes what it returns."""
    return any(map(_pop_of, _calls_of(call)))


def refuse_to_discard(key: object, record: bytes) -> None:
    """Raise if ``pop`` has found a record that it cannot return, unless that is an evictable value, which counts as missing."""
    if record[TYPE_AT] in COLLECTION_TYPES:
        raise WrongType(
            f"pop() cannot return the collection under {shown(key, 80)}. Use lpop(), spop() or zpopmin() for one member, "
            "or delete() to discard them all."
        )
    if is_durable_value(record):
        raise cannot_load(key)


class DestructiveReads:
    """Runs one call or block for which :func:`has_pops` is true.

    Arguments:
        plan: returns the steps that run a call.
    """

    def __init__(self, codec: Codec, database: int, plan: Callable[[Call], Steps[Any]]) -> None:
        self._codec = codec
        self._database = database
        self._plan = plan
        self._known_loadable: set[bytes] = set()

    def steps(self, call: Call) -> Steps[Any]:
        """Run the call or block without the pops whose data cannot be loaded, and return its result.

        Raises:
            WrongType: an atomic block would remove what cannot be loaded.
        """
        calls = list(_calls_of(call))
        pops = {index: pop for index, pop in enumerate(map(_pop_of, calls)) if pop}
        predictable = dict(_predictable_pops(calls, pops))
        peeked = yield from self._peek(list(predictable.values()))
        withheld = dict(self._unloadable(predictable, peeked))  # the answers of the pops that must remove nothing
        if call[0] in BLOCKS:
            return (yield from self._run_block(call, pops, withheld))
        # From here on, the call is a single pop, which has the index 0.
        if withheld:
            return withheld[0]
        if [] in peeked.values():  # there is nothing to remove
            return None
        result = yield from self._plan(call)
        if call[0] == "remove":  # the planner checks tags only in blocks
            result = yield from checked(self._database, call, result)
        yield from self._put_back(pops[0], result)
        return result

    def _run_block(self, block: Call, pops: dict[int, _Pop], withheld: dict[int, Any]) -> Steps[Any]:
        """Run a batch or an atomic block, and return its result. Afterwards, put back any unloadable data that it has removed.

        Arguments:
            pops: what its calls remove, by their index.
            withheld: for each pop that must not run, by its index, the unloadable data. That data becomes the call's result.
        """
        is_atomic = block[0] == "atomic"
        calls = list(_calls_of(block))
        for index, data in withheld.items():
            pop = pops[index]
            # The method would raise only after the block's other calls had been applied, so raise now.
            if is_atomic:
                key = pop.key.decode(errors="replace")
                if pop.end != _WHOLE:
                    raise cannot_pop_item(key)
                refuse_to_discard(key, data)
            calls[index] = ("remove", self._database, UNCOUNTED_KEY)  # changes nothing
        block_result = yield from self._plan((*block[:-1], calls))
        if is_atomic:
            was_applied, results = block_result
            if not was_applied:
                return block_result
            # Give the results the form of a batch's, so that one loop serves both.
            replies = [(OK, result) for result in results]
        else:
            replies = list(block_result)
        for index in reversed(pops):  # undoing the last pop first restores a list's order
            status, result = replies[index]
            if index in withheld:
                replies[index] = OK, withheld[index]
            elif status == OK:
                yield from self._put_back(pops[index], result)
        if is_atomic:
            return True, [result for _, result in replies]
        return replies

    def _peek(self, pops: Sequence[_Pop]) -> Steps[dict[_Source, list[bytes]]]:
        """Read what the pops would remove. Returns the records or items of each source, in the order of their removal.

        A list that cannot be read is left out, since its pop will fail too.
        """
        counts = Counter[_Source]()
        for pop in pops:
            counts[pop.key, pop.end] += pop.number or 1
        whole_keys = [key for key, end in counts if not end]
        records = yield from latest_records(self._database, whole_keys)
        peeked = {(key, _WHOLE): [record] if record else [] for key, record in zip(whole_keys, records, strict=True)}
        list_ends = [source for source in counts if source not in peeked]
        if not list_ends:
            return peeked
        reads = [self._range_call(key, end, counts[key, end]) for key, end in list_ends]
        replies, *_ = yield safe_read(("batch", reads))
        for (key, end), (status, items) in zip(list_ends, replies, strict=True):
            if status == OK:
                peeked[key, end] = list(items if end == _LEFT else reversed(items))
        return peeked

    def _range_call(self, key: bytes, end: bytes, count: int) -> Call:
        first, last = (0, count - 1) if end == _LEFT else (-count, -1)
        return collection_call(self._database, "lrange", [key, b"%d" % first, b"%d" % last])

    def _unloadable(self, pops: dict[int, _Pop], peeked: dict[_Source, list[bytes]]) -> Iterator[tuple[int, Any]]:
        """Yield the index of each pop that would remove unloadable data, with the result that it would have had.

        Successive pops of one source get successive items of ``peeked``. One that must not run leaves its items to the next.
        """
        removed_counts = Counter[_Source]()
        for index, pop in pops.items():
            source = (pop.key, pop.end)
            start = removed_counts[source]
            rows = peeked.get(source, [])[start : start + (pop.number or 1)]
            if with_short_interval(self._can_load, pop, rows):
                removed_counts[source] += len(rows)
            else:
                yield index, rows if pop.number else rows[0]

    def _can_load(self, pop: _Pop, rows: Sequence[bytes]) -> bool:
        for data in rows:
            record = record_in(data) if pop.end else _value_in(data)
            if record is not None and data not in self._known_loadable:
                try:
                    self._codec.decode(record)
                except Unreadable:
                    return False
                self._known_loadable.add(data)
        return True

    def _put_back(self, pop: _Pop, result: Any) -> Steps[None]:
        """Undo a pop that has run, if its result cannot be loaded. If that fails, the error is only logged."""
        # A collection cannot be put back. It is removed only if it was created after the peek.
        if result is None or (pop.end == _WHOLE and result[TYPE_AT] in COLLECTION_TYPES):
            return
        # A pop with a count returns a list, and any other a single record or item.
        rows = list(result) if pop.number else [result]
        if with_short_interval(self._can_load, pop, rows):
            return
        try:
            if not pop.end:  # pop(): restore the record with its deadline, unless the key has a new value
                (deadline_ms,) = deadline_of(result)
                # The store itself sets OVERLAID, for a key that has an expiry of its own.
                value = (result[TYPE_AT], result[FLAGS_AT] & ~int(Flag.OVERLAID), result[HEADER_BYTES:])
                yield "set", self._database, pop.key, value, ("at", deadline_ms) if deadline_ms else None, "absent"
            elif pop.target:  # lmove(): move the item back
                # Remove it from the target list, and push it onto the source again.
                calls = [self._remove_call(*pop.target, result), self._push_call(pop, rows)]
                _, (was_there, _) = yield "atomic", [], calls
                if not was_there:  # another client has taken it from the second list
                    # Undo the push, or the item would exist twice.
                    yield self._remove_call(pop.key, pop.end, result)
            else:  # lpop() or rpop(): push the items back, the last one first
                rows.reverse()
                for start in range(0, len(rows), MEMBERS_PER_CALL_MAX):
                    yield self._push_call(pop, rows[start : start + MEMBERS_PER_CALL_MAX])
        except KeyspaceError as error:  # the block's other calls still need their answers
            logger.error(
                "Data of %s cannot be loaded, and may be lost: putting it back failed. %s", shown(pop.key), error
            )

    def _push_call(self, pop: _Pop, items: Sequence[bytes]) -> Call:
        name = "lpush" if pop.end == _LEFT else "rpush"
        return collection_call(self._database, name, [pop.key, *items], self._codec.flags)

    def _remove_call(self, key: bytes, end: bytes, item: bytes) -> Call:
        return collection_call(self._database, "lrem", [key, b"1" if end == _LEFT else b"-1", item])


def _predictable_pops(calls: Sequence[Call], pops: dict[int, _Pop]) -> Iterator[tuple[int, _Pop]]:
    """Yield the index and the pop of each call whose data can be read beforehand, since no earlier call has changed its key.

    Earlier pops of the same key do not count as changes, because it is known what they remove.
    """
    changed_keys: set[bytes] = set()
    for index, call in enumerate(calls):
        if pop := pops.get(index):
            if pop.key not in changed_keys:
                yield index, pop
            if pop.target:
                changed_keys.add(pop.target[0])
        elif changes_data(call):
            # A call that does not name its keys, such as prune, may change any of them.
            if (keys := named_keys(call)) is None:
                return
            changed_keys.update(keys)


def _value_in(record: bytes) -> bytes | None:
    """Return the record to load; None for a placeholder or an invalidated value, which ``pop`` just deletes."""
    if type(record) is Current:
        return inner_record(record)
    return None if record[TYPE_AT] == PLACEHOLDER else record
