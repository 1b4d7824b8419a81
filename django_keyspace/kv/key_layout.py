"""The keys of objects, index entries and schema records in the store.

With P for the model's prefix (``Meta.prefix``, by default ``app_label.model_name``), all in the sub-store for models.
The alias's option ``model_prefix`` and a colon come before P.

==========  ================================================  ========================================================
what        key                                               value
==========  ================================================  ========================================================
record      ``r`` P 0 key values                              msgpack map of the fields (``fields.py``)
index       ``i`` P 0 name 0 values, key values               the key values
unique      ``u`` P 0 name 0 values                           the key values
sequence    ``s`` P 0                                         the last automatic id
schema      ``m`` P 0                                         msgpack: which indexes hold every record (``index_status.py``)
layout      ``m`` P 0 ``layout``                              msgpack: the definitions that key and indexes were built by
fields      ``m`` P 0 ``fields``                              msgpack: the fields that all objects last fitted
rules       ``m`` P 0 ``rules``                               msgpack: whether custom fields are converted (``field_rules.py``)
placed      ``m`` P 0 ``placed:`` ``Meta.using``              msgpack: ``using()`` wrote the first object to this other alias
turn        ``m`` P 0 ``turn``, perhaps a key's checksum      the writer that goes next; expires (``turns.py``)
==========  ================================================  ========================================================

Values are in the order-preserving form of ``ordered_encoding.py``, so listings come in the order of Python's values. The name
of an index is that of its fields, joined by commas; that of a constraint also has a digest (``constraints.py``).
An entry with None in a unique index is not made, as in SQL. Names are in
the keys in full: the store can be read, and emptied, without looking anything up.

Values of any length can be indexed. If the key of an entry would be too long, its first 992 bytes are kept
(``EXACT_BYTES``), and a hash replaces the rest. Such entries are ordered by that part only, and equal only for
equal values.
"""

import copy
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, Self

from django_keyspace.exceptions import InvalidArgument, KeyTooLong
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.queries.times import has_zone
from django_keyspace.operations import KEY_BYTES_MAX
from django_keyspace.operations.ordered_encoding import ENCODERS, ordered, short_entry

PREFIX_BYTES_MAX: Final = 200
"""Leaves most of a key's length for its values."""


class Index:
    """One ordered or unique index of a model.

    Arguments:
        prefix: the model's prefix.
        plans: the plans of its fields, in order.
        unique: whether no two objects may have the same values.
        qualifier: ends the name of an index that has only some objects.

    Attributes:
        name: its fields' names, joined by commas.
        fields: its fields.
        prefix: the key prefix of all its entries.
        title: what messages call it.
        is_partial: whether it has only some objects, so that queries cannot use it.
    """

    __slots__ = ("fields", "field_names", "is_partial", "name", "plans", "prefix", "title", "unique", "values_of")

    def __init__(self, prefix: str, plans: Sequence[FieldPlan], unique: bool, qualifier: str = "") -> None:
        self.plans = tuple(plans)
        self.fields = tuple(plan.field for plan in plans)
        self.field_names = tuple(plan.name for plan in plans)
        self.name = ",".join(self.field_names) + qualifier
        self.title = f"the index on {self.name}"
        self.unique = unique
        self.is_partial = bool(qualifier)
        self.values_of: Callable[[Mapping[str, Any]], object] = itemgetter(*self.field_names) if plans else _no_values
        self.prefix = self._entry_prefix(prefix)

    def _entry_prefix(self, model_prefix: str) -> bytes:
        return (b"u" if self.unique else b"i") + f"{model_prefix}\0{self.name}\0".encode()

    def under(self, model_prefix: str) -> Self:
        """Return the same index for another prefix of the model."""
        other = copy.copy(self)
        other.prefix = self._entry_prefix(model_prefix)
        return other

    def __repr__(self) -> str:
        return f"<{'Unique index' if self.unique else 'Index'} {self.name}>"

    def entry(self, values: Mapping[str, Any], key_bytes: bytes) -> bytes | None:
        """Return the key of an object's entry; None if it has none, because the index is unique and a value is None.

        Arguments:
            values: the object's stored values by field name.
            key_bytes: its key values in their ordered form.
        Raises:
            InvalidValue: a value cannot be ordered.
        """
        entry = self.prefix
        for plan in self.plans:
            value = values[plan.name]
            # Fast path: integers, text and booleans need no conversion and always have an order.
            if type(value) is plan.plain and plan.plain is not float:
                entry += ENCODERS[plan.kind](value)
            elif value is None and self.unique:
                return None
            else:
                entry += ordered_of(plan, value)
        if not self.unique:
            # The key tells apart the entries of objects with equal values.
            entry += key_bytes
        return entry if len(entry) <= KEY_BYTES_MAX else short_entry(entry)

    def entries(self, objects_data: Sequence[Mapping[str, Any]], keys: Sequence[bytes]) -> list[bytes]:
        """Return what :meth:`entry` gives for each of many objects, leaving out those that have no entry.

        Fast path: if all values have their field's type, each distinct one is encoded once, and the entries are joined
        column by column.
        """
        parts: list[Iterable[bytes]] = [repeat(self.prefix)]
        for plan in self.plans:
            column = plan.columns(list(map(itemgetter(plan.name), objects_data)))
            may_be_nan = plan.kind in (float, Decimal)
            if may_be_nan or set(map(type, column)) != {plan.kind}:
                return list(filter(None, map(self.entry, objects_data, keys)))
            distinct = set(column)
            encoded = dict(zip(distinct, map(ENCODERS[plan.kind], distinct), strict=True))
            parts.append(map(encoded.__getitem__, column))
        if not self.unique:
            parts.append(keys)
        entries = list(map(b"".join, zip(*parts, strict=False)))
        return entries if max(map(len, entries)) <= KEY_BYTES_MAX else list(map(short_entry, entries))


