"""Digests of the field values of the model instances among a memoized function's arguments.

An *entry* is what such a call stores: these digests, and its result.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from decimal import Decimal
from hashlib import blake2b
from typing import Any, Final

from django.utils.functional import LazyObject, empty

_DIGEST_BYTES: Final = 12
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes, Decimal})

Digests = dict[str, str]
"""A digest for each object, by its model and primary key. Only text, so that every serializer can store it."""


def model_instances(values: Iterable[Any], *, nested: bool = True) -> Iterator[Any]:
    """Yield the saved model instances among some values, and with ``nested`` those inside their containers."""
    for value in values:
        if type(value) in _SCALARS:  # Fast path: the usual arguments skip these tests.
            continue
        if issubclass(type(value), LazyObject):  # isinstance() would evaluate it
            if value._wrapped is not empty:
                yield from model_instances([value._wrapped], nested=nested)
        elif hasattr(getattr(type(value), "_meta", None), "concrete_fields"):
            if value.pk is not None:
                yield value
        elif nested and isinstance(value, dict):
            yield from model_instances(dict.items(value))
        elif nested and isinstance(value, tuple | list | set | frozenset):
            yield from model_instances(value)


def digests_of(instances: Iterable[Any]) -> Digests:
    """Return the digests of some instances' loaded fields. Copies of one object share a digest that covers them all."""
    texts_by_object: dict[str, set[str]] = {}
    for instance in instances:
        meta = instance._meta
        model = getattr(meta, "concrete_model", None) or type(instance)
        # Reading a deferred field would query the database.
        loaded_fields = [
            field for field in meta.concrete_fields if field.attname in vars(instance) and not field.primary_key
        ]
        values = [(field.attname, _comparable_value(instance, field)) for field in loaded_fields]
        texts_by_object.setdefault(f"{model._meta.label_lower}:{instance.pk}", set()).add(repr(values))
    return {name: _digest(texts) for name, texts in texts_by_object.items()}


def make_entry(digests: Digests, result: object) -> object:
    """Return the entry for a result. If the result needs no serializer, neither does its entry: not all take bytes or lists."""
    if type(result) is bytes:
        return json.dumps(digests).encode() + b"\n" + result
    if type(result) in (str, int, float, bool):
        return json.dumps([digests, result], ensure_ascii=False)
    return [digests, result]


def fitting_result(entry: Any, digests: Digests, default: object) -> Any:
    """Return an entry's result, or ``default`` if one of its objects has changed.

    Calls with different objects share a result only if ``key=`` says so.
    """
    try:
        if isinstance(entry, bytes):
            header, _, payload = entry.partition(b"\n")
            entry = [json.loads(header), payload]
        elif isinstance(entry, str):
            entry = json.loads(entry)
    except ValueError:  # the site has stored something else under cache_key()
        return default
    match entry:
        case [dict(stored), result] if all(stored.get(name, digest) == digest for name, digest in digests.items()):
            return result
    return default


def _comparable_value(instance: Any, field: Any) -> object:
    """Return a field's value in a form whose ``repr`` is the same in every process."""
    value = vars(instance)[field.attname]
    if type(value) in _SCALARS:
        return value
    if isinstance(value, memoryview | bytearray):
        return bytes(value)
    try:
        return field.value_to_string(instance)
    except (AttributeError, TypeError, ValueError):  # the field holds an expression, or a value that is not cleaned yet
        return value


def _digest(texts: set[str]) -> str:
    text = "".join(sorted(texts))
    return blake2b(text.encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).hexdigest()
