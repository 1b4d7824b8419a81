"""Invalidates the tags of the objects that a write has changed, if their model is tracked or registered."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from django_keyspace.backend.sync_async.shielding import call_in_thread, run_to_completion
from django_keyspace.backend.tagging.key_value_models import has_tags, objects_changed
from django_keyspace.backend.tagging.names import instance_name, registered_tags
from django_keyspace.backend.tagging.tables import excluded_fields
from django_keyspace.backend.tagging.transactions import Invalidate
from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction import Announcement, RepeatedInvalidation
from django_keyspace.operations import Call
from django_keyspace.store.records.record import HEADER_BYTES

type Change = tuple[bytes | None, bytes | None]
"""An object's record before a write, and its payload afterwards. None means that it does not exist."""


@dataclass(frozen=True, slots=True)
class Invalidation:
    """The tags that one write changes. A ``kv.atomic()`` block announces those of all its writes after its commit."""

    storage: Storage
    names: set[str]

    def announce(self, error: UnknownOutcome | None = None) -> None:
        """Invalidate the tags. ``error`` is given if the write may or may not have been applied."""
        objects_changed.send(self.storage.model, names=self.names, using=self.storage.alias, error=error)

    async def aannounce(self, error: UnknownOutcome | None = None) -> None:
        """Async version of :meth:`announce`."""
        await call_in_thread(partial(self.announce, error))

    def write(self, call: Call) -> tuple[bool, Any]:
        """Run an ``atomic`` call, and invalidate the tags unless it surely has changed nothing."""
        try:
            is_applied, result = self.storage._execute(call)
        except UnknownOutcome as error:
            self.announce(error)
            raise
        if is_applied:
            self.announce()
        return is_applied, result

    async def awrite(self, call: Call) -> tuple[bool, Any]:
        """Async version of :meth:`write`. Cancelling the caller stops neither the write nor the invalidation."""
        return await run_to_completion(self._write_and_announce(call))

    async def _write_and_announce(self, call: Call) -> tuple[bool, Any]:
        try:
            is_applied, result = await self.storage._aexecute(call)
        except UnknownOutcome as error:
            await self.aannounce(error)
            raise
        if is_applied:
            await self.aannounce()
        return is_applied, result


def is_watched(storage: Storage) -> bool:
    """Return whether a model's writes invalidate tags."""
    return has_tags(storage.meta.label_lower)


def invalidation_of(storage: Storage, changes: Sequence[Change]) -> Invalidation | None:
    """Return the invalidation for some changes of a watched model, or None if they concern only excluded fields."""
    class_tag = storage.meta.label_lower
    excluded_names = {name for label, name in excluded_fields if label == class_tag}
    if excluded_names:
        changes = [change for change in changes if not _changes_only(storage, change, excluded_names)]
    if not changes:
        return None
    names = {class_tag}
    if class_tag in registered_tags:
        names.update(instance_name(storage.model, _pk_of(storage, change)) for change in changes)
    return Invalidation(storage, names)


def with_merged_invalidations(announcements: Iterable[Announcement]) -> list[Announcement]:
    """Return a block's announcements with its invalidations merged, so that the cache is not written once for each object.

    The invalidations come first, because the receiver of any signal may read a value that depends on a later write.
    """
    of_objects: list[Invalidation] = []
    repeated_names: defaultdict[Invalidate, set[str]] = defaultdict(set)
    signals: list[Announcement] = []
    for announcement in announcements:
        if isinstance(announcement, Invalidation):
            of_objects.append(announcement)
        elif isinstance(announcement, RepeatedInvalidation):
            repeated_names[announcement.invalidate].update(announcement.names)
        else:
            signals.append(announcement)
    merged: list[Announcement] = []
    if of_objects:
        names = {name for invalidation in of_objects for name in invalidation.names}
        # Any of the storages will do, since all models of a block have the same alias.
        merged.append(Invalidation(of_objects[0].storage, names))
    merged += [RepeatedInvalidation(invalidate, names) for invalidate, names in repeated_names.items()]
    return merged + signals


def _changes_only(storage: Storage, change: Change, field_names: set[str]) -> bool:
    record, payload = change
    if record is None or payload is None:
        return False
    old_data = storage.codec.data_of_payload(record[HEADER_BYTES:])
    new_data = storage.codec.data_of_payload(payload)
    changed_names = {name for name, value in new_data.items() if name not in old_data or old_data[name] != value}
    # A write that changes no field at all may still change the object's deadline.
    return bool(changed_names) and changed_names <= field_names


def _pk_of(storage: Storage, change: Change) -> object:
    record, payload = change
    if payload is None:
        payload = (record or b"")[HEADER_BYTES:]
    data = storage.codec.up_to_date_data(storage.codec.unpack(payload))
    values = tuple(storage.meta.plans[name].loaded(data[name]) for name in storage.meta.key_names)
    return values[0] if len(values) == 1 else values
