"""Stores a model's definition and the state of its indexes, in two records.

The *schema* is ``{"indexes": {name: "ready" or "building"}}``, with a ``"version"`` if ``Meta.version`` is not 1. Queries use
only ready indexes. Writes keep all indexes up to date, and ``keyspace_reindex`` completes them.

The *layout* has the definitions by which keys and entries were made, and says which computed defaults all objects have stored.
Release 0.1.0 writes only the schema, and drops what it does not know from it; that is why the layout is a record of its own.
Where the layout is missing, a sample of the objects decides what can be trusted.

Every write is conditional on both records, and on the field record, being as the process last read them. A process with
a different definition must rewrite these two first, so it cannot bypass an index unnoticed.
"""

import contextlib
import time
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgpack

from django_keyspace.backend.tagging.key_value_models import note_read
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.attempts import object_attempts
from django_keyspace.kv.codec.codec import RECORD_TAG
from django_keyspace.kv.committed import CommittedRecords
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.schema import index_checks
from django_keyspace.kv.schema.field_changes import FieldChanges
from django_keyspace.kv.schema.rules_status import LAYOUT_ENTRY, RulesStatus
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged

READY: Final = "ready"
BUILDING: Final = "building"
LAYOUT_FORMAT: Final = 1
PLACED_FORMAT: Final = 1
TRUSTED_S: Final = 1.0
"""A reader rereads the records after this time."""

type Records = list[bytes | None]
"""The schema and the layout."""


class IndexState(NamedTuple):
    """How far the stored objects fit the model.

    Attributes:
        ready: the indexes that have every object.
        unfilled: the fields with a computed default that some objects may lack.
        has_key: whether the objects are stored under the model's current key.
        is_verified: False if all this is known only from a sample.
        conditions: the conditions under which a write may rely on this state.
    """

    ready: frozenset[str]
    unfilled: frozenset[str] = frozenset()
    has_key: bool = True
    is_verified: bool = True
    conditions: tuple[tuple[int, tuple[object, ...]], ...] = ()


