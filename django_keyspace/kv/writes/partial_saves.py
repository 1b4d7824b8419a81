"""Decides which fields a ``save()`` writes and guards, after a form or under ``Meta.merge_saves``."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.codec import have_same_form
from django_keyspace.kv.codec.loading import has_setter
from django_keyspace.kv.records import Data
from django_keyspace.kv.writes.composite_values import fields_with_parts

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

PARTIAL_SAVE: Final = "_partial_save"
"""The attribute of an object that holds a :class:`PartialSave`."""
ASSIGNED: Final = "_assigned_fields"
"""Under ``Meta.merge_saves``, the attribute with the fields that were set since they were last read or written."""


class PartialSave(NamedTuple):
    """Makes an object's next ``save()`` write only the fields that it has changed, and conflict only over those.

    Attributes:
        guarded: further fields that cause a conflict if they have changed in the store.
        forced: fields that are written whatever is stored.
        assigned: the attributes that were set since; None to not track them. They are written even if they look unchanged.
    """

    guarded: frozenset[str] = frozenset()
    forced: frozenset[str] = frozenset()
    assigned: frozenset[str] | None = None


class SaveFields(NamedTuple):
    """What ``save()`` does with each field of an object that was read from the store.

    Attributes:
        written: the values to store, or functions that compute them from the stored data.
        guarded: the fields that cause a conflict if another process has changed them.
        untouched: the object's values for the fields that a partial save leaves as they are in the store.
        loaded: the data from which the object was read; empty unless the save is partial.
    """

    written: Data
    guarded: Collection[str]
    untouched: Data
    loaded: Data

    def renewed(self, stored: Data) -> Data:
        """Return the untouched fields that no other process has written.

        Storing them again changes no value, but may give it a new form, as after the rotation of an encryption key.
        """
        return {name: new for name, new in self.untouched.items() if have_same_form(stored[name], self.loaded[name])}


def assign_unnoticed(obj: Model, name: str, value: object) -> None:
    """Set an attribute without making the next partial save write it."""
    attributes = vars(obj)
    tracking: dict[str, object] = {
        marker: attributes[marker] for marker in (PARTIAL_SAVE, ASSIGNED) if marker in attributes
    }
    # Setting it may record the assignment, so the tracking attributes are put back afterwards.
    setattr(obj, name, value)
    attributes.pop(ASSIGNED, None)
    attributes.update(tracking)


def classify_fields(storage: Storage, obj: Model, changes: Data) -> SaveFields:
    """Decide which of an object's fields a save writes, guards against other processes' changes, and leaves alone.

    An ordinary save writes all ``changes``, and guards all but expressions. A partial save leaves out the fields
    that are unchanged, unless they are forced or were assigned. It guards ``partial.guarded`` and, unless it
    merges, the edited ones.
    """
    # Expressions and deferred fields build on what is stored, so they cannot undo another process's change.
    non_expression_names = {name for name, value in changes.items() if not callable(value)}
    partial = vars(obj).get(PARTIAL_SAVE)
    if partial is None and storage.meta.merge_saves:
        partial = PartialSave(assigned=frozenset())
    if partial is None:
        return SaveFields(written=changes, guarded=non_expression_names, untouched={}, loaded={})

    loaded_data = storage.codec.current_data(obj._state.record)
    unchanged_names = {
        name
        for name in non_expression_names - partial.forced
        if _is_same_value(storage, name, changes[name], loaded_data[name])
    }
    assigned_names: set[str] = set()
    if partial.assigned is not None:
        assigned_names.update(partial.assigned, vars(obj).get(ASSIGNED, ()))
    untouched = {name: changes[name] for name in unchanged_names - assigned_names}
    written = {name: value for name, value in changes.items() if name not in untouched}

    # A merging save does not guard the edited fields. The exception is update_or_create(), whose `assigned` is
    # None: it retries after a conflict, so it keeps those guards even with merge_saves.
    if storage.meta.merge_saves and partial.assigned is not None:
        return SaveFields(written, partial.guarded, untouched, loaded_data)
    automatic_names = {
        name for name in non_expression_names if storage.meta.plans[name].has_pre_save
    }  # such as auto_now
    edited_names = non_expression_names.difference(unchanged_names, partial.forced, automatic_names)
    return SaveFields(written, edited_names | partial.guarded, untouched, loaded_data)


def parts_of_written(storage: Storage, written: Data, values: Mapping[str, object], data: Data) -> set[str]:
    """Return the fields that hold a part of a written value. See ``composite_values.py``."""
    parts: set[str] = set()
    for name, change in written.items():
        if has_setter(storage.model, name) and not callable(change):
            parts |= fields_with_parts(storage.model, storage.meta.plans[name], values[name], data)
    return parts


def _is_same_value(storage: Storage, name: str, new: object, old: object) -> bool:
    """Compare two stored values of a field. One that encrypts may store an equal value differently each time."""
    if storage.codec.pack({name: new}) == storage.codec.pack({name: old}):
        return True
    plan = storage.meta.plans[name]
    if not (storage.meta.merge_saves and plan.is_custom):
        return False
    return (plan.loaded(new) == plan.loaded(old)) is True  # an array, for one, compares to another array
