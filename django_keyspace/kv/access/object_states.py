"""Keeps the objects in memory in step with a transaction's outcome.

A rollback gives an object its former record, and takes back the values that the store would have computed, as by
``incr()``. Values that the site has assigned stay, so saving the object again writes each change once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.kv.records import ModelState

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

_ABSENT = sentinel("_ABSENT")


class ObjectStates:
    """The objects that one transaction has read or written.

    Arguments:
        on_rollback: adds an entry to the transaction's undo log.
        is_repeated: whether the block's function runs again after a conflict.
    """

    def __init__(self, on_rollback: Callable[[Callable[[], object]], None], is_repeated: bool) -> None:
        self._on_rollback = on_rollback
        self._is_repeated = is_repeated
        self._states: dict[int, ModelState] = {}  # by id(), which stays unique while they are kept here
        self._ids_from_inside: set[int] = set()  # those that were read or first stored in the block

    def note_read(self, obj: Model) -> None:
        """Note that an object was made from a record inside the block."""
        self._states[id(obj._state)] = obj._state
        self._ids_from_inside.add(id(obj._state))

    def outlives_retry(self, obj: Model) -> bool:
        """Return whether a retry would get this object again, with the changes of the failed attempt."""
        return self._is_repeated and id(obj._state) not in self._ids_from_inside

    def remember_state(self, obj: Model, markers: Iterable[str]) -> None:
        """Prepare for a write that changes ``obj._state``, and removes the attributes named by ``markers``."""
        state = obj._state
        self._states[id(state)] = state
        if not state.record:
            self._ids_from_inside.add(id(state))
        attributes = {name: vars(obj)[name] for name in markers if name in vars(obj)}
        self._on_rollback(partial(_restore_state, obj, state.adding, state.db, state.record, attributes))

    def remember_values(self, obj: Model, before: Mapping[str, Any]) -> None:
        """Note that a write has just set some of an object's attributes. ``before`` is a copy of its former dict."""
        for name, result in vars(obj).items():
            former = before.get(name, _ABSENT)
            if result is not former:
                self._on_rollback(partial(_restore_value, obj, name, former, result))

    def replace_records(self, committed_record: Callable[[bytes], bytes]) -> None:
        """Give the objects the records that the commit has stored, in place of the pending ones."""
        for state in self._states.values():
            state.record = committed_record(state.record)


def _restore_state(obj: Model, adding: bool, db: str | None, record: bytes, attributes: Mapping[str, Any]) -> None:
    obj._state.adding = adding
    obj._state.db = db
    obj._state.record = record
    vars(obj).update(attributes)


def _restore_value(obj: Model, name: str, former: object, result: object) -> None:
    """Take back a write's result, unless the site has assigned another value since."""
    attributes = vars(obj)
    if not _is_same(attributes.get(name, _ABSENT), result):
        return
    if former is _ABSENT:  # the field was deferred
        del attributes[name]
    else:
        attributes[name] = former


def _is_same(value: object, other: object) -> bool:
    """Compare by value too, because ``refresh()`` reads a result anew."""
    try:
        return value is other or (value == other) is True
    except Exception as error:  # a custom field's values may refuse a comparison
        reraise_interrupt(error)
        return False
