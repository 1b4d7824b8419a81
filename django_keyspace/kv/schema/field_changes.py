"""Keeps a model's field record in the store, and refuses changes of the fields that would hide stored values.

``codec/field_record.py`` describes the record. ``field_conversion.py`` converts the objects themselves.
"""

import contextlib
from collections.abc import Collection, Iterable, Mapping

import msgpack

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.codec.codec import RECORD_TAG
from django_keyspace.kv.codec.field_record import FIELDS_FORMAT, NOT_FIELDS, Definition
from django_keyspace.kv.committed import CommittedRecords
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.meta_options import VERSION_NAME
from django_keyspace.kv.queries.terms import Json
from django_keyspace.kv.records import Found
from django_keyspace.kv.schema.field_conversion import MOVED, FieldConversion, Findings
from django_keyspace.kv.schema.index_checks import UNUSABLE
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps


class FieldChanges:
    """The differences between a model's fields and its field record."""

    def __init__(self, committed: CommittedRecords) -> None:
        self._committed = committed
        self._meta = committed.meta
        self._fields = committed.codec.fields
        self._checked_condition: object = None  # names the field record that was last checked for apparent renames

    def refuse_reused_name(self) -> Steps[None]:
        """Raise ModelChanged if a field was renamed, and one of its names now stands for two columns.

        Either another field has taken over its old name, or its new name is that of a former field whose values objects
        may still have. One column's values would then be read as the other's. A model without objects may do either.
        """
        if (
            self._fields.recorded == self._fields.model_definitions
            or self._fields.recorded_version != self._meta.version
        ):
            return
        for recorded_name, definition in self._fields.recorded.items():
            # The field that has this column now. If no field has it, it was removed and not renamed.
            current_name = self._fields.names_by_column.get(definition.column, recorded_name)
            is_new_name_taken = (
                current_name not in self._fields.recorded
                and current_name in self._fields.all_definitions
                and self._fields.all_definitions[current_name].column != definition.column
            )
            if current_name != recorded_name and (recorded_name in self._fields.model_definitions or is_new_name_taken):
                rows, _ = yield from self._committed.page(self._meta.record_prefix, None)
                if rows:
                    reused = current_name if is_new_name_taken else recorded_name
                    raise ModelChanged(
                        f"{self._meta.label}.{reused} has another db_column than the values that are stored under that "
                        f"name. First run manage.py keyspace_reindex --discard {reused} with a class that has no field "
                        f"{reused}; a field that keeps the column by db_column keeps the values."
                    )

    def refuse_apparent_rename(self) -> Steps[None]:
        """Apply :meth:`refuse_renames_in` to the first page of objects, once for each field record."""
        condition = self._fields.condition
        if condition != self._checked_condition and not self._fields.is_current:
            rows, _ = yield from self._committed.page(self._meta.record_prefix, None)
            self.refuse_renames_in(rows)
            self._checked_condition = condition

    def refuse_renames_in(self, rows: Iterable[Found], removed_names: Collection[str] = ()) -> None:
        """Raise ModelChanged if an object has a value of a field that is gone, and a new field has the same type.

        The new field would read as its default. A field that the record knows is not new: it has returned, as after
        a rollback. A former field in the record is not gone, since ``keyspace_reindex`` has accepted its removal.

        Arguments:
            removed_names: the fields that the operator has declared as removed.
        """
        new_names = (
            self._fields.model_definitions.keys()
            - self._fields.all_definitions.keys()
            - set(self._fields.new_names.values())
        )
        if not new_names:
            return
        former_names = self._fields.all_definitions.keys() - self._fields.recorded.keys()
        known_names = {*self._fields.model_definitions, *NOT_FIELDS, *former_names, *removed_names}
        recorded_names = self._fields.recorded.keys() if self._fields.recorded_version == self._meta.version else ()
        for _, record in rows:
            try:
                data = self._committed.codec.renamed_data(record)
            except UNUSABLE as error:  # reading that object reports it
                reraise_interrupt(error)
                continue
            if data.get(VERSION_NAME, 1) > self._meta.version:  # written by newer code
                continue
            for old_name in sorted(data.keys() - known_names):
                # If the record lacks the name, newer code may have added it. That code would also store our fields.
                candidates = sorted(new_names if old_name in recorded_names else new_names - data.keys())
                if successors := [name for name in candidates if self._may_succeed(name, old_name, data[old_name])]:
                    raise self._rename_error(old_name, successors)

    def _may_succeed(self, name: str, old_name: str, value: object) -> bool:
        """Return True if a new field has the type of a removed one, which has this value in some object."""
        if value is None:
            return False
        if old_name in self._fields.recorded:
            return self._fields.recorded[old_name].kind == self._fields.model_definitions[name].kind
        plan = self._meta.plans[name]
        if plan.plain not in (None, Json):
            return type(value) is plan.plain
        try:
            plan.loaded(value)
        except UNUSABLE as error:
            reraise_interrupt(error)
            return False
        return True

    def _rename_error(self, old_name: str, new_names: list[str]) -> ModelChanged:
        label = self._meta.label
        return ModelChanged(
            f"{label}.{old_name} seems to have been renamed to {' or '.join(new_names)}. If so, give the new field "
            f"db_column={self._fields.column_of(old_name)!r}. If it was removed, run manage.py keyspace_reindex {label} "
            f"--keep {old_name}, which deletes nothing."
        )

    def _write_record(self, version: int, fields: Mapping[str, Definition], former: Iterable[str]) -> Steps[None]:
        """Store the field record, and read it back. ``former`` names the old fields that objects may still have."""
        blank_definition = Definition("", "", True, None)
        former_definitions = {
            name: self._fields.all_definitions.get(name, blank_definition._replace(column=name))
            for name in sorted(former)
        }
        content: dict[str, object] = {"format": FIELDS_FORMAT, "version": version, "fields": fields}
        if former_definitions:
            content["former"] = former_definitions
        value = (RECORD_TAG, 0, msgpack.packb(content))
        yield from ops.set_many(self._committed.database, [(self._fields.key, value)], None)
        record = yield from ops.get(self._committed.database, self._fields.key)
        self._fields.use_record(record)

    def store(self, former_names: Iterable[str]) -> Steps[None]:
        """Record the current fields, and the former ones whose values were kept."""
        yield from self._write_record(self._meta.version, self._fields.model_definitions, former_names)

    def switch_names(self, findings: Findings) -> Steps[bool]:
        """Make all processes write renamed fields under their new names. Returns False if they do so already."""
        old_names = self._fields.stored_names.values() if self._fields.recorded else findings.counts(MOVED)
        if not old_names:
            return False
        # Only the names change. The values have yet to be converted, so the record keeps their former types.
        fields = {
            name: self._fields.former_definition(name) or definition
            for name, definition in self._fields.model_definitions.items()
        }
        yield from self._write_record(
            self._fields.recorded_version, fields, {*self._fields.all_definitions, *old_names} - fields.keys()
        )
        return True

    def store_unless_pending(self) -> Steps[None]:
        """Record the current fields, unless objects are waiting for ``keyspace_reindex``."""
        if not self._fields.is_current and not (yield from self.are_pending()):
            with contextlib.suppress(NoSpace):  # a full store must still accept deletes
                # A field that is listed as a former one may return, as after a rollback, without seeming new.
                yield from self.store(
                    self._fields.recorded.keys() - self._fields.model_definitions.keys() - self._fields.new_names.keys()
                )

    def are_pending(self) -> Steps[bool]:
        """Return True if objects were stored with other fields. Without a record, the first page of objects decides."""
        if self._fields.is_current:
            return False
        rows, _ = yield from self._committed.page(self._meta.record_prefix, None)
        if self._fields.recorded:
            return bool(rows)
        findings = Findings()
        FieldConversion(self._committed.codec).inspect(rows, findings)
        # No record gives the stored names of renamed fields, so keep writing them as these objects have them.
        self._fields.stored_names = {self._fields.new_names[old]: old for old in findings.counts(MOVED)}
        return bool(findings.outdated or findings.problems)
