"""Turns the records of one model into data and objects, and back.

- A *record* is what the store holds for an object: a header with its revision and deadline, and a msgpack *payload*.
  ``obj._state.record`` is the record that an object was read from. A ``Found`` is a pair of an object's key and its
  record.
- *Data* is a decoded payload: a dict of *stored values* by field name.
- A *plan* is a ``FieldPlan``. Its ``stored()`` turns a Python value into a stored value, and ``loaded()`` turns it
  back.
- *Changes* are stored values by field name. For an expression, they have a function that computes the value from the
  old data.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgpack

from django_keyspace._utils.checksum import crc32
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.quoting import shown
from django_keyspace.backend.arguments.timeouts import make_expire
from django_keyspace.backend.tagging.computations import current as current_computation
from django_keyspace.backend.tagging.key_value_models import note_read
from django_keyspace.backend.values.codec import dump_pickle
from django_keyspace.exceptions import DamagedStore, InvalidArgument
from django_keyspace.kv.codec.field_record import RULES_MARK, FieldRecord
from django_keyspace.kv.codec.field_rules import FieldRules
from django_keyspace.kv.codec.initial_values import initial_stored_value, stored_default
from django_keyspace.kv.codec.loading import Loading
from django_keyspace.kv.codec.partial_decoding import ABSENT, decode_entries
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.meta_options import VERSION_NAME, Options
from django_keyspace.kv.queries.terms import Readings, Term, fields_of
from django_keyspace.kv.records import Data, ModelState
from django_keyspace.operations import Expire, value_too_large
from django_keyspace.store.records.record import (
    HEADER_BYTES,
    ValueType,
    deadline_of,
    pack_header,
    payload_of,
    unpack_header,
)

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

RECORD_TAG = int(ValueType.MSGPACK)
ENTRY_TAG = int(ValueType.BYTES)
UNSET: Final[Any] = sentinel("UNSET")
"""A timeout that was not given: a new object gets the model's, another keeps its deadline."""
_payload_of_record: Final = itemgetter(slice(HEADER_BYTES, None))