class Schema:
    """The state of one model on one alias.

    An :class:`IndexState` says which indexes are ``ready``, which computed defaults are ``unfilled`` in some objects,
    whether the objects are stored under the current key (``has_key``), and whether more than a sample shows all this
    (``is_verified``).

    Attributes:
        fields: how the fields have changed.
        rules: by which rules the custom fields were stored.
        complete: the state in which nothing needs repair.
        known: the state that was read last; initially one that guarantees nothing.
    """

    def __init__(self, committed: CommittedRecords, timeout_ms: int) -> None:
        self._committed = committed
        self._codec = committed.codec
        self._timeout_ms = timeout_ms
        meta = committed.meta
        self._record_keys = [meta.schema_key, meta.schema_key + b"layout"]
        self._key_definition = [meta.version, *([plan.name, plan.encoding] for plan in meta.key_plans)]
        self._index_definitions = {
            name: [index.unique, *([plan.encoding, index.unique and plan.field.null] for plan in index.plans)]
            for name, index in sorted(meta.indexes.items())
        }
        self.fields = FieldChanges(committed)
        self.rules = RulesStatus(committed)
        self._is_repairing = False
        self.complete = IndexState(frozenset(meta.indexes))
        self.forget()

    def _attempts(self) -> Iterator[None]:
        return object_attempts(self._timeout_ms, self._committed.meta.label)

    def forget(self) -> None:
        """Read the records again at the next use."""
        self._last_read: tuple[Records, IndexState] | None = None
        self._state_for_writing: IndexState | None = None
        self._trusted_until_s = 0.0
        self.known = IndexState(frozenset(), self._committed.meta.volatile_names, has_key=False)

    @contextlib.contextmanager
    def repairing(self) -> Iterator[None]:
        """Let ``keyspace_reindex`` use the objects despite an apparent rename, or values that have to be converted."""
        self._is_repairing = self._codec.rules.converts = True
        self.forget()
        try:
            yield
        finally:
            self._is_repairing = self._codec.rules.converts = False
            self.forget()

    def for_reading(self) -> Steps[IndexState]:
        """Return the state for a query. Raises ModelChanged if the objects have another key."""
        # Every query passes here, even one that finds no record, or only counts.
        note_read(self._committed.meta.label_lower)
        last_read = self._last_read
        if last_read is None or time.monotonic() >= self._trusted_until_s:
            last_read = yield from self.read()
        _, state = last_read
        return self._require_current_key(state)

    def for_writing(self) -> Steps[IndexState]:
        """Return the state with its conditions, after storing this process's definition of the model."""
        state = self._state_for_writing
        if state is None:
            records, state = yield from self.store_definition()
            state = self._state_for_writing = state._replace(conditions=self._conditions(records))
        return state

    def _conditions(self, records: Records) -> tuple[tuple[int, tuple[object, ...]], ...]:
        """Return the conditions that the schema and the layout have this content, and that the fields are as known."""
        conditions: list[tuple[object, ...]] = []
        for key, record in zip(self._record_keys, records, strict=True):
            conditions.append(("value", key, None, payload_of(record)) if record else ("absent", key))
        conditions.append(self._codec.fields.condition)
        return tuple((self._committed.database, condition) for condition in conditions)

    def _require_current_key(self, state: IndexState) -> IndexState:
        if not state.has_key:
            label = self._committed.meta.label
            raise ModelChanged(
                f"The objects of {label} are stored under another key than ({', '.join(self._committed.meta.key_names)}). "
                f"Run manage.py keyspace_reindex {label} to move them."
            )
        return state

    def read(self) -> Steps[tuple[Records, IndexState]]:
        """Read the schema and the layout, and return them with the state that they mean for this model class.

        The field record and the rules record are read in the same call. The state is assessed again only if the schema
        or the layout has changed, or both are missing.
        """
        keys = [*self._record_keys, self._codec.fields.key, self.rules.key]
        *records, field_record, rules_record = yield from self._committed.read_keys(keys)
        self._codec.fields.use_record(field_record)
        yield from self.fields.refuse_reused_name()
        if not self._is_repairing:
            yield from self.fields.refuse_apparent_rename()
        if self._codec.rules.plans:
            yield from self.rules.use_record(rules_record, _is_marked_converted(records))
        previous_records, state = self._last_read or (None, self.known)
        # Without either record, the state depends on the objects, which may have changed.
        if previous_records != records or not any(records):
            state = yield from self._assess_state(records)
            # Earlier releases called other hooks of a custom field, so its keys may differ although the layout is the
            # same.
            if state.has_key and any(plan.is_custom for plan in self._committed.meta.key_plans):
                has_misplaced = yield from index_checks.has_misplaced(self._committed)
                state = state._replace(has_key=not has_misplaced)
            self._last_read = records, state
        # Until then, queries use this state without reading the records again.
        self._trusted_until_s = time.monotonic() + TRUSTED_S
        self.known = state
        return records, state

    def _assess_state(self, records: Records) -> Steps[IndexState]:
        """Work out which indexes, defaults and key the stored objects fit, by comparing the records with the model.

        An index is ready if the schema says so, for this ``Meta.version``, and if the layout has the same definition of
        it. Where the records cannot tell, a sample of the objects is checked.
        """
        meta = self._committed.meta
        schema, layout = map(_content, records)
        index_states = schema.get("indexes", {}) if schema.get("version", 1) == meta.version else {}
        ready = frozenset(name for name in meta.indexes if index_states.get(name) == READY)
        if layout.get("format") != LAYOUT_FORMAT:
            # The model is new, or release 0.1.0 has stored it, or a later release whose layout this one cannot read.
            # Nothing tells by which definitions keys and entries were made, so a sample of the objects has to.
            if not schema and (yield from index_checks.is_empty(self._committed)):  # a new model has nothing to repair
                return self.complete
            sound_indexes, faults, is_whole = yield from index_checks.survey(self._committed, ready)
            # Any field with a computed default may be unfilled, unless all objects were checked and none lacks one.
            unfilled = meta.volatile_names if index_checks.UNFILLED in faults or not is_whole else frozenset()
            return IndexState(
                sound_indexes, unfilled, has_key=index_checks.MISPLACED not in faults, is_verified=is_whole
            )
        stored_definitions = layout["definitions"]
        ready = frozenset(name for name in ready if stored_definitions.get(name) == self._index_definitions[name])
        custom_indexes = frozenset(name for name in ready if any(plan.is_custom for plan in meta.indexes[name].plans))
        if custom_indexes and not self._codec.fields.recorded:
            # Release 0.2.0 wrote no field record, and did not convert a custom field's values to the column's type.
            sample = yield from index_checks.survey(self._committed, custom_indexes, rows_max=1)
            ready -= custom_indexes - sample.sound
        unfilled = frozenset(name for name in meta.volatile_names if not layout["filled"].get(name))
        if layout["key"] in (self._key_definition, None):  # None while the objects move to a new key
            return IndexState(ready, unfilled, has_key=layout["key"] is not None, is_verified=layout["verified"])
        # The key's definition has changed, but a renamed field or a new version may give the same keys. One page
        # decides.
        sample = yield from index_checks.survey(self._committed, frozenset(), rows_max=1)
        has_key = index_checks.MISPLACED not in sample.kinds
        return IndexState(ready, unfilled, has_key, is_verified=layout["verified"] and sample.is_whole)

    def store_definition(self) -> Steps[tuple[Records, IndexState]]:
        """Store this process's definition of the model in the schema and the layout, and return them with the state.

        A model without objects is marked as complete, since it has nothing to repair. After each write, the loop reads
        the records again, until they need no change.
        """
        for _ in self._attempts():
            records, state = yield from self.read()
            stored_payloads = [record and payload_of(record) for record in records]
            new_payloads = self._payloads(self._require_current_key(state), _is_marked_converted(records))
            try:
                if stored_payloads != new_payloads:
                    yield from self.replace(records, state)
                # The definition is stored first, so any write that this check misses has kept the indexes up to date.
                elif state != self.complete and (yield from index_checks.is_empty(self._committed)):
                    yield from self.replace(records, self.complete)
                else:
                    # The schema and the layout are current. That leaves the field record and the rules record.
                    yield from self.fields.store_unless_pending()
                    yield from self.rules.store_if_missing()
                    break
            except NoSpace:
                # A full store must still accept deletes, unless its records describe another definition.
                stored_schema, stored_layout = stored_payloads
                new_schema, new_layout = new_payloads
                if stored_schema != new_schema or stored_layout not in (None, new_layout):
                    raise
                break
        return records, state

    def mark_converted(self) -> Steps[None]:
        """Add the entry to the layout that a worker with the former rules of custom fields drops when it writes."""
        for _ in self._attempts():
            records, state = yield from self.read()
            if _is_marked_converted(records) or (yield from self.replace(records, state, marks_converted=True)):
                return

    def replace(self, records: Records, state: IndexState, marks_converted: bool = False) -> Steps[bool]:
        """Store a state. Returns False if the records were written since they were read."""
        payloads = self._payloads(state, marks_converted or _is_marked_converted(records))
        database = self._committed.database
        conditions = [
            (database, unchanged(key, record)) for key, record in zip(self._record_keys, records, strict=True)
        ]
        pairs = [(key, (RECORD_TAG, 0, payload)) for key, payload in zip(self._record_keys, payloads, strict=True)]
        meta = self._committed.meta
        if not any(records) and self._codec.alias != meta.using:
            note = msgpack.packb({"format": PLACED_FORMAT})
            pairs.append((placed_key(meta.schema_key, meta.using), (RECORD_TAG, 0, note)))
        done, _ = yield from ops.atomic(conditions, [("set_many", database, pairs, None)])
        self.forget()
        return bool(done)

    def _payloads(self, state: IndexState, is_converted: bool) -> list[bytes]:
        """Return the packed schema and layout that describe this definition of the model in some state."""
        meta = self._committed.meta
        states = {name: READY if name in state.ready else BUILDING for name in self._index_definitions}
        schema: dict[str, object] = {"indexes": states}
        if meta.version != 1:
            schema["version"] = meta.version
        layout = {
            "format": LAYOUT_FORMAT,
            "key": self._key_definition if state.has_key else None,
            "definitions": self._index_definitions,
            "filled": {name: name not in state.unfilled for name in sorted(meta.volatile_names)},
            "verified": state.is_verified,
        }
        if is_converted:
            layout[LAYOUT_ENTRY] = True
        return [msgpack.packb(schema), msgpack.packb(layout)]

    def drop_if_orphan(self, entry: bytes) -> Steps[bool]:
        """Delete an index entry if it belongs to no object, and return whether it did."""
        while conditions := (yield from index_checks.orphan_conditions(self._committed, entry)):
            state = yield from self.for_writing()
            deletion = ("delete_many", self._committed.database, [entry])
            is_deleted, failed_position = yield from ops.atomic([*conditions, *state.conditions], [deletion])
            if is_deleted:
                return True
            if failed_position >= len(conditions):
                self.forget()
        return False

    def pending_repairs(self) -> Steps[list[str]]:
        """Describe what ``keyspace_reindex`` has to do."""
        self.forget()
        _, state = yield from self.read()
        if not state.has_key:
            return ["the objects are stored under another key"]
        repairs = []
        for name in sorted(self.complete.ready - state.ready):
            index = self._committed.meta.indexes[name]
            repairs.append(f"{index.title} is {'not verified' if index.is_partial else 'incomplete'}")
        repairs += [f"older objects may lack a value for {name}" for name in sorted(state.unfilled)]
        if (yield from self.fields.are_pending()):
            repairs.append("objects were stored with other fields")
        if not self.rules.are_settled:
            repairs.append("the values of custom fields have to be converted")
        if not state.is_verified:
            repairs.append("only a sample of the objects has been verified")
        return repairs


def placed_key(schema_key: bytes, own_alias: str) -> bytes:
    """Return the key which says that a model began here through ``using()``, while its ``Meta.using`` was ``own_alias``.

    Without it, objects in another alias look as if a change of ``Meta.using`` had left them behind.
    """
    return schema_key + f"placed:{own_alias}".encode()


def _is_marked_converted(records: Records) -> bool:
    _, layout = records
    return LAYOUT_ENTRY in _content(layout)


def _content(record: bytes | None) -> dict[str, Any]:
    content: dict[str, Any] = msgpack.unpackb(payload_of(record)) if record else {}
    return content
