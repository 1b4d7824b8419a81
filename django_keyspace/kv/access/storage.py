"""The objects of one model on one alias: their records, and the writes of single objects.

- A *record* is what the store holds for an object: a header with its revision and deadline, and a msgpack *payload*.
  ``obj._state.record`` is the record that an object was read from. A ``Found`` is a pair of an object's key and its
  record.
- *Data* is a decoded payload: a dict of *stored values* by field name.
- A *plan* is a ``FieldPlan``. Its ``stored()`` turns a Python value into a stored value, and ``loaded()`` turns it
  back.
- *Changes* are stored values by field name. For an expression, they have a function that computes the value from the
  old data.
- A ``Writer`` calls ``edit(key, old_record, old_data)`` for an object's new data, and again if another process writes
  the object meanwhile. After the write, it calls ``on_stored(write, new_record)``.

Methods that use the store are steps (``operations/steps.py``). ``storage._run(steps)`` runs them in the calling thread, and
``await storage._arun(steps)`` on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack
from django.apps import apps
from django.core.cache import InvalidCacheBackendError, caches

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.quoting import shown
from django_keyspace.backend.alias_state import AliasState
from django_keyspace.backend.arguments.timeouts import make_expire
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.sync_async.effects import CallMethod, EffectRunner
from django_keyspace.backend.tagging.computations import current as current_computation
from django_keyspace.backend.tagging.key_value_models import note_read
from django_keyspace.backend.values.codec import dump_pickle
from django_keyspace.exceptions import ConfigurationError, DamagedStore, InvalidArgument, NoSpace, UnknownOutcome
from django_keyspace.kv import signals
from django_keyspace.kv.access.announced_writes import AnnouncedWrite
from django_keyspace.kv.access.shared_databases import missing_model_prefix
from django_keyspace.kv.access.transaction import open_transaction, transaction_for_write, transaction_on
from django_keyspace.kv.codec.loading import Loading, has_setter
from django_keyspace.kv.django_internals import support_generic_foreign_keys
from django_keyspace.kv.errors import (
    Conflict,
    DuplicateValue,
    InvalidValue,
    ModelChanged,
    ModelsNotReady,
    NotStored,
    NotUpdated,
    QueryError,
)
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.meta_options import VERSION_NAME
from django_keyspace.kv.queries.resolver import Resolver
from django_keyspace.kv.queries.terms import Readings, Row, Term, fields_of
from django_keyspace.kv.records import Data, Found, ModelState
from django_keyspace.kv.schema.field_rules import RULES_MARK
from django_keyspace.kv.schema.index_status import Schema
from django_keyspace.kv.writes.composite_values import fields_with_parts, whole_value
from django_keyspace.kv.writes.indexed_writes import BLOCK_OBJECTS, DELETE, UNSET, Write, Writer, make_record
from django_keyspace.operations import AFTER, MODELS_BASE, Expire, ops, value_too_large
from django_keyspace.operations.ordered_encoding import read_ordered
from django_keyspace.operations.range_scans import RangeCount
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import HEADER_BYTES, ValueType, deadline_of, payload_of, unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

READ_KEYS: Final = 500
"""The number of records in one read."""
PAGE_ROWS: Final = 200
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


class _SaveFields(NamedTuple):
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
        return {name: new for name, new in self.untouched.items() if _have_same_form(stored[name], self.loaded[name])}


def _have_same_form(first: object, second: object) -> bool:
    """Return True if two stored values have the same form. ``==`` would confuse 1 with True, and NaN would differ."""
    return bool(msgpack.packb(first) == msgpack.packb(second))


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


def _remember_state(obj: Model) -> None:
    """Let the open transaction, if any, restore the state that a write is about to change."""
    if transaction := open_transaction():
        transaction.objects.remember_state(obj, (PARTIAL_SAVE, ASSIGNED))


class Storage(EffectRunner):
    """One model on one alias.

    Attributes:
        meta: the model's options, with the keys that it has on this alias.
        database: number of the sub-store for models.
    """

    # Steps also call user code, and note what a cancelled write may have done.
    _thrown = (Exception, asyncio.CancelledError)

    def __init__(self, model: type[Model], alias: str, alias_state: AliasState) -> None:
        self.model = model
        self.alias = alias
        self.alias_state = alias_state
        self.meta = model._meta.under(alias_state.config.model_prefix)
        self.database = MODELS_BASE + alias_state.config.database
        self.schema = Schema(self)
        # This engine's reads are never stale, whatever the alias's "consistency" option says.
        self._send_operation = alias_state.safe_engine.execute
        self._asend_operation = alias_state.safe_engine.aexecute
        self._value_bytes_max = alias_state.config.store.value_bytes_max
        self._loading = Loading(model)
        self._field_names = frozenset(self.meta.plans)
        # How to load each field: a stored value of the type ``plain`` is used as it is, and loaded() converts the
        # others.
        self._loaders = [(plan.name, plan.attname, plan.plain, plan.loaded) for plan in self.meta.plans.values()]

    # ------------------------------------------------------------------------------------------- from records

    def record_key(self, key: bytes) -> bytes:
        """Return the key of a record in the store."""
        return self.meta.record_prefix + key

    def unpack(self, payload: bytes) -> Data:
        """Return the map in a record's payload. Raises DamagedStore if it is something else."""
        try:
            data = msgpack.unpackb(payload, strict_map_key=False)
        except (ValueError, msgpack.exceptions.UnpackException) as error:
            data = error
        if type(data) is not dict:
            raise DamagedStore(
                f"A record under the prefix {self.meta.prefix!r} is not an object of {self.meta.label}: {data!r:.80}. "
                "Run manage.py keyspace_check_models to list such records."
            )
        return data

    def data_of(self, record: bytes) -> Data:
        """Return the data of a record as it was written."""
        return self.unpack(record[HEADER_BYTES:])

    def data_of_many(self, records: Sequence[bytes]) -> list[Data]:
        """Return :meth:`data_of` for each record. Fast path: all are unpacked as one array."""
        note_read(self.meta.label_lower, records)
        array_header = b"\xdd" + len(records).to_bytes(4)  # msgpack's "array 32"
        payloads = [record[HEADER_BYTES:] for record in records]
        array = b"".join([array_header, *payloads])
        with contextlib.suppress(ValueError, msgpack.exceptions.UnpackException):
            rows: list[Data] = msgpack.unpackb(array, strict_map_key=False)
            if set(map(type, rows)) == {dict}:
                return rows
        return list(map(self.data_of, records))  # reports the damaged one

    def current_data(self, record: bytes) -> Data:
        """Return the data of a record as the model reads it: see :meth:`up_to_date_data`."""
        if current_computation():  # Fast path: saves a call for each object
            note_read(self.meta.label_lower, (record,))
        return self.up_to_date_data(self.unpack(record[HEADER_BYTES:]))

    def data_of_payload(self, payload: bytes) -> Data:
        """Return the data that :meth:`pack` has made a payload from."""
        return self.schema.fields.renamed(self.unpack(payload))

    def up_to_date_data(self, data: Data) -> Data:
        """Return data in the current version, with defaults for new fields.

        Returns the same dict if it is up to date.
        """
        if self.meta.version != 1:
            data = self._upgraded(data)
        if self.schema.fields.has_renames:
            data = self.schema.fields.renamed(data)
        if self.schema.rules.plans:
            data = self.schema.rules.checked(data)
        if data.keys() >= self._field_names:
            return data
        return data | {name: self.default(plan) for name, plan in self.meta.plans.items() if name not in data}

    def renamed_data(self, record: bytes) -> Data:
        """Return the data of a record in the current version and with the current names, but without defaults."""
        return self.schema.fields.renamed(self._upgraded(self.data_of(record)))

    def _upgraded(self, data: Data) -> Data:
        """Pass data of an earlier ``Meta.version`` through the model's ``upgrade()``. Other data stays as it is."""
        version = data.get(VERSION_NAME, 1)
        if version >= self.meta.version:
            return data
        values = {name: value for name, value in data.items() if name not in (VERSION_NAME, RULES_MARK)}
        upgraded = self.model.upgrade(values, version)
        if not isinstance(upgraded, dict):
            raise InvalidArgument(f"{self.meta.label}.upgrade() must return the data as a dict, not {upgraded!r:.80}.")
        upgraded = {**upgraded, VERSION_NAME: self.meta.version}
        if RULES_MARK in data:
            upgraded[RULES_MARK] = data[RULES_MARK]
        for name, plan in self.meta.plans.items():
            # upgrade() may return a Python value that is stored in another form, such as a Decimal.
            needs_conversion = plan.plain is None and not plan.is_custom
            if needs_conversion and type(upgraded.get(name)) is plan.kind:
                upgraded[name] = plan.stored(upgraded[name])
        return upgraded

    def default(self, plan: FieldPlan) -> object:
        """Return the stored value of a field's default; None if it has no valid one."""
        try:
            return self._initial_stored_value(plan, plan.default(), {})
        except InvalidValue:
            return None

    def unfilled(self, record: bytes) -> frozenset[str]:
        """Return the fields with a computed default for which a record has no value."""
        return self.meta.volatile_names.difference(self.renamed_data(record))

    def row_reader(self, terms: Iterable[Term]) -> Callable[[Data], Row]:
        """Return a function from data to the row that some terms need."""
        columns = [(name, self.meta.plans[name].column) for name in fields_of(terms)]
        return lambda data: {name: column(data[name]) for name, column in columns}

    def evaluator(self, term: Term) -> Callable[[Data], object]:
        """Return a function that evaluates a term for data."""
        read = self.row_reader([term])
        return lambda data: term.evaluate(read(data))

    def instance(self, record: bytes, deferred: Collection[str] = ()) -> Any:
        """Return the object of a record. Deferred fields are read when they are used."""
        data = self.current_data(record)
        if not self._loading.is_plain():
            # The site's own code has to run, such as its from_db(), __init__() or post_init receivers.
            obj: Any = self._loading.from_db(
                self.alias, self.meta.field_names, [load(data[name]) for name, *_, load in self._loaders]
            )
            obj._state.record = record
            for name in deferred:
                vars(obj).pop(name, None)
            if transaction := open_transaction():
                transaction.objects.note_read(obj)
            return obj
        # Fast path: fill the object's dict without calling __init__(). Values of a field's plain type need no
        # conversion.
        obj = self.model.__new__(self.model)
        attributes = obj.__dict__
        for name, attname, plain_type, load in self._loaders:
            if name not in deferred:
                value = data[name]
                attributes[attname] = value if type(value) is plain_type else load(value)
        attributes["_state"] = state = ModelState()
        state.adding = False
        state.db = self.alias
        state.record = record
        if transaction := open_transaction():
            transaction.objects.note_read(obj)
        return obj

    # ------------------------------------------------------------------------------------------- to records

    def new_data(self, obj: Model, raw: bool = False, readings: Readings | None = None) -> Data:
        """Return the data of an object that has no record. An automatic id may still be None.

        The object itself gets the defaults of key fields that are None, and the results of its expressions.

        Arguments:
            raw: skip what fields do at each save, such as ``auto_now``.
            readings: shared by the objects of one call, so that ``Now()`` has one value in all of them.
        """
        data: Data = {} if self.meta.version == 1 else {VERSION_NAME: self.meta.version}
        readings = {} if readings is None else readings
        for name, plan in self.meta.plans.items():
            value = self._value_to_save(obj, plan, raw, adding=True)
            if value is None and name in self.meta.key_names:
                if plan.field is self.meta.auto_field:
                    # give_ids() assigns it.
                    data[name] = None
                    continue
                if plan.field.has_default():
                    value = plan.default()
                    setattr(obj, plan.attname, value)
            # Fast path: a value of the field's own type skips the test for an expression.
            if type(value) is not plan.kind and is_expression(value):
                data[name] = self._initial_stored_value(plan, value, readings)
                setattr(obj, plan.attname, plan.loaded(data[name]))
            else:
                data[name] = plan.stored(value)
        return data

    def _value_to_save(self, obj: Any, plan: FieldPlan, raw: bool = False, adding: bool = False) -> object:
        return plan.field.pre_save(obj, adding) if plan.has_pre_save and not raw else getattr(obj, plan.attname)

    def _initial_stored_value(self, plan: FieldPlan, value: object, readings: Readings) -> object:
        if not is_expression(value):
            return plan.stored(value)
        term = Resolver(self.model).assignment(plan, value)
        if fields_of([term]):
            raise plan.refusal(value, "a new object has no stored values to compute it from")
        return plan.stored(term.with_readings(readings).evaluate({}))

    def plan_for_update(self, name: str) -> FieldPlan:
        """Return the plan of a field that an update may set."""
        plan = self.meta.plan_of(name)
        if plan.name in self.meta.key_names:
            raise QueryError(
                f"{plan.label} is part of the key, so it cannot be updated. Create another object and delete this one."
            )
        return plan

    def changes(
        self,
        values: Mapping[str, object],
        annotations: Mapping[str, Term] | None = None,
        refuse_parts: bool = False,
        readings: Readings | None = None,
    ) -> Steps[Data]:
        """Check the arguments of an update. Values become stored values, and expressions functions of the old data.

        Arguments:
            annotations: further names that the expressions may refer to.
            refuse_parts: refuse a value of which a part belongs in a field that is not named, such as an amount's
                currency.
            readings: shared with the update's condition and its other objects, so that ``Now()`` has one value.
        """
        readings = {} if readings is None else readings
        changes = {}
        for name, value in values.items():
            plan = self.plan_for_update(name)
            if type(value) is not plan.kind and is_expression(value):
                term = yield from Resolver(self.model, annotations).assignment(plan, value).bound(readings)
                changes[plan.name] = self.evaluator(term)
            else:
                changes[plan.name] = plan.stored(value)
                if refuse_parts and has_setter(self.model, plan.attname):
                    # Only a field's descriptor can set another field. The check needs the object's data, so it is a
                    # function too.
                    changes[plan.name] = whole_value(self.model, plan, value, values.keys())
        return changes

    def with_changes(self, data: Data, changes: Data) -> Data:
        """Return data with :meth:`changes` applied."""
        new = data.copy()
        for name, value in changes.items():
            new[name] = self.meta.plans[name].stored(value(data)) if callable(value) else value
        return new

    def pack(self, data: Data) -> bytes:
        """Return the payload of a record. A renamed field has the name that processes with the former class know.

        Raises:
            InvalidValue: a field's value has no stored form, such as text with a lone surrogate.
            ValueTooLarge: the object is larger than a value may be.
        """
        try:
            marked = self.schema.rules.marked(data) if self.schema.rules.plans else data
            payload: bytes = msgpack.packb(self.schema.fields.as_stored(marked), use_bin_type=True)
        except (TypeError, ValueError, OverflowError) as error:
            # Pack each value alone, so that the error can name the field.
            for name, value in data.items():
                try:
                    msgpack.packb(value, use_bin_type=True)
                except (TypeError, ValueError, OverflowError) as reason:
                    if name in self.meta.plans:
                        raise self.meta.plans[name].refusal(value, f"it has no stored form ({reason})") from reason
            raise InvalidArgument(f"An object of {self.meta.label} cannot be stored: {error}.") from error
        if len(payload) > self._value_bytes_max:
            raise value_too_large(len(payload), self._value_bytes_max)
        return payload

    def entries(self, data: Data, key: bytes) -> dict[bytes, Index]:
        """Return the keys of an object's index entries, each with its index."""
        return {entry: index for index in self.meta.indexes.values() if (entry := index.entry(data, key))}

    def expire_of(self, timeout: Any, record: bytes | None) -> Expire:
        """Return the ``expire`` argument for a timeout; without one, the record's deadline or that of new objects."""
        if timeout is UNSET:
            if record is None:
                return self.meta.expire
            (deadline_ms,) = deadline_of(record)
            return ("at", deadline_ms) if deadline_ms else None
        expire = make_expire(timeout)
        if expire == 0:
            raise InvalidArgument(f"The timeout {shown(timeout, 80)} would expire the object at once. Use delete().")
        return expire

    # ------------------------------------------------------------------------------------------- reading

    def load(self, key: bytes) -> Steps[Any]:
        """Return the object with a key, or None."""
        transaction = transaction_on(self.alias)
        if transaction is None:
            records = yield from self.find([key])
            record = dict(records).get(key)
        else:
            index_state = yield from self.schema.for_reading()
            if index_state.unfilled:  # storing a computed default would break the guard, so it comes first
                yield from self.find([key])
            (record,) = yield from transaction.read([self.record_key(key)])
        return None if record is None else self.instance(record)

    def ttl_ms(self, key: bytes) -> Steps[int | None]:
        """Return the time until an object expires: negative if it never does, and None if it does not exist."""
        if transaction := transaction_on(self.alias):
            return transaction.view.ttl(self.record_key(key))
        return ops.ttl(self.database, self.record_key(key))

    def find(self, keys: Sequence[bytes]) -> Steps[list[Found]]:
        """Return the records of those objects that exist."""
        index_state = yield from self.schema.for_reading()
        records = yield from self.read_many(keys)
        existing = [(key, record) for key, record in zip(keys, records, strict=True) if record]
        return (yield from self.filled(existing)) if index_state.unfilled else existing

    def filled(self, records: list[Found]) -> Steps[list[Found]]:
        """Store computed defaults in the records that lack them, so that every reader sees the same values.

        An object lacks one if it is older than a field whose default differs from call to call, such as ``uuid4``.
        Returns the records with those replaced, and without the objects that were deleted meanwhile.
        """
        unfilled = {key: record for key, record in records if self.unfilled(record)}
        if not unfilled:
            return records
        try:
            # The writer adds the defaults to the data that it passes to the edit, so the edit only has to return that.
            yield from Writer(self, lambda key, old, data: data, tolerates_duplicates=True).run(unfilled.items())
        except NoSpace as error:
            raise ModelChanged(
                f"Objects of {self.meta.label} need a default for a new field, but the store is full. Make room, and run "
                "manage.py keyspace_reindex."
            ) from error
        reread_records = dict(zip(unfilled, (yield from self.read_many(list(unfilled))), strict=True))
        return [(key, record) for key, old in records if (record := reread_records.get(key, old))]

    def read_many(self, keys: Iterable[bytes]) -> Steps[list[bytes | None]]:
        """Return the records of some objects."""
        return self.read_keys(list(map(self.meta.record_prefix.__add__, keys)))

    def read_keys(self, keys: Sequence[bytes]) -> Steps[list[bytes | None]]:
        """Return the records under some keys of the store."""
        records: list[bytes | None] = []
        for start in range(0, len(keys), READ_KEYS):
            records += yield from ops.get_many(self.database, keys[start : start + READ_KEYS])
        return records

    def page(self, prefix: bytes, last: bytes | None) -> Steps[tuple[list[Found], bytes | None]]:
        """Return the keys and records after ``last``, and where the next page starts; None at the end."""
        rows, has_more = yield from ops.list_page(
            self.database, prefix, last or b"", AFTER if last else False, True, PAGE_ROWS, True
        )
        if not has_more:
            return rows, None
        last_key, _ = rows[-1]
        return rows, last_key

    def pages(self, prefix: bytes) -> Iterator[list[Found]]:
        """Yield all keys and records with a prefix."""
        last: bytes | None = b""
        while last is not None:
            rows, last = self._run(self.page(prefix, last))
            yield rows

    def number_of_records(self) -> Steps[int]:
        """Return the number of objects, including unreadable ones."""
        total = RangeCount(self.database, self.meta.record_prefix)
        for call in total:
            total.take((yield call))
        return total.number

    # ------------------------------------------------------------------------------------------- writing

    def save(
        self,
        obj: Model,
        *,
        force: bool = False,
        insert: bool = False,
        update: bool = False,
        update_fields: Collection[str] | None = None,
        timeout: object = UNSET,
        raw: bool = False,
    ) -> Steps[None]:
        """Store an object, and send ``pre_save`` and ``post_save``. See :meth:`Model.save`.

        By default, an object that was read from this alias is updated, and any other is created.

        Arguments:
            force: store the object whether or not it exists, and without checking for a conflict.
            insert, update: ``force_insert`` and ``force_update``.
            raw: the object comes from a dump, so what fields do at each save, such as ``auto_now``, is skipped.
        """
        signal_arguments = {
            "sender": self.model,
            "instance": obj,
            "raw": raw,
            "using": self.alias,
            "update_fields": update_fields,
        }
        self.refuse_repeated_change(obj)
        if signals.pre_save.has_listeners(self.model):
            yield CallMethod(signals.pre_save, "send", signal_arguments)

        def write() -> Steps[bool]:
            """Store the object in the way that the arguments of ``save()`` ask for. Returns True if it was created."""
            created = False
            if update_fields is not None or update:
                if not (yield from self.change(obj, self._values_to_save(obj, update_fields), timeout)):
                    raise self.conflict_error(obj, None, NotUpdated)
            elif force and obj._is_pk_set():
                created = yield from self._overwrite(obj, timeout, raw)
            # There is a key only if the object was read from this alias, and its key fields have not been changed
            # since.
            elif not insert and (key := self.key_as_read(obj)):
                yield from self._update(obj, key, timeout)
            else:
                yield from self._create(obj, timeout, raw)
                created = True
            vars(obj).pop(PARTIAL_SAVE, None)
            # post_save is sent with these arguments after the write, and only now is this one known.
            signal_arguments["created"] = created
            return created

        yield from self._write_and_send_signal(write(), signals.post_save, signal_arguments)

    def _write_and_send_signal(
        self, write: Steps[bool], signal: signals.ModelSignal, arguments: dict[str, Any]
    ) -> Steps[bool]:
        """Run the write of an object, and send the signal that follows it."""
        if not signal.has_listeners(self.model):
            return (yield from write)
        announced_write = AnnouncedWrite(self, write, signal, arguments)
        transaction = transaction_for_write(self)
        if transaction is None:
            result: bool = yield CallMethod(announced_write, "run", {})
        else:
            result = yield from write
            transaction.append(transaction.announcements, announced_write)
        return result

    def refuse_repeated_change(self, obj: Model) -> None:
        """Raise NotSupported if ``kv.atomic(retry=True)`` could apply its function to this object more than once."""
        transaction = transaction_on(self.alias)
        if transaction is not None and self.key_as_read(obj) is not None:
            transaction.objects.refuse_if_read_before(obj)

    def key_as_read(self, obj: Model) -> bytes | None:
        """Return an object's key if it was read from this alias and still has that key."""
        state = obj._state
        was_read_here = not state.adding and state.record and state.db == self.alias
        if not was_read_here or not obj._is_pk_set():
            return None
        key = obj.key_bytes()
        return key if key == self.meta.key_of(self.current_data(state.record)) else None

    def _values_to_save(self, obj: Model, names: Collection[str] | None = None, raw: bool = False) -> dict[str, object]:
        """Return what ``save`` writes over a record: by default all loaded fields except the key."""
        if names is None:
            names = self._field_names - obj.get_deferred_fields() - set(self.meta.key_names)
        return {name: self._value_to_save(obj, plan, raw) for name, plan in self.meta.plans.items() if name in names}

    def _create(self, obj: Model, timeout: object, raw: bool) -> Steps[None]:
        """Store a new object. If its automatic id is taken, try once more with an id above all stored ones."""
        data = self.new_data(obj, raw)
        data_with_id = data.copy()
        yield from self.give_ids([data_with_id])
        try:
            yield from self.insert([(obj, data_with_id)], timeout)
        except DuplicateValue as error:
            # Another id does not help if a unique value is taken, or if the caller has chosen the key.
            if not error.is_key or data_with_id == data:
                raise
            # The automatic id was taken, so the sequence has fallen behind the stored objects.
            yield from self.give_ids([data], check_highest=True)
            yield from self.insert([(obj, data)], timeout)

    def insert(self, objs: Iterable[tuple[Model, Data]], timeout: object, size: int = BLOCK_OBJECTS) -> Steps[None]:
        """Store new objects, each with its data. Raises DuplicateValue if a key or a unique value is taken.

        The data must have its automatic id already, from :meth:`give_ids`. The object gets that id once it is stored.
        ``size`` is the largest number of objects in one atomic block.
        """
        new_by_key: dict[bytes, tuple[Model, Data]] = {}
        for obj_and_data in objs:
            _, new = obj_and_data
            # Two of the new objects may have the same key.
            if new_by_key.setdefault(self.meta.key_of(new), obj_and_data) is not obj_and_data:
                raise self.duplicate_error(new)

        def edit(key: bytes, old: bytes | None, data: Data | None) -> Data:
            _, new = new_by_key[key]
            if old is not None:
                raise self.duplicate_error(new)
            return new

        def on_stored(write: Write, record: bytes | None) -> None:
            obj, data = new_by_key[write.key]
            self._note_record(obj, record)
            if (auto_field := self.meta.auto_field) is not None:
                setattr(obj, auto_field.attname, data[auto_field.name])

        try:
            # Each key is paired with the record None, which makes the write conditional on its absence.
            yield from Writer(self, edit, lambda key: timeout, on_stored).run(dict.fromkeys(new_by_key).items(), size)
        except (UnknownOutcome, asyncio.CancelledError):
            # The objects may have been stored. They get their automatic ids, so that a retry cannot store them twice.
            for obj, data in new_by_key.values():
                self._note_possible_id(obj, data)
            raise

    def _note_possible_id(self, obj: Model, data: Data) -> None:
        """Give an object the automatic id under which it may be stored, so that another save cannot store it twice."""
        auto = self.meta.auto_field
        if auto is None or getattr(obj, auto.attname) is not None:
            return
        setattr(obj, auto.attname, data[auto.name])
        own_alias = obj._state.db or self.meta.using
        if own_alias != self.alias:  # there, refresh() could find another object with this id
            self._note_record(obj, None)

    def _update(self, obj: Model, key: bytes, timeout: object) -> Steps[None]:
        """Store an object that was read from this alias. Raises Conflict if a guarded field has changed since.

        An ordinary save writes all loaded fields, and guards those that hold no expression. A partial save, as under
        ``Meta.merge_saves``, leaves the *untouched* fields as they are in the store. See :class:`_SaveFields`.
        """
        values = self._values_to_save(obj)
        changes = yield from self.changes(values)
        fields = self._classify_fields(obj, changes)

        def edit(key: bytes, old: bytes | None, data: Data | None) -> Data:
            if old is None or data is None or not self.have_same_values(obj._state.record, old, fields.guarded):
                raise self.conflict_error(obj, old)
            if self.meta.merge_saves and old != obj._state.record:
                # A value is written with all its parts: an amount must not get another process's currency.
                parts = self._fields_with_parts(fields.written, values, data)
                for name in parts & fields.untouched.keys():
                    fields.written[name] = fields.untouched.pop(name)
            # Untouched fields that no other process has written are stored again, so that a rotated encryption key
            # applies.
            return self.with_changes(data, fields.renewed(data) | fields.written)

        def on_stored(write: Write, record: bytes | None) -> None:
            self.note_change(obj, fields.written, write, record)
            if fields.untouched and write.payload:
                # The object gets the changes of other processes, or its next save would undo them.
                data = self.data_of_payload(write.payload)
                outdated_names = [
                    name for name, own_value in fields.untouched.items() if not _have_same_form(data[name], own_value)
                ]
                self._assign_stored_values(obj, data, outdated_names)
            self._note_record(obj, record)

        yield from Writer(self, edit, lambda key: timeout, on_stored).run([(key, obj._state.record)])

    def _classify_fields(self, obj: Model, changes: Data) -> _SaveFields:
        """Decide which of an object's fields a save writes, guards against other processes' changes, and leaves alone.

        An ordinary save writes all ``changes``, and guards all but expressions. A partial save leaves out the fields
        that are unchanged, unless they are forced or were assigned. It guards ``partial.guarded`` and, unless it
        merges, the edited ones.
        """
        # Expressions and deferred fields build on what is stored, so they cannot undo another process's change.
        non_expression_names = {name for name, value in changes.items() if not callable(value)}
        partial = vars(obj).get(PARTIAL_SAVE)
        if partial is None and self.meta.merge_saves:
            partial = PartialSave(assigned=frozenset())
        if partial is None:
            return _SaveFields(written=changes, guarded=non_expression_names, untouched={}, loaded={})

        loaded_data = self.current_data(obj._state.record)
        unchanged_names = {
            name
            for name in non_expression_names - partial.forced
            if self._is_same_value(name, changes[name], loaded_data[name])
        }
        assigned_names: set[str] = set()
        if partial.assigned is not None:
            assigned_names.update(partial.assigned, vars(obj).get(ASSIGNED, ()))
        untouched = {name: changes[name] for name in unchanged_names - assigned_names}
        written = {name: value for name, value in changes.items() if name not in untouched}

        # A merging save does not guard the edited fields. The exception is update_or_create(), whose `assigned` is
        # None: it retries after a conflict, so it keeps those guards even with merge_saves.
        if self.meta.merge_saves and partial.assigned is not None:
            return _SaveFields(written, partial.guarded, untouched, loaded_data)
        automatic_names = {
            name for name in non_expression_names if self.meta.plans[name].has_pre_save
        }  # such as auto_now
        edited_names = non_expression_names.difference(unchanged_names, partial.forced, automatic_names)
        return _SaveFields(written, edited_names | partial.guarded, untouched, loaded_data)

    def _fields_with_parts(self, written: Data, values: Mapping[str, object], data: Data) -> set[str]:
        """Return the fields that hold a part of a written value. See ``composite_values.py``."""
        parts: set[str] = set()
        for name, change in written.items():
            if has_setter(self.model, name) and not callable(change):
                parts |= fields_with_parts(self.model, self.meta.plans[name], values[name], data)
        return parts

    def _is_same_value(self, name: str, new: object, old: object) -> bool:
        """Compare two stored values of a field. One that encrypts may store an equal value differently each time."""
        if self.pack({name: new}) == self.pack({name: old}):
            return True
        plan = self.meta.plans[name]
        if not (self.meta.merge_saves and plan.is_custom):
            return False
        return (plan.loaded(new) == plan.loaded(old)) is True  # an array, for one, compares to another array

    def _overwrite(self, obj: Model, timeout: object, raw: bool) -> Steps[bool]:
        """Store an object whether or not it exists, for ``save(force=True)``. Returns True if it did not exist.

        An object that was read from this alias writes its loaded fields. Any other one writes all fields, as a new
        object.
        """
        key = obj.key_bytes()
        was_read_here = self.key_as_read(obj) is not None
        existed = False
        if was_read_here:
            changes = yield from self.changes(self._values_to_save(obj, raw=raw))
        else:
            changes = self.new_data(obj, raw)
            yield from self.give_ids([changes])

        def edit(key: bytes, old: bytes | None, data: Data | None) -> Data:
            nonlocal existed
            existed = old is not None
            if not data and was_read_here:
                # The object was deleted meanwhile, so its deferred fields keep the values that were read.
                data = self.current_data(obj._state.record)
            return self.with_changes(data or {}, changes)

        def on_stored(write: Write, record: bytes | None) -> None:
            self.note_change(obj, changes, write, record)
            self._note_record(obj, record)

        yield from self._write_one(key, Writer(self, edit, lambda key: timeout, on_stored))
        return not existed

    def change(
        self, obj: Model, values: Mapping[str, object], timeout: object = UNSET, reload: bool = False
    ) -> Steps[bool]:
        """Store some fields, or only the timeout, ignoring conflicts. Returns False if the object is gone.

        Arguments:
            reload: give the object all new values, as ``obj.update()`` does. Otherwise it only gets the results of
                expressions.
        Raises:
            NotStored: the object was never read, and its key is unused.
        """
        # obj.update() also refuses a value that would set a field which it does not name, such as an amount's currency.
        changes = yield from self.changes(values, refuse_parts=reload)

        def on_stored(write: Write, record: bytes | None) -> None:
            # Assign the new values. If the object was current before the write, it also gets the new record and
            # revision.
            self.note_change(obj, changes, write, record, reload)
            # _state.record is the stored record that the object was last read from or saved as.
            if not obj._state.record:
                # The object was not read from the store, but its key has turned out to exist there.
                obj._state.adding = False
                obj._state.db = self.alias
                # The object gets the record only if all its fields were just written. Otherwise its next save() would
                # write the defaults of the fields that were never read.
                if self._field_names <= {*changes, *self.meta.key_names}:
                    self._note_record(obj, record)

        def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
            return None if data is None else self.with_changes(data, changes)

        # A change of only the timeout must also work for an object that is older than a unique constraint and violates
        # it.
        writer = Writer(self, edit, lambda key: timeout, on_stored, tolerates_duplicates=not changes)
        exists = yield from self._write_one(obj.key_bytes(), writer)
        if not exists and obj._state.adding:
            raise NotStored(f"{obj!r} is not stored, so there is nothing to update. Check its key, or create it.", obj)
        return exists

    def has_delete_receivers(self) -> bool:
        """Return True if a deletion has to send signals."""
        return signals.pre_delete.has_listeners(self.model) or signals.post_delete.has_listeners(self.model)

    def delete(self, obj: Model, origin: object) -> Steps[bool]:
        """Delete an object, and send signals. Returns False if it was gone already."""
        signal_arguments = {"sender": self.model, "instance": obj, "using": self.alias, "origin": origin}
        if signals.pre_delete.has_listeners(self.model):
            yield CallMethod(signals.pre_delete, "send", signal_arguments)
        return (yield from self._write_and_send_signal(self._delete(obj), signals.post_delete, signal_arguments))

    def _delete(self, obj: Model) -> Steps[bool]:
        writer = Writer(self, lambda key, old, data: None if old is None else DELETE, lambda key: UNSET)
        existed = yield from self._write_one(obj.key_bytes(), writer)
        _remember_state(obj)
        obj._state.adding = True
        obj._state.db = obj._state.db or self.meta.using
        obj._state.record = b""
        return existed

    def _write_one(self, key: bytes, writer: Writer) -> Steps[bool]:
        old = None
        if transaction_on(self.alias) is None:  # in a transaction, the writer reads the record itself
            old = yield from ops.get(self.database, self.record_key(key))
        written = yield from writer.run([(key, old)])
        return bool(written)

    def have_same_values(self, record: bytes, other_record: bytes, names: Iterable[str]) -> bool:
        """Return True if two records have the same values in some fields, even if stored in different forms."""
        if payload_of(record) == payload_of(other_record):
            return True
        first, second = self.current_data(record), self.current_data(other_record)
        for name in names:
            if _have_same_form(first[name], second[name]):
                continue
            if self.value_bytes(name, first[name]) != self.value_bytes(name, second[name]):
                return False
        return True

    def value_bytes(self, name: str, stored: object) -> bytes:
        """Return bytes that differ for different values of a field. They are only compared, and never stored.

        A custom field may store one value differently each time, as by encrypting it, so its loaded value counts.
        Equal values can still give different bytes, for example sets in two processes.
        """
        plan = self.meta.plans[name]
        if plan.is_custom:
            try:
                return dump_pickle(plan.loaded(stored))
            except Exception as error:  # a site's class may refuse in any way; then the stored form has to do
                reraise_interrupt(error)
        packed: bytes = msgpack.packb(stored)
        return packed

    def note_change(self, obj: Model, changes: Data, write: Write, record: bytes | None, reload: bool = False) -> None:
        """Bring an object up to date after ``changes`` were written, giving the new ``record``.

        The object gets the results of its expressions, or with ``reload`` all new values. If it was current before the
        write, it also gets the new record, and with it the new revision.
        """
        _remember_state(obj)
        names = [name for name, value in changes.items() if reload or callable(value)]
        if write.payload and names:
            self._assign_stored_values(obj, self.data_of_payload(write.payload), names)
        state = obj._state
        was_read = state.record and state.db == self.alias
        if was_read and record and write.old and payload_of(write.old) == payload_of(state.record):
            state.record = record
        if record and self.meta.merge_saves:
            self.note_fields(obj, changes, record)

    def note_fields(self, obj: Model, names: Collection[str], record: bytes) -> None:
        """Note that some fields of an object have the values of a record, so that a merging save leaves them out.

        Such a save writes the fields that were assigned, or that differ from ``obj._state.record``. So the fields stop
        counting as assigned, and their values are patched into that record.
        """
        state = obj._state
        if not state.record or state.db != self.alias:
            return
        assigned = vars(obj).pop(ASSIGNED, frozenset())
        if still_assigned := assigned.difference(names):
            vars(obj)[ASSIGNED] = still_assigned
        if payload_of(state.record) != payload_of(record):
            # The header keeps its outdated revision, so no write can build on this mixture of two records.
            new = self.current_data(record)
            data = self.current_data(state.record) | {name: new[name] for name in names}
            state.record = make_record(msgpack.packb(self.schema.rules.marked(data)), state.record)

    def _assign_stored_values(self, obj: Model, data: Data, names: Iterable[str]) -> None:
        """Set some fields of an object to the values in data that was just stored, without marking them as assigned."""
        transaction = open_transaction()
        former_attributes = dict(vars(obj)) if transaction else {}
        for name in names:
            plan = self.meta.plans[name]
            value = plan.loaded(data[name])
            is_container = isinstance(value, list | dict)
            if is_container and value == vars(obj).get(plan.attname):
                continue  # the site may still hold the object's own list or dict
            try:
                assign_unnoticed(obj, plan.attname, value)
            except Exception as error:  # the value is stored already, so a setter is too late to refuse it
                reraise_interrupt(error)
                vars(obj)[plan.attname] = value
        if transaction:
            transaction.objects.remember_values(obj, former_attributes)

    def _note_record(self, obj: Model, record: bytes | None) -> None:
        _remember_state(obj)
        state = obj._state
        state.adding = record is None  # it has expired already
        state.db = self.alias
        state.record = record or b""
        vars(obj).pop(ASSIGNED, None)

    # ------------------------------------------------------------------------------------------- automatic ids

    def give_ids(self, datas: Sequence[Data], check_highest: bool = False) -> Steps[None]:
        """Fill in missing automatic ids, and continue the sequence after those that were given explicitly.

        Arguments:
            datas: the data of new objects, which is changed in place.
            check_highest: also continue after the highest stored id. Release 0.1.0 could let the sequence fall behind.
        """
        if self.meta.auto_field is None:
            return
        id_name = self.meta.auto_field.name
        prefix = self.meta.record_prefix
        used_ids = [data[id_name] for data in datas if data[id_name] is not None]
        if check_highest:
            # This raises ModelChanged if the records are stored under a former key, which need not be an id.
            yield from self.schema.for_reading()
            # Records are ordered by id, so list one key backwards.
            keys, _ = yield from ops.list_page(self.database, prefix, b"", False, False, 1, False)
            used_ids += [read_ordered(key, len(prefix))[0] for key in keys]
        if used_ids:
            yield from self.raise_sequence(max(used_ids))
        if missing_id := [data for data in datas if data[id_name] is None]:
            # One increment reserves all the ids, and returns the last of them.
            last_id = yield from ops.incr(self.database, self.meta.sequence_key, len(missing_id), 0, None, 0)
            for new_id, data in enumerate(missing_id, last_id - len(missing_id) + 1):
                data[id_name] = new_id

    def raise_sequence(self, minimum: int) -> Steps[int]:
        """Make sure that automatic ids continue after ``minimum``. Returns the last id that was handed out."""
        key = self.meta.sequence_key
        record = yield from ops.get(self.database, key)
        while True:
            last_id = int(payload_of(record)) if record else 0
            if last_id >= minimum:
                return last_id
            raised = (int(ValueType.INTEGER), 0, b"%d" % minimum)
            done, record = yield from ops.cas(self.database, unchanged(key, record), raised, None)
            if done:
                return minimum

    # ------------------------------------------------------------------------------------------- errors

    def conflict_error(self, obj: Model, stored_record: bytes | None, kind: type[Conflict] = Conflict) -> Conflict:
        """Return the error for an object whose record is not the one that it was read from."""
        happened = "was deleted or has expired" if stored_record is None else "was changed in the store"
        would_merge = stored_record is not None and not self.meta.merge_saves
        option = " With Meta.merge_saves = True, save() writes only the fields that you changed." if would_merge else ""
        return kind(
            f"{obj!r} {happened} since it was read, so it was not saved. Call refresh_from_db() and repeat the change, "
            f"or use save(force=True).{option}",
            obj,
            None if stored_record is None else self.instance(stored_record),
        )

    def duplicate_error(self, data: Data, index: Index | None = None) -> DuplicateValue:
        """Return the error for values that another object has in a unique index, or else in the key."""
        names = self.meta.key_names if index is None else index.field_names
        values = ", ".join(f"{name}={data[name]!r:.80}" for name in names)
        remedy = "Choose another value." if index else "Get that object and change it, or use save(force=True)."
        constraint = self.meta.constraint_of(index) if index else None
        constraint_name = constraint.declared.name if constraint else None
        rule = f", and the constraint {constraint_name} allows only one" if constraint else ""
        message = f"A {self.meta.label} with {values} already exists{rule}. {remedy}"
        return DuplicateValue(message, names, index is None, constraint_name)