class Codec:
    """The stored form of one model on one alias.

    Attributes:
        meta: the model's options, with the keys that it has on this alias.
        fields, rules: what the stored records say about renamed and custom fields. The schema keeps both current.
    """

    def __init__(self, model: type[Model], alias: str, meta: Options, value_bytes_max: int) -> None:
        self.model = model
        self.alias = alias
        self.meta = meta
        self.fields = FieldRecord(model, meta)
        self.rules = FieldRules(meta, self.fields)
        self.field_names = frozenset(meta.plans)
        self._value_bytes_max = value_bytes_max
        self._loading = Loading(model)
        # How to load each field: a stored value of the type ``plain`` is used as it is, and loaded() converts the
        # others.
        self._loaders = [(plan.name, plan.attname, plan.plain, plan.loaded) for plan in meta.plans.values()]

    # ------------------------------------------------------------------------------------------- from records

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
        with contextlib.suppress(ValueError, msgpack.exceptions.UnpackException):
            rows: list[Data] = msgpack.unpackb(_as_array(records), strict_map_key=False)
            if set(map(type, rows)) == {dict}:
                return rows
        return list(map(self.data_of, records))  # reports the damaged one

    def stored_columns(self, records: Sequence[bytes], names: Sequence[str]) -> dict[str, list[Any]]:
        """Return some fields of :meth:`current_data` for many records, as a list of stored values for each field."""
        columns = self._decode_only(records, names)
        if columns is None:
            objects_data = list(map(self.up_to_date_data, self.data_of_many(records)))
            return {name: list(map(itemgetter(name), objects_data)) for name in names}
        note_read(self.meta.label_lower, records)
        for name, column in columns.items():
            if ABSENT in column:  # some objects are older than the field
                plan = self.meta.plans[name]
                column[:] = [self.default(plan) if value is ABSENT else value for value in column]
        return columns

    def _decode_only(self, records: Sequence[bytes], names: Sequence[str]) -> dict[str, list[Any]] | None:
        """Decode some fields, and skip the others. Returns None if their values depend on the rest of an object.

        That is so for custom fields, and for objects that have an earlier version or a field's former name.
        """
        if any(plan.name in names for plan in self.rules.plans):
            return None
        former_names = [former for former, current in self.fields.new_names.items() if current in names]
        version_names = [] if self.meta.version == 1 else [VERSION_NAME]
        columns = decode_entries(_as_array(records), (*names, *former_names, *version_names))
        if columns is None:  # a record is damaged
            return None
        has_former_name = any(value is not ABSENT for name in former_names for value in columns[name])
        has_other_version = any(version != self.meta.version for version in columns.get(VERSION_NAME, ()))
        if has_former_name or has_other_version:
            return None
        return {name: columns[name] for name in names}

    def current_data(self, record: bytes) -> Data:
        """Return the data of a record as the model reads it: see :meth:`up_to_date_data`."""
        if current_computation():  # Fast path: saves a call for each object
            note_read(self.meta.label_lower, (record,))
        return self.up_to_date_data(self.unpack(record[HEADER_BYTES:]))

    def data_of_payload(self, payload: bytes) -> Data:
        """Return the data that :meth:`pack` has made a payload from."""
        return self.fields.renamed(self.unpack(payload))

    def up_to_date_data(self, data: Data) -> Data:
        """Return data in the current version, with defaults for new fields.

        Returns the same dict if it is up to date.
        """
        if self.meta.version != 1:
            data = self.upgraded(data)
        if self.fields.has_renames:
            data = self.fields.renamed(data)
        if self.rules.plans:
            data = self.rules.checked(data)
        if data.keys() >= self.field_names:
            return data
        return data | {name: self.default(plan) for name, plan in self.meta.plans.items() if name not in data}

    def renamed_data(self, record: bytes) -> Data:
        """Return the data of a record in the current version and with the current names, but without defaults."""
        return self.fields.renamed(self.upgraded(self.data_of(record)))

    def upgraded(self, data: Data) -> Data:
        """Pass data of an earlier ``Meta.version`` through the model's ``upgrade()``. Other data stays as it is."""
        version = data.get(VERSION_NAME, 1)
        if version >= self.meta.version:
            return data
        values = {name: value for name, value in data.items() if name not in (VERSION_NAME, RULES_MARK)}
        upgraded = self.model.upgrade(values, version)
        if not isinstance(upgraded, dict | frozendict):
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

    def with_current_key(self, record: bytes) -> Data:
        """Return the data of a record, with its key values as saving would store them. That may narrow them."""
        data = self.current_data(record)
        for plan in self.meta.key_plans:
            if data[plan.name] is not None:
                data = data | {plan.name: plan.restored(data[plan.name])}
        return data

    def default(self, plan: FieldPlan) -> object:
        """Return the stored value of a field's default; None if it has no valid one."""
        return stored_default(self.model, plan)

    def unfilled(self, record: bytes) -> frozenset[str]:
        """Return the fields with a computed default for which a record has no value."""
        return self.meta.volatile_names.difference(self.renamed_data(record))

    def evaluator(self, term: Term) -> Callable[[Data], object]:
        """Return a function that evaluates a term for the data of one object."""
        columns = [(name, self.meta.plans[name].column) for name in fields_of([term])]
        return lambda data: term.evaluate({name: column(data[name]) for name, column in columns})

    def instance(self, record: bytes, deferred: Collection[str] = ()) -> Any:
        """Return the object of a record. Deferred fields are read when they are used.

        An object for the site comes from ``Access.instance()``, so that an open transaction knows it.
        """
        data = self.current_data(record)
        if not self._loading.is_plain():
            # The site's own code has to run, such as its from_db(), __init__() or post_init receivers.
            obj: Any = self.model.from_db(
                self.alias, self.meta.field_names, [load(data[name]) for name, *_, load in self._loaders]
            )
            obj._state.record = record
            for name in deferred:
                vars(obj).pop(name, None)
            return obj
        return self._plain_instance(record, data, deferred)

    def instances(self, records: Sequence[bytes], deferred: Collection[str]) -> list[Any]:
        """Return :meth:`instance` for each record. Deferred fields are not decoded, unless the site's code gets them."""
        if not deferred or not self._loading.is_plain():
            return [self.instance(record, deferred) for record in records]
        names = [name for name in self.meta.plans if name not in deferred]
        columns = self.stored_columns(records, names)
        objects_data = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
        return list(map(self._plain_instance, records, objects_data, repeat(deferred)))

    def _plain_instance(self, record: bytes, data: Data, deferred: Collection[str]) -> Any:
        """Fast path: fill an object's dict without calling ``__init__()``. Values of a plain type need no conversion."""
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
        return obj

    def key_as_read(self, obj: Model) -> bytes | None:
        """Return an object's key if it was read from this alias and still has that key."""
        state = obj._state
        was_read_here = not state.adding and state.record and state.db == self.alias
        if not was_read_here or not obj._is_pk_set():
            return None
        key = obj.key_bytes()
        return key if key == self.meta.key_of(self.current_data(state.record)) else None

    def have_same_values(self, record: bytes, other_record: bytes, names: Iterable[str]) -> bool:
        """Return True if two records have the same values in some fields, even if stored in different forms."""
        if payload_of(record) == payload_of(other_record):
            return True
        first, second = self.current_data(record), self.current_data(other_record)
        for name in names:
            if have_same_form(first[name], second[name]):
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
                data[name] = initial_stored_value(self.model, plan, value, readings)
                setattr(obj, plan.attname, plan.loaded(data[name]))
            else:
                data[name] = plan.stored(value)
        return data

    def values_to_save(self, obj: Model, names: Collection[str] | None = None, raw: bool = False) -> dict[str, object]:
        """Return what ``save`` writes over a record: by default all loaded fields except the key."""
        if names is None:
            names = self.field_names - obj.get_deferred_fields() - set(self.meta.key_names)
        return {name: self._value_to_save(obj, plan, raw) for name, plan in self.meta.plans.items() if name in names}

    def _value_to_save(self, obj: Any, plan: FieldPlan, raw: bool = False, adding: bool = False) -> object:
        return plan.field.pre_save(obj, adding) if plan.has_pre_save and not raw else getattr(obj, plan.attname)

    def with_changes(self, data: Data, changes: Data) -> Data:
        """Return data with changes applied."""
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
            marked = self.rules.marked(data) if self.rules.plans else data
            payload: bytes = msgpack.packb(self.fields.as_stored(marked), use_bin_type=True)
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


def _as_array(records: Sequence[bytes]) -> bytes:
    """Return the payloads of some records as one msgpack array."""
    array_header = b"\xdd" + len(records).to_bytes(4)  # msgpack's "array 32"
    return b"".join([array_header, *map(_payload_of_record, records)])


def have_same_form(first: object, second: object) -> bool:
    """Return True if two stored values have the same form. ``==`` would confuse 1 with True, and NaN would differ."""
    return bool(msgpack.packb(first) == msgpack.packb(second))


def make_record(payload: bytes, like: bytes) -> bytes:
    """Return the record of an object, with the revision and the deadline of another record."""
    _, _, _, revision, deadline_ms, _ = unpack_header(like)
    return pack_header(RECORD_TAG, 0, crc32(payload), revision, deadline_ms, 0) + payload
