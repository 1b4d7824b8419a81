"""The digest of the field values of the model instances among a memoized function's arguments."""

from collections.abc import Container, Iterable, Iterator
from decimal import Decimal
from hashlib import blake2b
from operator import itemgetter
from typing import Any, Final

from django.utils.functional import LazyObject, empty

_DIGEST_BYTES: Final = 12
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes, Decimal})


def model_instances(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the saved model instances among some values, and those inside their containers."""
    for value in values:
        if type(value) in _SCALARS:  # Fast path: the usual arguments skip these tests.
            continue
        if issubclass(type(value), LazyObject):  # isinstance() would evaluate it
            if value._wrapped is not empty:
                yield from model_instances([value._wrapped])
        elif hasattr(getattr(type(value), "_meta", None), "concrete_fields"):
            if value.pk is not None:
                yield value
        elif isinstance(value, dict):
            yield from model_instances(dict.items(value))
        elif isinstance(value, frozendict):
            yield from model_instances(value.items())
        elif isinstance(value, tuple | list | set | frozenset):
            yield from model_instances(value)


def fields_digest(instances: Iterable[Any], excluded_fields: Container[tuple[str, str]]) -> str:
    """Return a digest of some instances' loaded fields. ``excluded_fields`` has a model's label and a field's name."""
    states = []
    for instance in instances:
        meta = instance._meta
        model = getattr(meta, "concrete_model", None) or type(instance)
        values = [
            (field.attname, _comparable_value(instance, field))
            for field in meta.concrete_fields
            # Reading a deferred field would query the database.
            if field.attname in vars(instance)
            and not field.primary_key
            and (field.model._meta.label_lower, field.name) not in excluded_fields
        ]
        states.append((f"{model._meta.label_lower}:{instance.pk}", values))
    # A set has another order in each process. The sort is stable, so copies of one object keep their places.
    states.sort(key=itemgetter(0))
    return blake2b(repr(states).encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).hexdigest()


def _comparable_value(instance: Any, field: Any) -> object:
    """Return a field's value in a form whose ``repr`` is the same in every process."""
    value = vars(instance)[field.attname]
    if type(value) in _SCALARS:
        return value
    if isinstance(value, memoryview | bytearray):
        return bytes(value)
    try:
        return field.value_to_string(instance)
    except AttributeError, TypeError, ValueError:  # the field holds an expression, or a value that is not cleaned yet
        return value
