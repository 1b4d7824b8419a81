"""Tags of key-value models, which send no SQL. Their storage reports its reads and writes here."""

import sys
from collections.abc import Iterable
from typing import Any, Final

from django.dispatch import Signal

from django_keyspace.backend.tagging import computations
from django_keyspace.backend.tagging.names import registered_tags
from django_keyspace.backend.tagging.tables import tracked_tags
from django_keyspace.store.records.record import deadline_of

model_defined: Final = Signal()
"""Sent when a key-value model has been defined."""
objects_changed: Final = Signal()
"""Sent after a write, with the ``names`` of the tags and the alias ``using``. ``error`` is its ``UnknownOutcome``, or None."""


def is_key_value_model(model: type) -> bool:
    """Return whether a class is a key-value model, without importing their package."""
    return any(base.__module__ == "django_keyspace.kv.model" for base in model.__mro__)


def defined_models() -> list[Any]:
    """Return the site's key-value models, without importing their package on a site that has none."""
    registry = sys.modules.get("django_keyspace.kv.registry")
    return [] if registry is None else list(registry.get_models())


def has_tags(class_tag: str) -> bool:
    """Return whether a model is tracked or registered."""
    return class_tag in tracked_tags or class_tag in registered_tags


def needs_deadlines(meta: Any) -> bool:
    """Return whether a running computation has to expire with the objects that a query only counts."""
    return meta.timeout is not None and computations.current() is not None and has_tags(meta.label_lower)


def note_read(class_tag: str, records: Iterable[bytes] = ()) -> None:
    """Make the running computations depend on a model if it is tracked, and end with the first of these records to expire."""
    if computations.current() is None or not has_tags(class_tag):
        return
    if class_tag in tracked_tags:
        computations.add((class_tag,))
    deadlines_ms = [deadline_ms for (deadline_ms,) in map(deadline_of, records) if deadline_ms]
    if deadlines_ms:
        computations.expire_at(min(deadlines_ms))