def storage_of(model: type[Model], using: str | None = None) -> Storage:
    """Return the storage of a model on an alias. It is made at the first use, and again if the alias has a new state.

    Arguments:
        model: a model that is not abstract.
        using: an alias of ``CACHES``; the model's own if None.
    Raises:
        ModelsNotReady: Django has not loaded the apps yet.
        ConfigurationError: the alias is not a django-keyspace cache, or the model has something that the system checks
            report as an error.
    """
    alias = model._meta.using if using is None else using
    storages: dict[str, Storage] = model._meta.storages
    storage = storages.get(alias)
    cache = _cache_of(model, alias)
    alias_state = cache._alias_state
    if storage is None or storage.alias_state is not alias_state:
        _refuse_unusable(model)
        if apps.is_installed("django.contrib.contenttypes"):
            support_generic_foreign_keys()
        storage = storages[alias] = Storage(model, alias, alias_state)
    return storage


def _cache_of(model: type[Model], alias: str) -> KeyspaceCache:
    """Return the cache of an alias. Raises ConfigurationError if it cannot hold the model's objects."""
    try:
        cache = caches[alias]
    except InvalidCacheBackendError as error:
        raise ConfigurationError(
            f"{model._meta.label} uses the alias {alias!r}, which is not in CACHES. Add it, or set Meta.using."
        ) from error
    if not isinstance(cache, KeyspaceCache):
        raise ConfigurationError(
            f"{model._meta.label} uses CACHES[{alias!r}], which is a {type(cache).__name__}: models need "
            "django_keyspace.backend.DurableCache or KeyspaceCache. Set Meta.using to an alias that has one."
        )
    if problem := missing_model_prefix(alias, cache):
        raise ConfigurationError(" ".join(problem))
    return cache


def _refuse_unusable(model: type[Model]) -> None:
    meta = model._meta
    if not apps.models_ready:
        raise ModelsNotReady(
            f"{meta.label} is used before Django has loaded the apps. Call django.setup() first, or use it later: in a view, "
            "a command or AppConfig.ready()."
        )
    if meta.problems:
        _, message, hint = meta.problems[0]
        raise ConfigurationError(f"{message} {hint}")