def _no_values(values: Mapping[str, Any]) -> None:
    return None


def ordered_of(plan: FieldPlan, value: Any) -> bytes:
    """Return a field's stored value in its ordered form.

    Raises:
        InvalidValue: the value cannot be ordered.
    """
    column = plan.column(value)
    if has_zone(column):  # workers of 0.12.0 and earlier could not remove its entry, and would leave that behind
        raise plan.refusal(value, "a key or an index takes no time with a zone; use replace(tzinfo=None)")
    try:
        return ordered(column)
    except InvalidArgument as error:
        raise plan.refusal(value, f"as part of a key or an index it must have an order: {error}") from error


def too_long(plans: Sequence[FieldPlan], values: Mapping[str, Any], key_bytes: int, what: str) -> KeyTooLong:
    """Return the error for a key that exceeds the store's limit. It names the field that takes the most bytes."""
    sizes: list[tuple[int, str]] = [(len(ordered_of(plan, values[plan.name])), plan.name) for plan in plans]
    size, name = max(sizes, default=(0, "?"))
    label = plans[0].field.model._meta.label
    return KeyTooLong(
        f"{label}.{name} takes {size:,} bytes, which makes the {what} {key_bytes:,} bytes long; the limit is {KEY_BYTES_MAX:,}. "
        "Nothing was changed. Shorten the value, or take a shorter field as the key, such as a hash of it."
    )


def key_encoder(plans: Sequence[FieldPlan], prefix_bytes: int) -> Callable[[Mapping[str, Any]], bytes]:
    """Return a function that computes the encoded key from stored values by name.

    Arguments:
        plans: the plans of the key fields, in order.
        prefix_bytes: the length of the prefix of a record's key.
    """

    def encode(values: Mapping[str, Any]) -> bytes:
        key_bytes = b""
        for plan in plans:
            value = values[plan.name]
            # Fast path, as in Index.entry(): a save encodes its key twice.
            if type(value) is plan.plain and plan.plain is not float:
                key_bytes += ENCODERS[plan.kind](value)
            else:
                key_bytes += ordered_of(plan, value)
        if prefix_bytes + len(key_bytes) > KEY_BYTES_MAX:
            raise too_long(plans, values, prefix_bytes + len(key_bytes), "key")
        return key_bytes

    return encode
